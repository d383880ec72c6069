//! Computes each node's assignments on the leader, and tracks their delivery.

pub(crate) mod assignments;
pub(crate) mod delivery;
pub(crate) mod shared_info;
