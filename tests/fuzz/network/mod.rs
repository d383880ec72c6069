//! Includes the resolver's source files for the fuzz target, because the agent is a binary and not
//! a library. The module tree mirrors the agent's so that their imports resolve.

#[allow(dead_code, reason = "only the agent allocates addresses")]
#[path = "../../../agent/src/network/ipam.rs"]
mod ipam;

pub(super) mod dns;

mod nft {
    /// A copy of the agent's `Prefix`, which avoids including the nftables code.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub(super) struct Prefix {
        pub(super) address: std::net::IpAddr,
        pub(super) length: u8,
    }
}
