//! Parses flags for limits, devices, health checks, restart policies and security options.

use skep_model::{
    DeviceMapping, DeviceRequest, HealthConfig, HostRestartPolicy, ThrottleDevice, Ulimit,
    WeightDevice,
};

use crate::args::flags::Flags;
use skep_console::units;

/// Parses a ulimit such as `nofile=1024:2048`.
pub(crate) fn ulimit(text: &str) -> Result<Ulimit, String> {
    const NAMES: &[&str] = &[
        "core",
        "cpu",
        "data",
        "fsize",
        "locks",
        "memlock",
        "msgqueue",
        "nice",
        "nofile",
        "nproc",
        "rss",
        "rtprio",
        "rttime",
        "sigpending",
        "stack",
    ];
    let (name, limits) = text
        .split_once('=')
        .filter(|(_, limits)| !limits.is_empty())
        .ok_or_else(|| format!("invalid ulimit argument: {text}"))?;
    if !NAMES.contains(&name) {
        return Err(format!("invalid ulimit type: {name}"));
    }
    let number = |text: &str| {
        text.parse::<i64>()
            .map_err(|_| format!("strconv.ParseInt: parsing {text:?}: invalid syntax"))
    };
    let (soft, hard) = match limits.split_once(':') {
        None => (number(limits)?, number(limits)?),
        Some((_, hard)) if hard.contains(':') => {
            return Err(format!(
                "too many limit value arguments - {limits}, can only have up to two, `soft[:hard]`"
            ));
        }
        Some((soft, hard)) => (number(soft)?, number(hard)?),
    };
    if hard != -1 && (soft == -1 || soft > hard) {
        return Err(if soft == -1 {
            format!(
                "ulimit soft limit must be less than or equal to hard limit: soft: -1 (unlimited), hard: {hard}"
            )
        } else {
            format!("ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}")
        });
    }
    Ok(Ulimit {
        name: name.to_owned(),
        hard,
        soft,
    })
}

fn is_device_mode(mode: &str) -> bool {
    let distinct = |c: char| mode.matches(c).count() <= 1;
    !mode.is_empty() && mode.chars().all(|c| "rwm".contains(c) && distinct(c))
}

/// Parses `/dev/a[:/dev/b][:rwm]`.
pub(crate) fn parse_device(text: &str) -> Result<DeviceMapping, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (host, container, mode) = match parts.as_slice() {
        [host] if !host.is_empty() => (*host, *host, "rwm"),
        [host, mode] if !host.is_empty() && is_device_mode(mode) => (*host, *host, *mode),
        [host, container] if !host.is_empty() => (*host, *container, "rwm"),
        [host, container, mode] if !host.is_empty() => {
            if !is_device_mode(mode) {
                return Err(format!("bad mode specified: {mode}"));
            }
            (*host, *container, *mode)
        }
        _ => return Err(format!("bad format for path: {text}")),
    };
    if !container.starts_with('/') {
        return Err(format!("{container} is not an absolute path"));
    }
    Ok(DeviceMapping {
        path_on_host: host.to_owned(),
        path_in_container: container.to_owned(),
        cgroup_permissions: mode.to_owned(),
    })
}

/// Validates a device cgroup rule such as `c 1:3 rwm`.
pub(super) fn check_device_rule(text: &str) -> Result<(), String> {
    let valid = || {
        let mut parts = text.split(' ');
        let kind = parts.next().filter(|k| matches!(*k, "a" | "b" | "c"));
        let (major, minor) = parts.next()?.split_once(':')?;
        let number = |n: &str| n == "*" || !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit());
        let mode = parts
            .next()
            .filter(|m| (1..=3).contains(&m.len()) && m.chars().all(|c| "rwm".contains(c)));
        (kind.is_some()
            && number(major)
            && number(minor)
            && mode.is_some()
            && parts.next().is_none())
        .then_some(())
    };
    valid().ok_or_else(|| format!("invalid device cgroup format '{text}'"))
}

/// Parses a device weight such as `/dev/sda:200`.
pub(crate) fn parse_weight_device(text: &str) -> Result<WeightDevice, String> {
    let (path, weight) = text
        .split_once(':')
        .filter(|(p, _)| !p.is_empty())
        .ok_or_else(|| format!("bad format: {text}"))?;
    if !path.starts_with("/dev/") {
        return Err(format!("bad format for device path: {text}"));
    }
    match weight.parse::<u16>() {
        Ok(n) if n == 0 || (10..=1000).contains(&n) => Ok(WeightDevice {
            path: path.to_owned(),
            weight: n,
        }),
        _ => Err(format!("invalid weight for device: {text}")),
    }
}

/// Parses a device rate: `/dev/sda:1mb` if `bytes` is set, or an IOPS count such as `/dev/sda:100`.
pub(crate) fn parse_rate_device(text: &str, bytes: bool) -> Result<ThrottleDevice, String> {
    let (path, rate) = text
        .split_once(':')
        .filter(|(p, _)| !p.is_empty())
        .ok_or_else(|| format!("bad format: {text}"))?;
    if !path.starts_with("/dev/") {
        return Err(format!("bad format for device path: {text}"));
    }
    let rate = if bytes {
        units::ram_in_bytes(rate).ok().filter(|n| *n >= 0).ok_or_else(|| {
            format!("invalid rate for device: {text}. The correct format is <device-path>:<number>[<unit>]. Number must be a positive integer. Unit is optional and can be kb, mb, or gb")
        })?
    } else {
        rate.parse::<i64>().ok().filter(|n| *n >= 0).ok_or_else(|| {
            format!("invalid rate for device: {text}. The correct format is <device-path>:<number>. Number must be a positive integer")
        })?
    };
    Ok(ThrottleDevice {
        path: path.to_owned(),
        rate: rate.unsigned_abs(),
    })
}

/// Parses `--gpus`: `all`, `2` or `device=0,capabilities=…`.
pub(crate) fn parse_gpus(text: &str) -> Result<DeviceRequest, String> {
    let mut request = DeviceRequest {
        capabilities: vec![vec!["gpu".to_owned()]],
        ..DeviceRequest::default()
    };
    let count = |text: &str| match text {
        "all" => Ok(-1),
        _ => text.parse::<i64>().map_err(|_| {
            format!(
                "invalid count ({text}): value must be either \"all\" or an integer: invalid syntax"
            )
        }),
    };
    for field in super::mount::split_csv(text)? {
        match field.split_once('=') {
            None => request.count = count(&field)?,
            Some(("count", value)) => request.count = count(value)?,
            Some(("driver", value)) => request.driver = value.into(),
            Some(("device", value)) => {
                request.count = 0;
                request.device_ids = value.split(',').map(str::to_owned).collect();
            }
            Some(("capabilities", value)) => {
                let mut all = vec!["gpu".to_owned()];
                all.extend(value.split(',').filter(|c| *c != "gpu").map(str::to_owned));
                request.capabilities = vec![all];
            }
            Some(("options", value)) => {
                for (key, value) in value.split(',').filter_map(|o| o.split_once('=')) {
                    request.options.insert(key.to_owned(), value.to_owned());
                }
            }
            Some((key, _)) => return Err(format!("unexpected key '{key}' in '{field}'")),
        }
    }
    Ok(request)
}

/// Parses `no`, `always`, `unless-stopped` or `on-failure[:n]`. The daemon validates the name.
pub(crate) fn parse_restart_policy(text: &str) -> Result<HostRestartPolicy, String> {
    if text.is_empty() {
        return Ok(HostRestartPolicy::default());
    }
    let (name, count) = text
        .split_once(':')
        .map_or((text, None), |(n, c)| (n, Some(c)));
    if name.is_empty() {
        return Err("invalid restart policy format: no policy provided before colon".to_owned());
    }
    let count = match count {
        None | Some("") => 0,
        Some(count) => count.parse::<i64>().map_err(|_| {
            "invalid restart policy format: maximum retry count must be an integer".to_owned()
        })?,
    };
    Ok(HostRestartPolicy {
        name: name.to_owned(),
        maximum_retry_count: count,
    })
}

/// Builds the health check from `--health-*` and `--no-healthcheck`.
pub(crate) fn health_check(flags: &Flags) -> Result<Option<HealthConfig>, String> {
    let duration = |flag: &str| flags.duration(flag).unwrap_or(0);
    let mut health = HealthConfig {
        test: match flags.str("health-cmd") {
            "" => Vec::new(),
            command => vec!["CMD-SHELL".to_owned(), command.to_owned()],
        },
        interval: duration("health-interval"),
        timeout: duration("health-timeout"),
        start_period: duration("health-start-period"),
        start_interval: duration("health-start-interval"),
        retries: flags.int("health-retries").unwrap_or(0),
    };
    let has_options = health != HealthConfig::default();
    if flags.bool("no-healthcheck") {
        if has_options {
            return Err("--no-healthcheck conflicts with --health-* options".to_owned());
        }
        health.test = vec!["NONE".to_owned()];
        return Ok(Some(health));
    }
    for (flag, number) in [
        ("health-interval", health.interval),
        ("health-timeout", health.timeout),
        ("health-retries", health.retries),
        ("health-start-period", health.start_period),
        ("health-start-interval", health.start_interval),
    ] {
        if number < 0 {
            return Err(format!("--{flag} cannot be negative"));
        }
    }
    Ok(has_options.then_some(health))
}

/// Returns the security options with any seccomp profile file inlined, and whether
/// `systempaths=unconfined` disables the masked and read-only paths.
pub(crate) fn parse_security_opts(parts: &[String]) -> Result<(Vec<String>, bool), String> {
    let mut all = Vec::new();
    let mut unconfined = false;
    for option in parts {
        if option == "systempaths=unconfined" {
            unconfined = true;
            continue;
        }
        let (key, value) = match option.split_once('=') {
            Some(pair) => pair,
            None if option == "no-new-privileges" => (option.as_str(), ""),
            None => option.split_once(':').unwrap_or((option, "")),
        };
        if value.is_empty() && key != "no-new-privileges" {
            return Err(format!("Invalid --security-opt: {option:?}"));
        }
        if key == "seccomp" && !matches!(value, "unconfined" | "builtin") {
            let failed = |what: &str, e: &dyn std::fmt::Display| {
                format!("{what} seccomp profile ({value}) failed: {e}")
            };
            let text = skep_text_file::read_text(value).map_err(|e| failed("opening", &e))?;
            let profile: serde_json::Value =
                serde_json::from_str(&text).map_err(|e| failed("compacting json for", &e))?;
            all.push(format!("seccomp={profile}"));
        } else {
            all.push(option.clone());
        }
    }
    Ok((all, unconfined))
}

/// Parses `host:ip`. The address may be `host-gateway`.
pub(crate) fn parse_extra_host(text: &str) -> Result<String, String> {
    let bad = || format!("bad format for add-host: {text:?}");
    let (name, address) = text
        .split_once(['=', ':'])
        .filter(|(name, _)| !name.is_empty())
        .ok_or_else(bad)?;
    let plain = address.strip_circumfix('[', ']').unwrap_or(address);
    if plain != "host-gateway" && plain.parse::<std::net::IpAddr>().is_err() {
        return Err(format!("invalid IP address in add-host: {address:?}"));
    }
    Ok(format!("{name}:{plain}"))
}

/// Accepts only the namespaced sysctls that a container may set.
pub(super) fn check_sysctl(text: &str) -> Result<(), String> {
    const NAMES: &[&str] = &[
        "kernel.msgmax",
        "kernel.msgmnb",
        "kernel.msgmni",
        "kernel.sem",
        "kernel.shmall",
        "kernel.shmmax",
        "kernel.shmmni",
        "kernel.shm_rmid_forced",
    ];
    let allowed = text.split_once('=').is_some_and(|(name, _)| {
        NAMES.contains(&name) || name.starts_with("net.") || name.starts_with("fs.mqueue.")
    });
    if allowed {
        Ok(())
    } else {
        Err(format!("sysctl '{text}' is not allowed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn limits_and_devices() {
        assert_eq!(
            ulimit("nofile=1:2").map(|limit| json!(limit)),
            Ok(json!({"Name":"nofile","Soft":1,"Hard":2}))
        );
        assert_eq!(
            ulimit("core=-1").map(|limit| json!(limit)),
            Ok(json!({"Name":"core","Soft":-1,"Hard":-1}))
        );
        assert_eq!(ulimit("x"), Err("invalid ulimit argument: x".into()));
        assert_eq!(ulimit("foo=1"), Err("invalid ulimit type: foo".into()));
        assert_eq!(
            ulimit("nofile=3:2"),
            Err("ulimit soft limit must be less than or equal to hard limit: 3 > 2".into())
        );
        assert_eq!(
            json!(parse_device("/dev/a:/dev/b:r").unwrap()),
            json!({"PathOnHost":"/dev/a","PathInContainer":"/dev/b","CgroupPermissions":"r"})
        );
        assert_eq!(parse_device("/dev/a:rw").unwrap().cgroup_permissions, "rw");
        assert_eq!(parse_device("x"), Err("x is not an absolute path".into()));
        assert!(check_device_rule("c 1:* rwm").is_ok() && check_device_rule("c 1 r").is_err());
        assert_eq!(parse_rate_device("/dev/a:1mb", true).unwrap().rate, 1 << 20);
    }

    #[test]
    fn restart_policies() {
        assert_eq!(
            parse_restart_policy("on-failure:3").map(|policy| json!(policy)),
            Ok(json!({"Name":"on-failure","MaximumRetryCount":3}))
        );
        assert_eq!(
            parse_restart_policy("on-failure:x"),
            Err("invalid restart policy format: maximum retry count must be an integer".into())
        );
    }

    #[test]
    fn hosts_and_sysctls() {
        assert_eq!(parse_extra_host("a:1.2.3.4"), Ok("a:1.2.3.4".into()));
        assert_eq!(parse_extra_host("a=[::1]"), Ok("a:::1".into()));
        assert_eq!(
            parse_extra_host("x"),
            Err("bad format for add-host: \"x\"".into())
        );
        assert!(
            check_sysctl("net.core.somaxconn=1").is_ok() && check_sysctl("kernel.panic=1").is_err()
        );
    }
}
