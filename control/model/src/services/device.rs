//! Devices and privileges for service tasks, which Swarm does not support.
//!
//! Services request them through labels, so that any Docker client works. Nodes advertise their
//! devices in an engine label, so that the scheduler can pick nodes that have them.

use crate::*;

/// On a service: its tasks' devices in `--device` syntax, comma-separated:
/// `/dev/ttyUSB0,/dev/i2c-1:/dev/i2c-0:rw`. As an engine label: the node's device names under
/// `/dev`, space-separated.
pub const DEVICES_LABEL: &str = "skep.devices";

/// Service label. If `true`, its tasks run as with `run --privileged`.
pub const PRIVILEGED_LABEL: &str = "skep.privileged";

/// Label value of a node whose device list is too long to advertise.
const TOO_MANY_DEVICES: &str = "*";

/// Maximum size of a node's device list, in bytes. Every other node stores the list. A single-board
/// computer with all its buses needs about 700.
const NODE_DEVICES_BYTES_MAX: usize = 2048;

/// Names under `/dev` that are useless for scheduling: every Linux host has them, or they are
/// created dynamically. Entries that end with a slash are directories.
const COMMON_DEVICES: &[&str] = &[
    "autofs",
    "block/",
    "btrfs-control",
    "char/",
    "console",
    "core",
    "cpu/",
    "cpu_dma_latency",
    "disk/",
    "fd/",
    "full",
    "hugepages/",
    "kmsg",
    "loop-control",
    "mapper/",
    "mem",
    "mqueue/",
    "null",
    "port",
    "ptmx",
    "pts/",
    "random",
    "shm/",
    "tty",
    "urandom",
    "zero",
];

/// Like `COMMON_DEVICES`, but prefixes that are followed by a number.
const COMMON_NUMBERED: &[&str] = &["dm-", "loop", "nbd", "ram", "tty", "vcs", "vcsa", "vcsu"];

/// What a path in [`DEVICES_LABEL`] has in place of the label's separators. udev's links have both.
const ESCAPES: [(&str, &str); 2] = [(":", "%3A"), (",", "%2C")];

fn unescaped(path: &str) -> String {
    let replace = |path: String, (plain, escape): &(&str, &str)| path.replace(escape, plain);
    ESCAPES.iter().fold(path.to_owned(), replace)
}

impl DeviceMapping {
    /// Returns a path in the form that [`Self::parse`] reads as one.
    pub fn escape(path: &str) -> String {
        let replace = |path: String, (plain, escape): &(&str, &str)| path.replace(plain, escape);
        ESCAPES.iter().fold(path.to_owned(), replace)
    }

    /// Parses `/dev/a[:/dev/b][:rwm]`.
    ///
    /// # Errors
    /// Returns Docker's error message if the syntax is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let is_mode = |text: &str| {
            let distinct = |c: char| text.matches(c).count() == 1;
            !text.is_empty() && text.chars().all(|c| "rwm".contains(c) && distinct(c))
        };
        let parts: Vec<&str> = text.trim().split(':').collect();
        let (host, container, mode) = match parts[..] {
            [host] => (host, host, "rwm"),
            [host, mode] if is_mode(mode) => (host, host, mode),
            [host, container] => (host, container, "rwm"),
            [host, container, mode] if is_mode(mode) => (host, container, mode),
            [_, _, mode] => return Err(format!("bad mode specified: {mode}")),
            _ => return Err(format!("bad format for path: {text}")),
        };
        if let Some(relative) = [host, container].iter().find(|path| !path.starts_with('/')) {
            return Err(format!("{relative} is not an absolute path"));
        }
        Ok(Self {
            path_on_host: unescaped(host),
            path_in_container: unescaped(container),
            cgroup_permissions: mode.to_owned(),
        })
    }

    /// Parses the devices requested in a service's labels.
    ///
    /// # Errors
    /// As [`DeviceMapping::parse`].
    pub fn of_service(labels: &Labels) -> Result<Vec<Self>, String> {
        let all = labels.get(DEVICES_LABEL).map_or("", String::as_str);
        let entries = all.split(',').filter(|entry| !entry.trim().is_empty());
        entries.map(Self::parse).collect()
    }
}

/// Service label. A list with commas in the syntax of `run --device-cgroup-rule`.
pub const DEVICE_RULES_LABEL: &str = "skep.device-cgroup-rules";

/// Returns the rules of a service's [`DEVICE_RULES_LABEL`].
///
/// # Errors
/// Names a rule that the kernel would not take.
pub fn device_rules(labels: &Labels) -> Result<Vec<String>, String> {
    let all = labels.get(DEVICE_RULES_LABEL).map_or("", String::as_str);
    let is_number = |text: &str| text == "*" || text.parse::<u32>().is_ok();
    let check = |rule: &str| match rule.split_whitespace().collect::<Vec<_>>()[..] {
        ["a" | "b" | "c", numbers, access]
            if numbers
                .split_once(':')
                .is_some_and(|(major, minor)| is_number(major) && is_number(minor))
                && access.chars().all(|right| "rwm".contains(right)) =>
        {
            Ok(rule.to_owned())
        }
        _ => Err(format!(
            "invalid device cgroup rule {rule:?}: write it like \"c 188:* rmw\""
        )),
    };
    let rules = all.split(',').map(str::trim);
    rules.filter(|rule| !rule.is_empty()).map(check).collect()
}

/// Service label. If `host`, its tasks share the node's PID namespace, as with `run --pid`.
pub const PID_LABEL: &str = "skep.pid";

/// Service label. If `host`, its tasks share the node's IPC namespace, as with `run --ipc`.
pub const IPC_LABEL: &str = "skep.ipc";

/// Whether a service with these labels has privileged tasks.
pub fn is_privileged(labels: &Labels) -> bool {
    label_bool(labels, PRIVILEGED_LABEL) == Some(true)
}

/// Returns true if nodes advertise the device with this name under `/dev`.
pub fn is_device_advertised(name: &str) -> bool {
    let is_number = |rest: &str| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_digit());
    let is_common = COMMON_DEVICES.iter().any(|common| {
        if common.ends_with('/') {
            name.starts_with(common) || Some(name) == common.strip_suffix('/')
        } else {
            name == *common
        }
    });
    let is_numbered = |common: &&str| name.strip_prefix(*common).is_some_and(is_number);
    !is_common && !COMMON_NUMBERED.iter().any(is_numbered)
}

/// Builds a node's device label from the names under `/dev`.
pub fn devices_label(names: impl IntoIterator<Item = String>) -> String {
    let is_plain = |name: &String| name.bytes().all(|b| b.is_ascii_graphic());
    let mut advertised: Vec<String> = names
        .into_iter()
        .filter(|name| is_device_advertised(name) && is_plain(name))
        .collect();
    advertised.sort_unstable();
    let advertised = advertised.join(" ");
    if advertised.len() <= NODE_DEVICES_BYTES_MAX {
        advertised
    } else {
        TOO_MANY_DEVICES.to_owned()
    }
}

/// Returns true if the node may have the device at `path`, or devices in that directory. Returns
/// false for a node without a device label, which cannot provide any.
pub fn has_device(node: &NodeDescription, path: &str) -> bool {
    let Some(advertised) = node.engine.labels.get(DEVICES_LABEL) else {
        return false;
    };
    let name = path
        .strip_prefix("/dev/")
        .filter(|name| is_device_advertised(name));
    // Paths that nodes do not advertise are assumed to exist.
    let Some(name) = name.map(|name| name.trim_end_matches('/')) else {
        return true;
    };
    let is_match = |entry: &str| {
        let rest = entry.strip_prefix(name);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    advertised == TOO_MANY_DEVICES || advertised.split(' ').any(is_match)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_device_syntax() {
        let parse = |text: &str| {
            DeviceMapping::parse(text).map(|device| {
                [
                    device.path_on_host,
                    device.path_in_container,
                    device.cgroup_permissions,
                ]
                .join(" ")
            })
        };
        assert_eq!(parse("/dev/a"), Ok("/dev/a /dev/a rwm".into()));
        assert_eq!(parse("/dev/a:r"), Ok("/dev/a /dev/a r".into()));
        assert_eq!(parse("/dev/a:/dev/b:rw"), Ok("/dev/a /dev/b rw".into()));
        assert_eq!(parse("a"), Err("a is not an absolute path".into()));
        assert_eq!(parse("/a:/b:x"), Err("bad mode specified: x".into()));
        let labels = Labels::from([(DEVICES_LABEL.into(), "/dev/a, /dev/b:r,".into())]);
        assert_eq!(
            DeviceMapping::of_service(&labels).map(|device| device.len()),
            Ok(2)
        );
    }

    #[test]
    fn a_node_has_its_advertised_devices_and_the_common_ones() {
        let names = [
            "ttyUSB0",
            "tty7",
            "tty",
            "snd/timer",
            "loop0",
            "null",
            "dri/card0",
        ];
        let advertised = devices_label(names.map(str::to_owned));
        assert_eq!(advertised, "dri/card0 snd/timer ttyUSB0");
        let mut node = NodeDescription::default();
        assert!(
            !has_device(&node, "/dev/null"),
            "a node without a device label has no devices"
        );
        let mut has = |advertised: &str, path: &str| {
            let labels = &mut node.engine.labels;
            labels.insert(DEVICES_LABEL.into(), advertised.into());
            has_device(&node, path)
        };
        for path in [
            "/dev/ttyUSB0",
            "/dev/snd",
            "/dev/dri/",
            "/dev/null",
            "/srv/x",
        ] {
            assert!(has(&advertised, path), "{path}");
        }
        for path in ["/dev/ttyUSB1", "/dev/ttyUSB", "/dev/s", "/dev/dri/card1"] {
            assert!(!has(&advertised, path), "{path}");
        }
        let many = devices_label((0..1000).map(|number| format!("video{number}")));
        assert!(
            has(&many, "/dev/ttyUSB1"),
            "a node with too many devices may have any"
        );
    }
}
