//! Signs and renews node certificates, and rotates the root CA.

pub(super) mod renewal;
pub(super) mod rotation;
mod signer;
