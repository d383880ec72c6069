//! What the agent's crates share: the error type, durable files, threads, TLS, name resolution, and
//! probes of the host. Nothing here knows about containers.

pub mod clock;
pub mod disk;
pub mod error;
pub mod kernel;
pub mod mdns;
pub mod mount_check;
pub mod resident_pages;
pub mod resolver;
pub mod storage;
pub mod threads;
pub mod tls;
pub mod wifi;

/// The version that this binary reports.
pub const VERSION: &str = match cfg!(feature = "next") {
    true => concat!(env!("CARGO_PKG_VERSION"), "-next"),
    false => env!("CARGO_PKG_VERSION"),
};
