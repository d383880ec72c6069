//! Tests of certificates, autolock, secrets and access control.

mod access;
mod autolock;
mod ca_rotation;
mod cert_renewal;
mod external_ca;
mod image_authorization;
mod isolation;
mod secrets;
mod stored_files;
