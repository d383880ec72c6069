//! Static facts about the node, read once from the kernel and passed to the API and the engine.

use skep_backend::{Controllers, NodeInfo};
use skep_base::error::Result;
use skep_base::{disk, mirror};
use skep_model::labels::{self, Scope};
use skep_model::{EngineDescription, NodeDescription, Platform, PluginDescription, Resources};
use skep_oci::KernelFeatures;
use skep_provision::flags::{Flags, parse_generic_resources, parse_labels};
use std::fs;
use std::path::Path;

/// Billionths of a CPU.
const NANOS_PER_CPU: i64 = 1_000_000_000;
/// Locations of the kernel command line on a Raspberry Pi, newer systems first. Newer systems also
/// have an unused file at the old location.
const CMDLINE_PATHS: [&str; 2] = ["/boot/firmware/cmdline.txt", "/boot/cmdline.txt"];
/// Docker's name for overlayfs, which cannot back a container's root file system.
pub(crate) const OVERLAY: &str = "overlayfs";

/// Collects all facts. Fails if the node ID cannot be stored, or if a label or generic resource
/// flag is invalid.
pub(crate) fn read(flags: &Flags) -> Result<NodeInfo> {
    let kernel = rustix::system::uname();
    let text = |part: &std::ffi::CStr| part.to_string_lossy().into_owned();
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let cgroups = skep_shim::cgroup::detect_features();
    let controllers = controllers(&cgroups);
    let filesystem = filesystem_type(&flags.data_dir);
    let labels = parse_labels(&flags.labels)?;
    let mut warnings = setup_warnings(controllers, &flags.data_dir);
    warnings.extend(labels::warnings(Scope::Engine, &labels));
    Ok(NodeInfo {
        id: load_or_create_id(&flags.data_dir.join("node"))?,
        hostname: node_name(flags),
        awaits_fleet: false,
        data_dir: flags.data_dir.to_string_lossy().into_owned(),
        kernel_version: text(kernel.release()),
        operating_system: os_release_value(&release, "PRETTY_NAME")
            .unwrap_or_else(|| "Linux".into()),
        os_version: os_release_value(&release, "VERSION_ID").unwrap_or_default(),
        machine: skep_images::Platform::machine(),
        cpus: std::thread::available_parallelism()
            .map_or(1, |n| u32::try_from(n.get()).unwrap_or(1)),
        memory: total_memory(),
        labels,
        generic_resources: parse_generic_resources(&flags.generic_resources)?,
        cgroup_version: if cgroups.cgroup_v2 { 2 } else { 1 },
        controllers,
        available_cpus: skep_shim::cgroup::available_cpuset("cpuset.cpus"),
        available_mems: skep_shim::cgroup::available_cpuset("cpuset.mems"),
        ipv4_forwarding: is_forwarding_enabled(),
        setup_warnings: warnings,
        backing_filesystem: filesystem,
        ..NodeInfo::default()
    })
}

/// Returns the node's current name. cloud-init or DHCP may name the host after the agent's start.
pub(crate) fn node_name(flags: &Flags) -> String {
    let hostname = || {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    };
    skep_model::clean_name(&flags.node_name.clone().unwrap_or_else(hostname))
}

/// Returns whether IPv4 forwarding is currently enabled. The network module enables it.
pub(crate) fn is_forwarding_enabled() -> bool {
    let forwarding = fs::read_to_string("/proc/sys/net/ipv4/ip_forward");
    forwarding.is_ok_and(|text| text.trim() == "1")
}

/// Converts the facts to the node description that the cluster uses.
pub(crate) fn describe(facts: &NodeInfo) -> NodeDescription {
    let plugin = |kind: &str, name: &str| PluginDescription {
        kind: kind.to_owned(),
        name: name.to_owned(),
    };
    NodeDescription {
        hostname: facts.hostname.clone(),
        platform: Platform {
            architecture: facts.machine.clone(),
            os: "linux".into(),
        },
        resources: Resources {
            nano_cpus: i64::from(facts.cpus) * NANOS_PER_CPU,
            memory_bytes: facts.memory,
            generic_resources: facts.generic_resources.clone(),
        },
        engine: EngineDescription {
            engine_version: skep_base::VERSION.into(),
            labels: facts.labels.clone(),
            plugins: (skep_backend::LOG_DRIVERS
                .map(|name| plugin("Log", name))
                .into_iter())
            .chain(skep_backend::NETWORK_DRIVERS.map(|name| plugin("Network", name)))
            .chain([plugin("Volume", "local")])
            .collect(),
        },
        ..NodeDescription::default()
    }
}

/// Returns this node's ID, generating and storing it on the first start.
fn load_or_create_id(dir: &Path) -> Result<String> {
    fs::create_dir_all(dir).map_err(|e| disk::io_error("mkdir", dir, &e))?;
    let path = dir.join("id");
    if let Some(id) = mirror::read_or_report(&path, "`info` shows another ID") {
        return Ok(id);
    }
    let id = skep_executor::random_id()?;
    if let Err(error) = mirror::write(&path, &id) {
        log::error!("{error}; the ID in `info` changes at the next start");
    }
    Ok(id)
}

/// Returns the host's total memory in bytes.
fn total_memory() -> i64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kilobytes = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))
        .and_then(|rest| rest.split_ascii_whitespace().next())
        .and_then(|number| number.parse::<i64>().ok());
    kilobytes.unwrap_or(0).saturating_mul(1024)
}

/// Returns the unquoted value of `KEY="value"` in the text of os-release.
fn os_release_value(text: &str, key: &str) -> Option<String> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
    Some(line.trim_matches('"').to_owned())
}

/// Returns the cgroup controllers that the shim can use to enforce limits. A controller that the
/// kernel supports but that is not mounted counts as missing.
fn controllers(machine: &KernelFeatures) -> Controllers {
    let quota = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us");
    Controllers {
        memory: machine.memory,
        swap: machine.swap,
        cpu_shares: machine.cpu,
        cpu_quota: machine.cpu && (machine.cgroup_v2 || quota.exists()),
        cpuset: machine.cpuset,
        pids: machine.pids,
        oom_kill_disable: machine.memory && !machine.cgroup_v2,
        blkio: machine.blkio,
    }
}

/// Returns warnings that explain how to fix the host's setup. `info` separately reports which
/// limits are unsupported.
fn setup_warnings(controllers: Controllers, data_dir: &Path) -> Vec<String> {
    let mut warnings = Vec::new();
    if !controllers.memory {
        let file = CMDLINE_PATHS.iter().find(|file| Path::new(file).exists());
        let line = file.map_or_else(
            || "the kernel's command line".to_owned(),
            |file| format!("the one line of {file}"),
        );
        warnings.push(format!(
            "The memory controller is off: cgroup_enable=memory on {line} turns it on, from the next boot on"
        ));
    }
    warnings.extend(skep_shim::create::rootfs::unfit_filesystem(data_dir).map(str::to_owned));
    warnings
}

/// Returns Docker's name for the type of the file system that holds `dir`.
pub(crate) fn filesystem_type(dir: &Path) -> String {
    let Ok(stat) = rustix::fs::statfs(dir) else {
        return "unknown".into();
    };
    // Only the low 32 bits: the field is signed on some targets.
    let magic = u64::try_from(stat.f_type).map_or(0, |number| number & 0xffff_ffff);
    match magic {
        0xef53 => "extfs",
        0x5846_5342 => "xfs",
        0x9123_683e => "btrfs",
        0x0102_1994 => "tmpfs",
        0xf2f5_2010 => "f2fs",
        0x794c_7630 => OVERLAY,
        0x2fc1_2fc1 => "zfs",
        _ => "unknown",
    }
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_include_a_remedy() {
        let all = Controllers {
            memory: true,
            ..Controllers::default()
        };
        assert!(setup_warnings(all, Path::new("/proc")).is_empty());
        let warnings = setup_warnings(Controllers::default(), Path::new("/proc"));
        assert!(
            warnings[0].contains("cgroup_enable=memory on the "),
            "{warnings:?}"
        );
    }

    #[test]
    fn os_release_values_are_unquoted() {
        let text = "NAME=x\nPRETTY_NAME=\"Debian GNU/Linux 12\"\nVERSION_ID=12\n";
        assert_eq!(
            os_release_value(text, "PRETTY_NAME").as_deref(),
            Some("Debian GNU/Linux 12")
        );
        assert_eq!(os_release_value(text, "VERSION_ID").as_deref(), Some("12"));
    }
}
