//! The I/O layer: netlink, nftables, namespaces and sysctls. It holds no desired state, and
//! imports nothing from the rest of the crate.

pub(crate) mod address_watch;
pub(crate) mod bridge_port;
pub(crate) mod conntrack;
pub(crate) mod conntrack_flush;
pub(crate) mod fdb;
pub(crate) mod fib_rules;
pub(crate) mod floating;
pub(crate) mod host_routes;
pub(crate) mod limits;
pub(crate) mod links;
pub(crate) mod netlink;
pub(crate) mod netns;
pub(crate) mod nft;
pub(crate) mod sysctl;
pub(crate) mod tap;
pub(crate) mod tcp;
