//! Translates resource limits for a running container into cgroup file writes.

use crate::inputs::HostFacts;
use crate::resources::{cpu_quota, swap_limit};
use skep_model::HostConfig;

/// The writes to perform, in order: cgroup v1 controller name, file and value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupWrites {
    pub values: Vec<(&'static str, &'static str, String)>,
    pub warnings: Vec<String>,
}

/// Returns the writes for all nonzero limits in `host`, except block I/O.
pub fn cgroup_writes(host: &HostConfig, facts: &HostFacts) -> CgroupWrites {
    let mut settings = CgroupWrites::default();
    let kernel = &facts.kernel;
    if kernel.cgroup_v2 {
        add_v2_writes(host, facts, &mut settings);
    } else {
        add_v1_writes(host, facts, &mut settings);
    }
    let present = |controller: &str| match controller {
        "memory" => kernel.memory,
        "cpu" => kernel.cpu,
        "cpuset" => kernel.cpuset,
        _ => kernel.pids,
    };
    let (kept, missing): (Vec<_>, Vec<_>) = settings
        .values
        .into_iter()
        .partition(|(controller, _, _)| present(controller));
    settings.values = kept;
    for (controller, _, _) in missing {
        let warning = format!(
            "Your kernel does not support {controller} limits or the cgroup is not mounted. \
             Limitation discarded."
        );
        if !settings.warnings.contains(&warning) {
            settings.warnings.push(warning);
        }
    }
    settings
}

fn add_v2_writes(host: &HostConfig, facts: &HostFacts, settings: &mut CgroupWrites) {
    let max = |number: i64| match number {
        number if number < 0 => "max".to_owned(),
        number => number.to_string(),
    };
    let mut set = |controller, file, value| settings.values.push((controller, file, value));
    if host.memory > 0 {
        set("memory", "memory.max", host.memory.to_string());
    }
    // cgroup v2 limits swap alone, while Docker's value is memory plus swap.
    if let Some(swap) = swap_limit(host).filter(|_| facts.kernel.swap) {
        let swap_only = if swap < 0 {
            -1
        } else {
            (swap - host.memory).max(0)
        };
        set("memory", "memory.swap.max", max(swap_only));
    }
    if host.memory_reservation > 0 {
        set("memory", "memory.low", host.memory_reservation.to_string());
    }
    if host.cpu_shares > 0 {
        let weight = 1 + (host.cpu_shares.clamp(2, 262_144) - 2) * 9999 / 262_142;
        set("cpu", "cpu.weight", weight.to_string());
    }
    let (period, quota) = cpu_quota(host);
    if quota != 0 {
        let period = if period > 0 { period } else { 100_000 };
        set("cpu", "cpu.max", format!("{} {period}", max(quota)));
    }
    if !host.cpuset_cpus.is_empty() {
        set("cpuset", "cpuset.cpus", host.cpuset_cpus.clone());
    }
    if !host.cpuset_mems.is_empty() {
        set("cpuset", "cpuset.mems", host.cpuset_mems.clone());
    }
    if let Some(limit) = host.pids_limit {
        set("pids", "pids.max", max(if limit == 0 { -1 } else { limit }));
    }
}

fn add_v1_writes(host: &HostConfig, facts: &HostFacts, settings: &mut CgroupWrites) {
    let mut set = |controller, file, value| settings.values.push((controller, file, value));
    if host.memory > 0 {
        set("memory", "memory.limit_in_bytes", host.memory.to_string());
    }
    if let Some(swap) = swap_limit(host).filter(|_| facts.kernel.swap) {
        set("memory", "memory.memsw.limit_in_bytes", swap.to_string());
    }
    if host.memory_reservation > 0 {
        set(
            "memory",
            "memory.soft_limit_in_bytes",
            host.memory_reservation.to_string(),
        );
    }
    if host.cpu_shares > 0 {
        set("cpu", "cpu.shares", host.cpu_shares.to_string());
    }
    let (period, quota) = cpu_quota(host);
    if period > 0 {
        set("cpu", "cpu.cfs_period_us", period.to_string());
    }
    if quota != 0 {
        set("cpu", "cpu.cfs_quota_us", quota.to_string());
    }
    if !host.cpuset_cpus.is_empty() {
        set("cpuset", "cpuset.cpus", host.cpuset_cpus.clone());
    }
    if !host.cpuset_mems.is_empty() {
        set("cpuset", "cpuset.mems", host.cpuset_mems.clone());
    }
    match host.pids_limit {
        Some(limit) if limit > 0 => set("pids", "pids.max", limit.to_string()),
        Some(_) => set("pids", "pids.max", "max".to_owned()),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelFeatures;

    #[test]
    fn generates_files_for_cgroup_v1_and_v2() {
        let host = HostConfig {
            memory: 1000,
            memory_swap: 1500,
            nano_cpus: 500_000_000,
            cpu_shares: 1024,
            pids_limit: Some(-1),
            ..HostConfig::default()
        };
        let mut facts = HostFacts {
            kernel: KernelFeatures {
                memory: true,
                swap: true,
                cpu: true,
                pids: true,
                ..KernelFeatures::default()
            },
            ..HostFacts::default()
        };
        let files = |facts: &HostFacts| {
            let settings = cgroup_writes(&host, facts);
            let line = |(_, file, text): (_, &str, String)| format!("{file} {text}");
            settings.values.into_iter().map(line).collect::<Vec<_>>()
        };
        assert_eq!(
            files(&facts),
            [
                "memory.limit_in_bytes 1000",
                "memory.memsw.limit_in_bytes 1500",
                "cpu.shares 1024",
                "cpu.cfs_period_us 100000",
                "cpu.cfs_quota_us 50000",
                "pids.max max",
            ]
        );
        facts.kernel.cgroup_v2 = true;
        assert_eq!(
            files(&facts),
            [
                "memory.max 1000",
                "memory.swap.max 500",
                "cpu.weight 39",
                "cpu.max 50000 100000",
                "pids.max max",
            ]
        );
        facts.kernel.memory = false;
        let settings = cgroup_writes(&host, &facts);
        assert_eq!((settings.values.len(), settings.warnings.len()), (3, 1));
    }
}
