//! Tests that load valid and malicious archives into a complete store. Unit tests are in the
//! individual modules.

mod build;
mod bundles;
mod contents;
mod crash;
mod formats;
mod hostile;
mod husks;
mod layers;
mod names;
mod parts;
mod registry;
mod registry_http;
mod room;
mod sharing;
mod space;
