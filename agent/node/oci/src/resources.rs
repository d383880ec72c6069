//! Translates Docker's resource limits into cgroup settings, for the controllers that this kernel
//! has.

use crate::inputs::{Device, HostFacts};
use oci_spec::runtime::{
    LinuxCpu, LinuxDeviceCgroup, LinuxDeviceType, LinuxMemory, LinuxPids, LinuxResources,
};
use skep_base::error::{Error, Result};
use skep_model::HostConfig;

/// The CFS period used for `--cpus`, in microseconds.
const CPU_PERIOD: i64 = 100_000;

/// Returns the `resources` object, and a warning for each discarded limit.
pub(crate) fn resources(
    host: &HostConfig,
    facts: &HostFacts,
) -> Result<(LinuxResources, Vec<String>)> {
    let kernel = &facts.kernel;
    let mut warnings = Vec::new();
    let mut check_support = |present: bool, requested: bool, what: &str, name: &str| {
        if requested && !present {
            warnings.push(format!(
                "Your kernel does not support {what} or the cgroup is not mounted. \
                 {name} discarded."
            ));
        }
        requested && present
    };
    let mut all = LinuxResources::default();
    if kernel.devices || kernel.cgroup_v2 {
        all.set_devices(Some(device_rules(host, &facts.devices)?));
    }
    let requested = host.memory > 0 || host.memory_reservation > 0;
    if check_support(
        kernel.memory,
        requested,
        "memory limit capabilities",
        "Limitation",
    ) {
        // Warn about missing swap support only if a swap limit was set explicitly.
        check_support(
            kernel.swap,
            host.memory_swap != 0,
            "swap limit capabilities",
            "Swap limit",
        );
        // cgroup v2 has a separate swap limit, which the shim sets.
        let swap = swap_limit(host).filter(|_| kernel.swap && !kernel.cgroup_v2);
        all.set_memory(Some(memory(host, swap, kernel.cgroup_v2)));
    }
    let requested = host.pids_limit.is_some_and(|limit| limit > 0);
    if check_support(
        kernel.pids,
        requested,
        "pids limit capabilities",
        "PIDs limit",
    ) {
        // Creating a container needs two processes. The shim applies a limit of one itself.
        let mut pids = LinuxPids::default();
        pids.set_limit(host.pids_limit.unwrap_or_default().max(2));
        all.set_pids(Some(pids));
    }
    let cpu = cpu(host, &mut check_support, kernel.cpu, kernel.cpuset);
    all.set_cpu((cpu != LinuxCpu::default()).then_some(cpu));
    Ok((all, warnings))
}

/// Converts one of Docker's limits, which is unset unless it is positive.
fn positive<T: TryFrom<i64>>(limit: i64) -> Option<T> {
    T::try_from(limit).ok().filter(|_| limit > 0)
}

/// Returns the limit for memory plus swap. As in Docker, the default is twice the memory limit, and
/// -1 means unlimited.
pub(crate) fn swap_limit(host: &HostConfig) -> Option<i64> {
    match host.memory_swap {
        0 if host.memory > 0 => Some(host.memory.saturating_mul(2)),
        0 => None,
        swap => Some(swap),
    }
}

fn memory(host: &HostConfig, swap: Option<i64>, v2: bool) -> LinuxMemory {
    let mut memory = LinuxMemory::default();
    memory
        .set_limit(positive(host.memory))
        .set_reservation(positive(host.memory_reservation))
        .set_swap(swap);
    if !v2 {
        memory
            .set_swappiness(host.memory_swappiness.and_then(|s| u64::try_from(s).ok()))
            .set_disable_oom_killer(host.oom_kill_disable.filter(|disable| *disable));
    }
    memory
}

/// Returns the CFS period and quota in microseconds. `--cpus` overrides both.
pub(crate) fn cpu_quota(host: &HostConfig) -> (i64, i64) {
    if host.nano_cpus > 0 {
        (CPU_PERIOD, host.nano_cpus / (1_000_000_000 / CPU_PERIOD))
    } else {
        (host.cpu_period, host.cpu_quota)
    }
}

fn cpu(
    host: &HostConfig,
    check_support: &mut impl FnMut(bool, bool, &str, &str) -> bool,
    has_cpu: bool,
    has_cpuset: bool,
) -> LinuxCpu {
    let mut cpu = LinuxCpu::default();
    if check_support(has_cpu, host.cpu_shares > 0, "CPU shares", "Shares") {
        cpu.set_shares(positive(host.cpu_shares));
    }
    let (period, quota) = cpu_quota(host);
    if check_support(has_cpu, period > 0 || quota > 0, "CPU CFS quota", "Quota") {
        cpu.set_period(positive(period)).set_quota(positive(quota));
    }
    let sets = !host.cpuset_cpus.is_empty() || !host.cpuset_mems.is_empty();
    if check_support(has_cpuset, sets, "cpuset", "Cpuset") {
        let non_empty = |set: &str| (!set.is_empty()).then(|| set.to_owned());
        cpu.set_cpus(non_empty(&host.cpuset_cpus))
            .set_mems(non_empty(&host.cpuset_mems));
    }
    cpu
}

/// Returns a rule that allows or denies every access to every device.
fn all_devices(allow: bool) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(allow).set_access(Some("rwm".to_owned()));
    rule
}

/// Returns a rule that allows `access`. A number that is `None` matches any.
fn allow(
    kind: LinuxDeviceType,
    major: Option<i64>,
    minor: Option<i64>,
    access: &str,
) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(true)
        .set_typ(Some(kind))
        .set_major(major)
        .set_minor(minor)
        .set_access(Some(access.to_owned()));
    rule
}

/// Returns Docker's device rules: deny everything except `mknod`, the harmless default devices,
/// terminals and the requested devices.
fn device_rules(host: &HostConfig, devices: &[Device]) -> Result<Vec<LinuxDeviceCgroup>> {
    if host.privileged {
        return Ok(vec![all_devices(true)]);
    }
    let mut rules = vec![
        all_devices(false),
        allow(LinuxDeviceType::C, None, None, "m"),
        allow(LinuxDeviceType::B, None, None, "m"),
    ];
    for (major, minor) in [
        (1, 3),
        (1, 5),
        (1, 7),
        (1, 8),
        (1, 9),
        (5, 0),
        (5, 1),
        (5, 2),
        // /dev/net/tun, which VPN images create themselves.
        (10, 200),
    ] {
        rules.push(allow(LinuxDeviceType::C, Some(major), Some(minor), "rwm"));
    }
    rules.push(allow(LinuxDeviceType::C, Some(136), None, "rwm"));
    for device in devices.iter().filter(|d| !d.permissions.is_empty()) {
        let major = i64::from(device.major);
        let minor = i64::from(device.minor);
        rules.push(allow(
            device.kind(),
            Some(major),
            Some(minor),
            &device.permissions,
        ));
    }
    for rule in &host.device_cgroup_rules {
        rules.push(parse_device_rule(rule)?);
    }
    Ok(rules)
}

/// Parses a device cgroup rule such as `c 42:* rmw`.
fn parse_device_rule(text: &str) -> Result<LinuxDeviceCgroup> {
    let invalid = || Error::invalid(format!("invalid device cgroup rule format: '{text}'"));
    let mut fields = text.split_whitespace();
    let Some(kind) = fields.next() else {
        return Err(invalid());
    };
    let Some(numbers) = fields.next() else {
        return Err(invalid());
    };
    let Some(access) = fields.next() else {
        return Err(invalid());
    };
    if fields.next().is_some() {
        return Err(invalid());
    }
    let (major, minor) = numbers.split_once(':').ok_or_else(invalid)?;
    let kind = match kind {
        "a" => LinuxDeviceType::A,
        "b" => LinuxDeviceType::B,
        "c" => LinuxDeviceType::C,
        _ => return Err(invalid()),
    };
    if !access.chars().all(|c| "rwm".contains(c)) {
        return Err(invalid());
    }
    let number = |text: &str| match text {
        "*" => Ok(None),
        _ => text.parse().map(Some).map_err(|_| invalid()),
    };
    Ok(allow(kind, number(major)?, number(minor)?, access))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelFeatures;
    use serde_json::{Value, json};

    fn resources_json(host: &HostConfig, facts: &HostFacts) -> (Value, Vec<String>) {
        let (all, warnings) = resources(host, facts).unwrap();
        (json!(all), warnings)
    }

    fn all_controllers() -> HostFacts {
        HostFacts {
            kernel: KernelFeatures {
                memory: true,
                swap: true,
                pids: true,
                cpu: true,
                cpuset: true,
                blkio: true,
                devices: true,
                ..KernelFeatures::default()
            },
            ..HostFacts::default()
        }
    }

    fn host() -> HostConfig {
        HostConfig {
            memory: 64 << 20,
            nano_cpus: 1_500_000_000,
            pids_limit: Some(100),
            cpuset_cpus: "0-1".to_owned(),
            ..HostConfig::default()
        }
    }

    #[test]
    fn limits_become_settings() {
        let (all, warnings) = resources_json(&host(), &all_controllers());
        assert!(warnings.is_empty());
        assert_eq!(
            all["memory"],
            json!({"limit": 67_108_864, "swap": 134_217_728})
        );
        assert_eq!(
            all["cpu"],
            json!({"period": 100_000, "quota": 150_000, "cpus": "0-1"})
        );
        assert_eq!(all["pids"], json!({"limit": 100}));
        assert_eq!(all["devices"][0], json!({"allow": false, "access": "rwm"}));
        let mut facts = all_controllers();
        facts.kernel.cgroup_v2 = true;
        let (all, _) = resources_json(&host(), &facts);
        assert_eq!(all["memory"], json!({"limit": 67_108_864}));
    }

    #[test]
    fn missing_controllers_are_warnings() {
        let (all, warnings) = resources_json(&host(), &HostFacts::default());
        assert_eq!(all, json!({}));
        assert_eq!(warnings.len(), 4);
        assert!(warnings[0].starts_with("Your kernel does not support memory limit capabilities"));
        let mut facts = all_controllers();
        facts.kernel.swap = false;
        let (all, warnings) = resources_json(&host(), &facts);
        assert_eq!(
            (&all["memory"], warnings.len()),
            (&json!({"limit": 67_108_864}), 0)
        );
    }

    #[test]
    fn device_rules_parse_or_are_refused() {
        assert_eq!(
            json!(parse_device_rule("c 42:* rw").unwrap()),
            json!({"allow": true, "type": "c", "major": 42, "access": "rw"})
        );
        for invalid in [
            "",
            "c 1:2",
            "x 1:2 r",
            "c 1 r",
            "c 1:2 x",
            "c a:b r",
            "c 1:2 r more",
        ] {
            assert!(parse_device_rule(invalid).is_err(), "{invalid}");
        }
        let mut privileged = host();
        privileged.privileged = true;
        let (all, _) = resources_json(&privileged, &all_controllers());
        assert_eq!(all["devices"], json!([{"allow": true, "access": "rwm"}]));
    }
}
