//! One sample of a container's resource counters.

use crate::WallTime;
use std::collections::BTreeMap;

/// Counters since the container started. Times are in nanoseconds and sizes in bytes. Values that
/// the kernel does not track are zero or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub read: WallTime,
    pub cpu: CpuStats,
    pub memory: MemoryStats,
    pub pids: PidsStats,
    pub block: Vec<BlockStats>,
    /// Interface → counters.
    pub networks: BTreeMap<String, InterfaceStats>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuStats {
    pub total: u64,
    pub kernel: u64,
    pub user: u64,
    /// A value for each CPU; cgroup v1 only.
    pub per_cpu: Vec<u64>,
    /// CPU time of the whole node, from /proc/stat.
    pub system: u64,
    pub online: u32,
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_time: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStats {
    pub usage: u64,
    /// Peak usage; cgroup v1 only.
    pub max_usage: u64,
    /// The memory limit, or the node's total memory if there is none.
    pub limit: u64,
    pub failures: u64,
    /// The lines of `memory.stat`.
    pub details: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PidsStats {
    pub current: u64,
    /// 0 means no limit.
    pub limit: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockStats {
    pub major: u64,
    pub minor: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    pub read_operations: u64,
    pub write_operations: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterfaceStats {
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub rx_errors: u64,
    pub rx_dropped: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
    pub tx_errors: u64,
    pub tx_dropped: u64,
}
