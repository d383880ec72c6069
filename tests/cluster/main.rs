//! The real binary on boards of its own: one network namespace a node.
//!
//! Each file tells the stories of one theme. Needs root; see `skep_tests` for
//! what a board is.

mod access;
mod bare;
mod beyond;
mod carried;
mod compat;
mod crossing;
mod disks;
mod external;
mod fetching;
mod floods;
mod following;
mod fronts;
mod harness;
mod ingress;
mod inside;
mod ipv6;
mod jobs;
mod joining;
mod limits;
mod load;
mod locked;
mod losing;
mod many;
mod metrics;
mod moving;
mod names;
mod needing;
mod networks;
mod outlive;
mod placing;
mod reaching;
mod reboot;
mod refusals;
mod removing;
mod renewing;
mod rolling;
mod secrets;
mod seven;
mod shards;
mod stalls;
mod storm;
mod street;
mod tutorials;
mod upgrade;
mod voting;
