//! What the agent's crates share. Nothing here knows about containers.
//!
//! | Topic | Modules |
//! |---|---|
//! | Errors | [`error`]: a message, and a kind that maps to an HTTP status |
//! | Disk | [`disk`]: atomic writes; [`mirror`]: records with a copy; [`storage`]: the engine's logs, the data directory's lock; [`damage`]: the list of damaged files |
//! | Process | [`threads`]: the executor and the blocking pool; [`reactor`]: its timers and sockets |
//! | Network | [`tls`]: the API over TCP, log servers; [`resolver`], [`mdns`]: host names; [`datagram`]: replies on a wildcard socket; [`vxlan_probe`]: tests the data path |
//! | Host probes | [`clock`], [`interfaces`], [`floating`], [`kernel`], [`machine`], [`mount_check`], [`wifi`] |

pub mod clock;
pub mod damage;
pub mod datagram;
pub mod disk;
pub mod error;
pub mod floating;
pub mod interfaces;
pub mod kernel;
pub mod machine;
pub mod mdns;
pub mod mirror;
pub mod mount_check;
pub mod priority;
pub mod provision;
pub mod reactor;
pub mod resolver;
pub mod storage;
pub mod threads;
pub mod tls;
pub mod vxlan_probe;
pub mod wifi;

/// The version that this binary reports.
pub const VERSION: &str = match cfg!(feature = "next") {
    true => concat!(env!("CARGO_PKG_VERSION"), "-next"),
    false => env!("CARGO_PKG_VERSION"),
};
