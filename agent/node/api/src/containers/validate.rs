//! Validates a container's `HostConfig` with Docker's rules and error messages.

use skep_backend::NodeInfo;
use skep_base::error::{Error, Result};
use skep_model::{Config, HostConfig, HostRestartPolicy, IMAGE_MOUNT_ERROR};
use std::collections::BTreeSet;

/// Smallest memory limit that Docker accepts, in bytes.
const MEMORY_MIN: i64 = 6 << 20;

/// Validates everything except resource limits and returns the warnings.
pub(super) fn check_host_config(config: &Config, host: &HostConfig) -> Result<Vec<String>> {
    check_restart_policy(&host.restart_policy)?;
    let restarts = !matches!(host.restart_policy.name.as_str(), "" | "no");
    if host.auto_remove && restarts {
        return Err(Error::invalid(
            "can't create 'AutoRemove' container with restart policy",
        ));
    }
    for extra in &host.extra_hosts {
        let pair = extra.split_once(['=', ':']);
        if pair.is_none_or(|(name, ip)| name.is_empty() || ip.is_empty()) {
            return Err(Error::invalid(format!(
                "bad format for add-host: \"{extra}\""
            )));
        }
    }
    if host.shm_size < 0 {
        return Err(Error::invalid("SHM size can not be less than 0"));
    }
    if !(-1000..=1000).contains(&host.oom_score_adj) {
        return Err(Error::invalid(format!(
            "Invalid value {}, range for oom score adj is [-1000, 1000]",
            host.oom_score_adj
        )));
    }
    if !matches!(
        host.runtime.as_str(),
        "" | "runc" | "skep" | "io.containerd.runc.v2"
    ) {
        return Err(Error::invalid(format!(
            "unknown or invalid runtime name: {}",
            host.runtime
        )));
    }
    let driver = host.log_config.kind.as_str();
    if !driver.is_empty() && !skep_backend::LOG_DRIVERS.contains(&driver) {
        return Err(skep_backend::unknown_log_driver(driver));
    }
    reject_unsupported(host)?;
    check_namespace_modes(host)?;
    check_mounts(host)?;
    check_network(config, host)
}

/// Rejects features that no node supports.
fn reject_unsupported(host: &HostConfig) -> Result<()> {
    if let Some(request) = host.device_requests.first() {
        let sets = request.capabilities.iter();
        let sets: Vec<String> = sets.map(|all| format!("[{}]", all.join(" "))).collect();
        return Err(Error::invalid(format!(
            "could not select device driver {:?} with capabilities: [{}]: name the device's path \
             with --device",
            request.driver,
            sets.join(" ")
        )));
    }
    if !host.storage_opt.is_empty() {
        // Clients recognize this message and retry without the option.
        return Err(Error::invalid(
            "--storage-opt is supported only for overlay over xfs with 'pquota' mount option",
        ));
    }
    let isolation = &host.isolation;
    if !isolation.is_empty() && !isolation.eq_ignore_ascii_case("default") {
        return Err(Error::invalid(format!(
            "invalid isolation ({isolation}): linux only supports 'default'"
        )));
    }
    Ok(())
}

pub(super) fn check_restart_policy(policy: &HostRestartPolicy) -> Result<()> {
    let bad = |reason: String| Err(Error::invalid(format!("invalid restart policy: {reason}")));
    match policy.name.as_str() {
        "always" | "unless-stopped" | "no" | "" if policy.maximum_retry_count != 0 => {
            bad("maximum retry count can only be used with 'on-failure'".into())
        }
        "on-failure" if policy.maximum_retry_count < 0 => {
            bad("maximum retry count cannot be negative".into())
        }
        "always" | "unless-stopped" | "no" | "" | "on-failure" => Ok(()),
        name => bad(format!(
            "unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
        )),
    }
}

fn check_namespace_modes(host: &HostConfig) -> Result<()> {
    let is_container_mode = |mode: &str| {
        mode.strip_prefix("container:")
            .is_some_and(|c| !c.is_empty())
    };
    let check = |kind: &str, mode: &str, allowed: &[&str], container: bool| {
        if allowed.contains(&mode) || container && is_container_mode(mode) {
            return Ok(());
        }
        Err(Error::invalid(format!("invalid {kind} mode: {mode}")))
    };
    check(
        "IPC",
        &host.ipc_mode,
        &["", "none", "private", "shareable", "host"],
        true,
    )?;
    check("PID", &host.pid_mode, &["", "host"], true)?;
    check("UTS", &host.uts_mode, &["", "host"], false)?;
    check("userns", &host.userns_mode, &["", "host"], false)?;
    check(
        "cgroup namespace",
        &host.cgroupns_mode,
        &["", "private", "host"],
        false,
    )
}

fn check_mounts(host: &HostConfig) -> Result<()> {
    for bind in &host.binds {
        let parts: Vec<&str> = bind.split(':').collect();
        let target = match parts.as_slice() {
            [target] | [_, target] | [_, target, _] if !target.is_empty() => target,
            _ => {
                return Err(Error::invalid(format!(
                    "invalid volume specification: '{bind}'"
                )));
            }
        };
        if !target.starts_with('/') {
            return Err(Error::invalid(format!(
                "invalid volume specification: '{bind}': invalid mount path: '{target}' mount path \
                 must be absolute"
            )));
        }
        if *target == "/" {
            return Err(Error::invalid(format!(
                "invalid volume specification: '{bind}': invalid specification: destination can't \
                 be '/'"
            )));
        }
    }
    for mount in &host.mounts {
        let bad = |reason: &str| {
            Err(Error::invalid(format!(
                "invalid mount config for type \"{}\": {reason}",
                mount.kind
            )))
        };
        match (mount.kind.as_str(), mount.source.as_str()) {
            _ if mount.target.is_empty() => return bad("field Target must not be empty"),
            _ if !mount.target.starts_with('/') => {
                return bad(&format!(
                    "invalid mount path: '{}' mount path must be absolute",
                    mount.target
                ));
            }
            ("bind", "") => return bad("field Source must not be empty"),
            ("bind", source) if !source.starts_with('/') => {
                return bad(&format!(
                    "invalid mount path: '{source}' mount path must be absolute"
                ));
            }
            ("tmpfs", source) if !source.is_empty() => {
                return bad("field Source must not be specified");
            }
            ("bind" | "volume" | "tmpfs", _) => {}
            ("image", _) => return bad(IMAGE_MOUNT_ERROR),
            _ => return bad("mount type unknown"),
        }
    }
    Ok(())
}

fn check_network(config: &Config, host: &HostConfig) -> Result<Vec<String>> {
    let conflict = |kind: &str| {
        Err(Error::invalid(format!(
            "conflicting options: {kind} and the network mode"
        )))
    };
    let mode = host.network_mode.as_str();
    let is_container_mode = mode.starts_with("container:");
    if is_container_mode && !config.hostname.is_empty() {
        return conflict("hostname");
    }
    if host.uts_mode == "host" && !config.hostname.is_empty() {
        return Err(Error::invalid(
            "conflicting options: hostname and the UTS mode",
        ));
    }
    if is_container_mode && !host.dns.is_empty() {
        return conflict("dns");
    }
    if is_container_mode && !host.extra_hosts.is_empty() {
        return conflict("custom host-to-IP mapping");
    }
    let published = !host.port_bindings.is_empty() || host.publish_all_ports;
    if is_container_mode && published {
        return Err(Error::invalid(
            "conflicting options: port publishing and the container type network mode",
        ));
    }
    if let Some(bad) = host
        .dns
        .iter()
        .find(|ip| ip.parse::<std::net::IpAddr>().is_err())
    {
        return Err(Error::invalid(format!("invalid DNS server address: {bad}")));
    }
    for binding in host.port_bindings.values().flatten() {
        let (first, last) = binding
            .host_port
            .split_once('-')
            .unwrap_or((&binding.host_port, "0"));
        let valid = |text: &str| text.is_empty() || text.parse::<u16>().is_ok();
        if !valid(first) || !valid(last) {
            return Err(Error::invalid(format!(
                "invalid port specification: \"{}\"",
                binding.host_port
            )));
        }
        let ip = binding.host_ip.as_str();
        if !ip.is_empty() && ip.parse::<std::net::IpAddr>().is_err() {
            return Err(Error::invalid(format!("invalid host IP address: {ip}")));
        }
    }
    let mut warnings = Vec::new();
    if mode == "host" && published {
        warnings.push("Published ports are discarded when using host network mode".to_owned());
    }
    Ok(warnings)
}

/// Validates a port and normalizes `80` to `80/tcp`.
pub(super) fn normalize_port(text: &str) -> Result<String> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    let valid = number.parse::<u16>().is_ok_and(|number| number > 0);
    if !valid || !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
        return Err(Error::invalid(format!(
            "invalid port specification: \"{text}\""
        )));
    }
    Ok(format!("{number}/{protocol}"))
}

/// Validates resource limits. Drops those that this kernel cannot enforce and returns a warning for
/// each.
pub(super) fn validate_resources(host: &mut HostConfig, info: &NodeInfo) -> Result<Vec<String>> {
    check_memory(host)?;
    check_cpu(host, info)?;
    if host.blkio_weight != 0 && !(10..=1000).contains(&host.blkio_weight) {
        return Err(Error::invalid("range of blkio weight is from 10 to 1000"));
    }
    let mut warnings = Vec::new();
    let controllers = info.controllers;
    let mut discard = |is_unsupported: bool, text: &str| {
        if is_unsupported {
            warnings.push(format!("Your kernel does not support {text}"));
        }
        is_unsupported
    };
    let mounted = "capabilities or the cgroup is not mounted.";
    let limited = host.memory > 0 || host.memory_reservation > 0;
    if discard(
        !controllers.memory && limited,
        &format!("memory limit {mounted} Limitation discarded."),
    ) {
        host.memory = 0;
        host.memory_swap = 0;
        host.memory_reservation = 0;
    }
    if discard(
        controllers.memory && !controllers.swap && host.memory > 0 && host.memory_swap != -1,
        &format!("swap limit {mounted} Memory limited without swap."),
    ) {
        host.memory_swap = -1;
    }
    let pids = host.pids_limit.is_some_and(|limit| limit > 0);
    if discard(
        !controllers.pids && pids,
        &format!("PIDs limit {mounted} PIDs limit discarded."),
    ) {
        host.pids_limit = None;
    }
    if discard(
        !controllers.cpu_quota && (host.nano_cpus > 0 || host.cpu_quota > 0 || host.cpu_period > 0),
        "CPU CFS quota or the cgroup is not mounted. Quota discarded.",
    ) {
        host.nano_cpus = 0;
        host.cpu_quota = 0;
        host.cpu_period = 0;
    }
    if discard(
        !controllers.cpu_shares && host.cpu_shares > 0,
        "CPU shares or the cgroup is not mounted. Shares discarded.",
    ) {
        host.cpu_shares = 0;
    }
    let sets = !host.cpuset_cpus.is_empty() || !host.cpuset_mems.is_empty();
    if discard(
        !controllers.cpuset && sets,
        "cpuset or the cgroup is not mounted. Cpuset discarded.",
    ) {
        host.cpuset_cpus.clear();
        host.cpuset_mems.clear();
    }
    check_cpuset("CPUs", "cpus", &host.cpuset_cpus, &info.available_cpus)?;
    check_cpuset(
        "memory nodes",
        "mems",
        &host.cpuset_mems,
        &info.available_mems,
    )?;
    Ok(warnings)
}

/// Rejects a cpuset list that names unavailable CPUs or memory nodes.
fn check_cpuset(kind: &str, set: &str, requested: &str, allowed: &str) -> Result<()> {
    if requested.is_empty() {
        return Ok(());
    }
    let Some(requested_set) = parse_cpuset(requested) else {
        return Err(Error::invalid(format!(
            "Invalid value {requested} for cpuset {set}: invalid format: {requested}"
        )));
    };
    if parse_cpuset(allowed).is_some_and(|allowed| !requested_set.is_subset(&allowed)) {
        return Err(Error::invalid(format!(
            "Requested {kind} are not available - requested {requested}, available: {allowed}"
        )));
    }
    Ok(())
}

/// Expands a list such as `0-2,5`.
fn parse_cpuset(list: &str) -> Option<BTreeSet<u16>> {
    let mut all = BTreeSet::new();
    for part in list.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first = first.parse::<u16>().ok()?;
        let last = last.parse::<u16>().ok()?;
        if first > last {
            return None;
        }
        all.extend(first..=last);
    }
    Some(all)
}

fn check_memory(host: &HostConfig) -> Result<()> {
    let bad = |text: &str| Err(Error::invalid(text));
    if host.memory != 0 && host.memory < MEMORY_MIN {
        return bad("Minimum memory limit allowed is 6MB");
    }
    if host.memory > 0 && host.memory_swap > 0 && host.memory_swap < host.memory {
        return bad("Minimum memoryswap limit should be larger than memory limit, see usage");
    }
    if host.memory == 0 && host.memory_swap > 0 {
        return bad(
            "You should always set the Memory limit when using Memoryswap limit, see usage",
        );
    }
    if let Some(value) = host.memory_swappiness.filter(|v| !(-1..=100).contains(v)) {
        return bad(&format!(
            "Invalid value: {value}, valid memory swappiness range is 0-100"
        ));
    }
    if host.memory_reservation != 0 && host.memory_reservation < MEMORY_MIN {
        return bad("Minimum memory reservation allowed is 6MB");
    }
    if host.memory > 0 && host.memory < host.memory_reservation {
        return bad(
            "Minimum memory limit can not be less than memory reservation limit, see usage",
        );
    }
    Ok(())
}

fn check_cpu(host: &HostConfig, info: &NodeInfo) -> Result<()> {
    let bad = |text: &str| Err(Error::invalid(text));
    if host.nano_cpus > 0 && host.cpu_period > 0 {
        return bad("Conflicting options: Nano CPUs and CPU Period cannot both be set.");
    }
    if host.nano_cpus > 0 && host.cpu_quota > 0 {
        return bad("Conflicting options: Nano CPUs and CPU Quota cannot both be set.");
    }
    let max_nano_cpus = i64::from(info.cpus) * 1_000_000_000;
    if host.nano_cpus < 0 || host.nano_cpus > max_nano_cpus {
        return bad(&format!(
            "range of CPUs is from 0.01 to {0}.00, as there are only {0} CPUs available",
            info.cpus
        ));
    }
    if host.cpu_period != 0 && !(1000..=1_000_000).contains(&host.cpu_period) {
        return bad(
            "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)",
        );
    }
    if host.cpu_quota > 0 && host.cpu_quota < 1000 {
        return bad("CPU cfs quota can not be less than 1ms (i.e. 1000)");
    }
    if host.cpu_realtime_period != 0 || host.cpu_realtime_runtime != 0 {
        return bad("kernel does not support CPU real-time scheduler");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::DeviceRequest;

    #[test]
    fn policies() {
        let policy = |name: &str, count| HostRestartPolicy {
            name: name.into(),
            maximum_retry_count: count,
        };
        assert!(check_restart_policy(&policy("on-failure", 3)).is_ok());
        assert!(check_restart_policy(&policy("always", 3)).is_err());
        let error = check_restart_policy(&policy("often", 0)).unwrap_err();
        assert!(
            error
                .message
                .starts_with("invalid restart policy: unknown policy 'often'; use")
        );
    }

    #[test]
    fn limits_without_a_cgroup_controller_are_dropped_with_a_warning() {
        let mut host = HostConfig {
            memory: 8 << 20,
            pids_limit: Some(10),
            ..HostConfig::default()
        };
        let info = NodeInfo {
            cpus: 1,
            ..NodeInfo::default()
        };
        let warnings = validate_resources(&mut host, &info).unwrap();
        assert_eq!(
            warnings,
            [
                "Your kernel does not support memory limit capabilities or the cgroup is not \
                 mounted. Limitation discarded.",
                "Your kernel does not support PIDs limit capabilities or the cgroup is not \
                 mounted. PIDs limit discarded.",
            ]
        );
        assert_eq!((host.memory, host.pids_limit), (0, None));
    }

    #[test]
    fn limits_out_of_range() {
        let mut info = NodeInfo {
            cpus: 2,
            available_cpus: "0-1".into(),
            ..NodeInfo::default()
        };
        info.controllers.cpuset = true;
        let error_for =
            |mut host: HostConfig| validate_resources(&mut host, &info).unwrap_err().message;
        assert_eq!(
            error_for(HostConfig {
                memory: 4 << 20,
                ..HostConfig::default()
            }),
            "Minimum memory limit allowed is 6MB"
        );
        assert_eq!(
            error_for(HostConfig {
                nano_cpus: 3_000_000_000,
                ..HostConfig::default()
            }),
            "range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available"
        );
        assert_eq!(
            error_for(HostConfig {
                cpu_realtime_runtime: 95_000,
                ..HostConfig::default()
            }),
            "kernel does not support CPU real-time scheduler"
        );
        assert_eq!(
            error_for(HostConfig {
                blkio_weight: 9,
                ..HostConfig::default()
            }),
            "range of blkio weight is from 10 to 1000"
        );
        let with_cpus = |list: &str| HostConfig {
            cpuset_cpus: list.into(),
            ..HostConfig::default()
        };
        assert_eq!(
            error_for(with_cpus("1-2")),
            "Requested CPUs are not available - requested 1-2, available: 0-1"
        );
        assert_eq!(
            error_for(with_cpus("0-x")),
            "Invalid value 0-x for cpuset cpus: invalid format: 0-x"
        );
        assert!(validate_resources(&mut with_cpus("1,0"), &info).is_ok());
    }

    #[test]
    fn rejects_device_requests_storage_options_and_isolation() {
        assert!(reject_unsupported(&HostConfig::default()).is_ok());
        let gpus = DeviceRequest {
            count: -1,
            capabilities: vec![vec!["gpu".into()]],
            ..DeviceRequest::default()
        };
        let result = reject_unsupported(&HostConfig {
            device_requests: vec![gpus],
            ..HostConfig::default()
        });
        let expected = "could not select device driver \"\" with capabilities: [[gpu]]: ";
        let message = result.unwrap_err().message;
        assert!(message.starts_with(expected), "{message}");
        let result = reject_unsupported(&HostConfig {
            storage_opt: [("size".to_owned(), "1G".to_owned())].into(),
            ..HostConfig::default()
        });
        assert!(result.is_err());
        let isolated = |isolation: &str| {
            reject_unsupported(&HostConfig {
                isolation: isolation.into(),
                ..HostConfig::default()
            })
        };
        assert!(isolated("Default").is_ok());
        assert_eq!(
            isolated("process").unwrap_err().message,
            "invalid isolation (process): linux only supports 'default'"
        );
    }

    #[test]
    fn ports_and_mounts() {
        assert_eq!(normalize_port("80").unwrap(), "80/tcp");
        assert_eq!(normalize_port("53/UDP").unwrap(), "53/udp");
        for bad in ["0", "70000", "80/icmp", "x"] {
            assert!(normalize_port(bad).is_err(), "{bad}");
        }
        let bind = |text: &str| {
            check_mounts(&HostConfig {
                binds: vec![text.into()],
                ..HostConfig::default()
            })
        };
        assert!(bind("/a:/b:ro").is_ok() && bind("vol:/b").is_ok());
        assert!(bind("/a:b").is_err() && bind("a:b:c:d").is_err() && bind("/a:/").is_err());
    }
}
