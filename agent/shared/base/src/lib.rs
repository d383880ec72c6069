//! What the agent's crates share. Nothing here knows about containers.
//!
//! | Topic | Modules |
//! |---|---|
//! | Errors | [`error`]: a message, and a kind that maps to an HTTP status |
//! | Disk | [`disk`]: atomic writes; [`files`]: private files on each system; [`mirror`]: records with a copy; [`storage`]: the engine's logs, the data directory's lock; [`damage`]: the list of damaged files |
//! | Process | [`threads`]: the executor and the blocking pool; [`reactor`]: its timers and sockets; [`log_ring`]: its latest log lines; [`mutex`]: locks without poisoning |
//! | Boots | [`tries`]: counts unfinished work on the disk; [`boot_loop`]: pauses work that keeps resetting the board |
//! | Network | [`tls`]: the API over TCP, log servers; [`resolver`], [`mdns`]: host names; [`datagram`]: replies on a wildcard socket; [`vxlan_probe`]: tests the data path |
//! | Host probes | [`clock`], [`interfaces`], [`floating`], [`kernel`], [`machine`], [`mount_check`], [`wifi`] |

pub mod backoff;
#[cfg(target_os = "linux")]
pub mod boot_loop;
#[cfg(target_os = "linux")]
pub mod clock;
pub mod damage;
#[cfg(target_os = "linux")]
pub mod datagram;
pub mod disk;
pub mod error;
#[cfg(target_os = "linux")]
mod ext4_journal;
pub mod files;
#[cfg(target_os = "linux")]
pub mod floating;
#[cfg(target_os = "linux")]
pub mod interfaces;
#[cfg(target_os = "linux")]
pub mod kernel;
pub mod log_ring;
#[cfg(target_os = "linux")]
pub mod machine;
#[cfg(target_os = "linux")]
pub mod mdns;
mod mdns_packet;
#[cfg(target_os = "linux")]
pub mod mirror;
#[cfg(target_os = "linux")]
pub mod mount_check;
pub mod mutex;
#[cfg(target_os = "linux")]
pub mod priority;
pub mod provision;
#[cfg(target_os = "linux")]
pub mod reactor;
#[cfg(target_os = "linux")]
pub mod resolver;
#[cfg(target_os = "linux")]
pub mod socket_options;
#[cfg(target_os = "linux")]
pub mod storage;
#[cfg(target_os = "linux")]
mod task;
#[cfg(target_os = "linux")]
pub mod threads;
mod timeout;
pub mod tls;
#[cfg(target_os = "linux")]
mod tree;
#[cfg(target_os = "linux")]
pub mod tries;
#[cfg(target_os = "linux")]
pub mod vxlan_probe;
#[cfg(target_os = "linux")]
pub mod wifi;

/// Timeouts.
#[cfg(not(target_os = "linux"))]
pub mod clock {
    pub use crate::timeout::{with_timeout, with_timeout_or_else};
}

/// The parser of mDNS packets.
#[cfg(not(target_os = "linux"))]
pub mod mdns {
    pub use crate::mdns_packet::{PACKET_MAX, encode, parse};
}

/// The system's resolver, which knows `.local` names on macOS and Windows.
#[cfg(not(target_os = "linux"))]
pub mod resolver {
    use std::net::{SocketAddr, ToSocketAddrs as _};

    /// Resolves `HOST:PORT`. Blocks.
    pub fn resolve_address(text: &str) -> std::io::Result<Vec<SocketAddr>> {
        text.to_socket_addrs().map(Vec::from_iter)
    }

    /// Resolves a host name or an IP address. Blocks.
    pub fn resolve_host(name: &str, port: u16) -> std::io::Result<Vec<SocketAddr>> {
        (name, port).to_socket_addrs().map(Vec::from_iter)
    }
}

/// The version that this binary reports.
pub const VERSION: &str = if cfg!(feature = "next") {
    concat!(env!("CARGO_PKG_VERSION"), "-next")
} else {
    env!("CARGO_PKG_VERSION")
};
