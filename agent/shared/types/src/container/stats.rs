//! The response to `GET /containers/{id}/stats`.

use crate::go_json::{is_default, null_if_empty};
use serde::{Deserialize, Serialize};
use skep_model::{Empty, WallTime};
use std::collections::BTreeMap;

/// One sample of a container's resource usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStats {
    pub blkio_stats: BlkioStats,
    pub cpu_stats: CpuStats,
    pub id: String,
    pub memory_stats: MemoryStats,
    /// With a leading slash.
    pub name: String,
    /// By interface name.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: BTreeMap<String, NetworkStats>,
    /// Windows only.
    pub num_procs: u32,
    pub pids_stats: PidsStats,
    /// `cpu_stats` of the previous sample.
    pub precpu_stats: CpuStats,
    /// `read` of the previous sample.
    pub preread: WallTime,
    /// When the sample was taken.
    pub read: WallTime,
    /// Windows only.
    pub storage_stats: Empty,
}

/// Block I/O counters, named after the files of the cgroup v1 `blkio` controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlkioStats {
    #[serde(serialize_with = "null_if_empty")]
    pub io_merged_recursive: Vec<BlkioEntry>,
    #[serde(serialize_with = "null_if_empty")]
    pub io_queue_recursive: Vec<BlkioEntry>,
    /// Bytes transferred.
    #[serde(serialize_with = "null_if_empty")]
    pub io_service_bytes_recursive: Vec<BlkioEntry>,
    #[serde(serialize_with = "null_if_empty")]
    pub io_service_time_recursive: Vec<BlkioEntry>,
    /// Operations completed.
    #[serde(serialize_with = "null_if_empty")]
    pub io_serviced_recursive: Vec<BlkioEntry>,
    #[serde(serialize_with = "null_if_empty")]
    pub io_time_recursive: Vec<BlkioEntry>,
    #[serde(serialize_with = "null_if_empty")]
    pub io_wait_time_recursive: Vec<BlkioEntry>,
    #[serde(serialize_with = "null_if_empty")]
    pub sectors_recursive: Vec<BlkioEntry>,
}

/// One counter of one block device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlkioEntry {
    pub major: u64,
    pub minor: u64,
    /// Such as `read` or `write`. dockerd capitalizes it on cgroup v1.
    pub op: String,
    pub value: u64,
}

/// CPU counters of the container and of its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    pub cpu_usage: CpuUsage,
    #[serde(skip_serializing_if = "is_default")]
    pub online_cpus: u32,
    /// The CPU time of the whole host, in nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub system_cpu_usage: u64,
    pub throttling_data: ThrottlingData,
}

/// The container's CPU time, in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    #[serde(skip_serializing_if = "is_default")]
    pub percpu_usage: Vec<u64>,
    pub total_usage: u64,
    pub usage_in_kernelmode: u64,
    pub usage_in_usermode: u64,
}

/// How often the CPU quota has throttled the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThrottlingData {
    pub periods: u64,
    pub throttled_periods: u64,
    /// Nanoseconds.
    pub throttled_time: u64,
}

/// Memory usage, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStats {
    /// How often the usage has hit the limit.
    #[serde(skip_serializing_if = "is_default")]
    pub failcnt: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub limit: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_usage: u64,
    /// The cgroup's `memory.stat`.
    #[serde(skip_serializing_if = "is_default")]
    pub stats: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub usage: u64,
}

/// The counters of one network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkStats {
    pub rx_bytes: u64,
    pub rx_dropped: u64,
    pub rx_errors: u64,
    pub rx_packets: u64,
    pub tx_bytes: u64,
    pub tx_dropped: u64,
    pub tx_errors: u64,
    pub tx_packets: u64,
}

/// The number of processes and threads, and its limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PidsStats {
    #[serde(skip_serializing_if = "is_default")]
    pub current: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub limit: u64,
}
