//! Translates Docker's resource limits into cgroup settings, for the controllers that this kernel
//! has.

use crate::{Device, HostFacts};
use serde_json::{Map, Value, json};
use skep_base::error::{Error, Result};
use skep_control::model::HostConfig;

/// The CFS period used for `--cpus`, in microseconds.
const CPU_PERIOD: i64 = 100_000;

/// Returns the `resources` object, and a warning for each discarded limit.
pub(crate) fn resources(host: &HostConfig, facts: &HostFacts) -> Result<(Value, Vec<String>)> {
    let kernel = &facts.kernel;
    let mut warnings = Vec::new();
    let mut check_support = |present: bool, requested: bool, what: &str, name: &str| {
        if requested && !present {
            warnings.push(format!(
                "Your kernel does not support {what} or the cgroup is not mounted. {name} discarded."
            ));
        }
        requested && present
    };
    let mut all = Map::new();
    if kernel.devices || kernel.cgroup_v2 {
        all.insert(
            "devices".to_owned(),
            json!(device_rules(host, &facts.devices)?),
        );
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
        all.insert("memory".to_owned(), memory(host, swap, kernel.cgroup_v2));
    }
    let requested = host.pids_limit.is_some_and(|limit| limit > 0);
    if check_support(
        kernel.pids,
        requested,
        "pids limit capabilities",
        "PIDs limit",
    ) {
        // Creating a container needs two processes. The shim applies a limit of one itself.
        let limit = host.pids_limit.map(|limit| limit.max(2));
        all.insert("pids".to_owned(), json!({"limit": limit}));
    }
    let cpu = cpu(host, &mut check_support, kernel.cpu, kernel.cpuset);
    if !cpu.is_empty() {
        all.insert("cpu".to_owned(), Value::Object(cpu));
    }
    Ok((Value::Object(all), warnings))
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

fn memory(host: &HostConfig, swap: Option<i64>, v2: bool) -> Value {
    let mut memory = Map::new();
    if host.memory > 0 {
        memory.insert("limit".to_owned(), json!(host.memory));
    }
    if host.memory_reservation > 0 {
        memory.insert("reservation".to_owned(), json!(host.memory_reservation));
    }
    if let Some(swap) = swap {
        memory.insert("swap".to_owned(), json!(swap));
    }
    if let Some(swappiness) = host.memory_swappiness.filter(|s| *s >= 0 && !v2) {
        memory.insert("swappiness".to_owned(), json!(swappiness));
    }
    if host.oom_kill_disable == Some(true) && !v2 {
        memory.insert("disableOOMKiller".to_owned(), json!(true));
    }
    Value::Object(memory)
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
) -> Map<String, Value> {
    let mut cpu = Map::new();
    if check_support(has_cpu, host.cpu_shares > 0, "CPU shares", "Shares") {
        cpu.insert("shares".to_owned(), json!(host.cpu_shares));
    }
    let (period, quota) = cpu_quota(host);
    if check_support(has_cpu, period > 0 || quota > 0, "CPU CFS quota", "Quota") {
        if period > 0 {
            cpu.insert("period".to_owned(), json!(period));
        }
        if quota > 0 {
            cpu.insert("quota".to_owned(), json!(quota));
        }
    }
    let sets = !host.cpuset_cpus.is_empty() || !host.cpuset_mems.is_empty();
    if check_support(has_cpuset, sets, "cpuset", "Cpuset") {
        if !host.cpuset_cpus.is_empty() {
            cpu.insert("cpus".to_owned(), json!(host.cpuset_cpus));
        }
        if !host.cpuset_mems.is_empty() {
            cpu.insert("mems".to_owned(), json!(host.cpuset_mems));
        }
    }
    cpu
}

/// Returns Docker's device rules: deny everything except `mknod`, the harmless default devices,
/// terminals and the requested devices.
fn device_rules(host: &HostConfig, devices: &[Device]) -> Result<Vec<Value>> {
    if host.privileged {
        return Ok(vec![json!({"allow": true, "access": "rwm"})]);
    }
    let allow = |kind: &str, major: i64, minor: Option<i64>, access: &str| {
        let mut rule = json!({"allow": true, "type": kind, "major": major, "access": access});
        if let Some(minor) = minor {
            rule["minor"] = json!(minor);
        }
        rule
    };
    let mut rules = vec![json!({"allow": false, "access": "rwm"})];
    rules.push(json!({"allow": true, "type": "c", "access": "m"}));
    rules.push(json!({"allow": true, "type": "b", "access": "m"}));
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
        rules.push(allow("c", major, Some(minor), "rwm"));
    }
    rules.push(allow("c", 136, None, "rwm"));
    for device in devices.iter().filter(|d| !d.permissions.is_empty()) {
        let kind = if device.block { "b" } else { "c" };
        let (major, minor) = (i64::from(device.major), i64::from(device.minor));
        rules.push(allow(kind, major, Some(minor), &device.permissions));
    }
    for rule in &host.device_cgroup_rules {
        rules.push(parse_device_rule(rule)?);
    }
    Ok(rules)
}

/// Parses a device cgroup rule such as `c 42:* rmw`.
fn parse_device_rule(text: &str) -> Result<Value> {
    let invalid = || Error::invalid(format!("invalid device cgroup rule format: '{text}'"));
    let mut fields = text.split_whitespace();
    let (Some(kind), Some(numbers), Some(access), None) =
        (fields.next(), fields.next(), fields.next(), fields.next())
    else {
        return Err(invalid());
    };
    let (major, minor) = numbers.split_once(':').ok_or_else(invalid)?;
    let is_valid = matches!(kind, "a" | "b" | "c")
        && !access.is_empty()
        && access.chars().all(|c| "rwm".contains(c));
    if !is_valid {
        return Err(invalid());
    }
    let mut rule = json!({"allow": true, "type": kind, "access": access});
    for (name, number) in [("major", major), ("minor", minor)] {
        if number != "*" {
            rule[name] = json!(number.parse::<i64>().map_err(|_| invalid())?);
        }
    }
    Ok(rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelFeatures;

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
        let (all, warnings) = resources(&host(), &all_controllers()).unwrap();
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
        let (all, _) = resources(&host(), &facts).unwrap();
        assert_eq!(all["memory"], json!({"limit": 67_108_864}));
    }

    #[test]
    fn missing_controllers_are_warnings() {
        let (all, warnings) = resources(&host(), &HostFacts::default()).unwrap();
        assert_eq!(all, json!({}));
        assert_eq!(warnings.len(), 4);
        assert!(warnings[0].starts_with("Your kernel does not support memory limit capabilities"));
        let mut facts = all_controllers();
        facts.kernel.swap = false;
        let (all, warnings) = resources(&host(), &facts).unwrap();
        assert_eq!(
            (&all["memory"], warnings.len()),
            (&json!({"limit": 67_108_864}), 0)
        );
    }

    #[test]
    fn device_rules_parse_or_are_refused() {
        assert_eq!(
            parse_device_rule("c 42:* rw").unwrap(),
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
        let (all, _) = resources(&privileged, &all_controllers()).unwrap();
        assert_eq!(all["devices"], json!([{"allow": true, "access": "rwm"}]));
    }
}
