//! Raises the kernel's limits that all containers of a node share.
//!
//! Invariant: no limit is ever lowered.

use super::sysctl;

/// The minimum of each sysctl.
const MINIMA: [(&str, u32); 9] = [
    // A flow takes about 300 bytes. With 1 GB of memory the kernel allows 7,680, and a node with a
    // full table accepts no new connection, not even SSH. Four flows per bucket keep chains short.
    ("net/netfilter/nf_conntrack_buckets", 16_384),
    ("net/netfilter/nf_conntrack_max", 65_536),
    // N containers that talk to each other need N² neighbour entries, and the kernel allows 1,024
    // for all namespaces together. Below `gc_thresh1` it frees none.
    ("net/ipv4/neigh/default/gc_thresh3", 65_536),
    ("net/ipv4/neigh/default/gc_thresh2", 49_152),
    ("net/ipv4/neigh/default/gc_thresh1", 1024),
    ("net/ipv6/neigh/default/gc_thresh3", 65_536),
    ("net/ipv6/neigh/default/gc_thresh2", 49_152),
    ("net/ipv6/neigh/default/gc_thresh1", 1024),
    // Log readers and all containers that run as root share root's 128.
    ("fs/inotify/max_user_instances", 1024),
];

/// Raises the limits. Those of conntrack exist only once the packet filter is set up.
pub(crate) fn raise() {
    for (path, minimum) in MINIMA {
        // Only the initial network namespace may set those below `net`.
        if let Err(e) = sysctl::raise(path, minimum) {
            log::debug!("network: cannot raise {path}: {e}");
        }
    }
}
