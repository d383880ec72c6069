//! Builds the container's mount table: Docker's system mounts, then the user's mounts, sorted so
//! that no mount hides one below it.

use crate::inputs::{BindMount, HostFacts, SpecInputs};
use oci_spec::runtime::Mount;
use skep_base::error::{Error, Result};
use std::path::{Path, PathBuf};

/// The default size of /dev/shm: 64 MB, as in Docker.
const SHM_BYTES_DEFAULT: i64 = 64 << 20;

/// Paths that are hidden behind an empty file or directory, unless `masked_paths` overrides them.
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// Paths that are made read-only, unless `readonly_paths` overrides them.
pub const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

fn mount(
    target: impl AsRef<Path>,
    kind: &str,
    source: impl AsRef<Path>,
    options: &[&str],
) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_destination(target.as_ref().to_owned())
        .set_typ(Some(kind.to_owned()))
        .set_source(Some(source.as_ref().to_owned()))
        .set_options(Some(
            options.iter().map(|&option| option.to_owned()).collect(),
        ));
    mount
}

/// Returns all mounts of the container.
pub(crate) fn mounts(
    inputs: &SpecInputs,
    facts: &HostFacts,
    init: Option<&Path>,
    writable_cgroups: Option<bool>,
) -> Result<Vec<Mount>> {
    let mut user = user_mounts(inputs, init)?;
    let mut all = system_mounts(inputs, facts.shm.as_deref(), writable_cgroups);
    all.retain(|system| {
        let target = system.destination().as_os_str();
        user.iter().all(|m| m.destination().as_os_str() != target)
    });
    // The sort is stable, so mounts of equal depth keep their order and the later one wins.
    user.sort_by_key(|m| m.destination().components().count());
    all.extend(user);
    Ok(all)
}

/// Returns a warning for each bind that requests shared propagation but has another mount below it.
pub(crate) fn propagation_warnings(inputs: &SpecInputs) -> impl Iterator<Item = String> {
    let shared = inputs.mounts.iter().filter(|bind| bind.is_shared());
    shared.filter_map(|bind| {
        let target = bind.target.display();
        let inner = inputs.nested_targets(bind).next()?.display();
        Some(format!(
            "File systems mounted in {target} are not shared with the host, because it \
             contains the mount {inner}."
        ))
    })
}

fn system_mounts(
    inputs: &SpecInputs,
    shm: Option<&Path>,
    writable_cgroups: Option<bool>,
) -> Vec<Mount> {
    let host = &inputs.create.host;
    let writable = if host.privileged { "rw" } else { "ro" };
    let mut table = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount(
            "/dev",
            "tmpfs",
            "tmpfs",
            &["nosuid", "strictatime", "mode=755", "size=65536k"],
        ),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &[
                "nosuid",
                "noexec",
                "newinstance",
                "ptmxmode=0666",
                "mode=0620",
                "gid=5",
            ],
        ),
    ];
    table.push(mount(
        "/sys",
        "sysfs",
        "sysfs",
        &["nosuid", "noexec", "nodev", writable],
    ));
    let writable = writable_cgroups.map_or(writable, |enabled| if enabled { "rw" } else { "ro" });
    let options = ["nosuid", "noexec", "nodev", "relatime", writable];
    table.push(mount("/sys/fs/cgroup", "cgroup", "cgroup", &options));
    // Mount a new mqueue, which shows the IPC namespace's queues. Not every host has one to bind.
    table.push(mount(
        "/dev/mqueue",
        "mqueue",
        "mqueue",
        &["nosuid", "noexec", "nodev"],
    ));
    if host.ipc_mode == "host" {
        let options = ["rbind", "nosuid", "noexec", "nodev"];
        table.push(mount("/dev/shm", "bind", "/dev/shm", &options));
        return table;
    }
    if let Some(shm) = shm {
        table.push(mount("/dev/shm", "bind", shm, &["rbind"]));
    } else if host.ipc_mode != "none" {
        let bytes = if host.shm_size > 0 {
            host.shm_size
        } else {
            SHM_BYTES_DEFAULT
        };
        let size = format!("size={bytes}");
        let options = ["nosuid", "noexec", "nodev", "mode=1777", &size];
        table.push(mount("/dev/shm", "tmpfs", "shm", &options));
    }
    table
}

fn user_mounts(inputs: &SpecInputs, init: Option<&Path>) -> Result<Vec<Mount>> {
    let mut table = Vec::new();
    for bind in inputs
        .mounts
        .iter()
        .filter(|bind| !bind.shadows_default_device())
    {
        table.push(bind_mount(bind, inputs)?);
    }
    if let Some(binary) = init {
        table.push(bind_mount(
            &BindMount {
                source: binary.to_owned(),
                target: PathBuf::from(crate::process::INIT_PATH),
                read_only: true,
                ..BindMount::default()
            },
            inputs,
        )?);
    }
    let host = &inputs.create.host;
    for (target, options) in &host.tmpfs {
        let user_options = options.split(',').filter(|o| !o.is_empty());
        table.push(tmpfs(target, user_options.map(str::to_owned).collect())?);
    }
    for requested in host.mounts.iter().filter(|m| m.kind == "tmpfs") {
        let mut options = Vec::new();
        if requested.read_only {
            options.push("ro".to_owned());
        }
        if let Some(tmpfs) = &requested.tmpfs_options {
            if tmpfs.size_bytes > 0 {
                options.push(format!("size={}", tmpfs.size_bytes));
            }
            if tmpfs.mode != 0 {
                options.push(format!("mode={:o}", tmpfs.mode));
            }
            options.extend(tmpfs.options.iter().map(|pair| pair.join("=")));
        }
        table.push(tmpfs(&requested.target, options)?);
    }
    Ok(table)
}

/// Builds a tmpfs mount with Docker's default flags, which the user's options override.
fn tmpfs(target: &str, user_options: Vec<String>) -> Result<Mount> {
    check_absolute(Path::new(target))?;
    let mut options = Vec::new();
    for (default, opposite) in [("noexec", "exec"), ("nosuid", "suid"), ("nodev", "dev")] {
        if !user_options.iter().any(|o| o == opposite) {
            options.push(default);
        }
    }
    options.extend(user_options.iter().map(String::as_str));
    Ok(mount(target, "tmpfs", "tmpfs", &options))
}

fn bind_mount(bind: &BindMount, inputs: &SpecInputs) -> Result<Mount> {
    check_absolute(&bind.target)?;
    let kind = if bind.non_recursive { "bind" } else { "rbind" };
    let propagation = match bind.propagation.as_str() {
        "" => "rprivate",
        known @ ("private" | "rprivate" | "slave" | "rslave" | "shared" | "rshared") => known,
        other => {
            return Err(Error::invalid(format!(
                "invalid mount config for type \"bind\": invalid propagation mode: {other}"
            )));
        }
    };
    let mut options = vec![kind, propagation];
    if bind.read_only {
        options.push("ro");
    }
    if inputs.is_recursive_read_only(bind) {
        options.push("rro");
    }
    Ok(mount(&bind.target, "bind", &bind.source, &options))
}

fn check_absolute(target: &Path) -> Result<()> {
    if target.is_absolute() && target != Path::new("/") {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "invalid mount path: '{}' mount path must be absolute",
        target.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_model::{Mount, TmpfsOptions};

    /// Returns the mounts at `target`, as JSON.
    fn find(table: &[super::Mount], target: &str) -> Vec<Value> {
        let found = table
            .iter()
            .filter(|m| m.destination() == Path::new(target));
        found.map(|m| json!(m)).collect()
    }

    #[test]
    fn user_mounts_are_sorted_by_depth_and_replace_system_mounts() {
        let mut inputs = SpecInputs::default();
        for (source, target) in [("/a", "/data/deep"), ("/b", "/data"), ("/c", "/dev/shm")] {
            inputs.mounts.push(BindMount {
                source: source.into(),
                target: target.into(),
                read_only: target == "/data",
                ..BindMount::default()
            });
        }
        inputs
            .create
            .host
            .tmpfs
            .insert("/run".to_owned(), "size=1m,exec".to_owned());
        inputs.create.host.mounts.push(Mount {
            kind: "tmpfs".to_owned(),
            target: "/cache".to_owned(),
            tmpfs_options: Some(TmpfsOptions {
                size_bytes: 4096,
                mode: 0o700,
                ..Default::default()
            }),
            ..Mount::default()
        });
        let table = mounts(
            &inputs,
            &HostFacts::default(),
            Some(Path::new("/skep")),
            None,
        )
        .unwrap();
        let at = |target: &str| {
            table
                .iter()
                .position(|m| m.destination() == Path::new(target))
                .unwrap()
        };
        assert!(at("/data") < at("/data/deep"));
        assert_eq!(find(&table, "/dev/shm").len(), 1);
        assert_eq!(find(&table, "/dev/shm")[0]["source"], "/c");
        assert_eq!(
            find(&table, "/data")[0]["options"],
            json!(["rbind", "rprivate", "ro", "rro"])
        );
        let options = &find(&table, "/run")[0]["options"];
        assert_eq!(*options, json!(["nosuid", "nodev", "size=1m", "exec"]));
        let options = &find(&table, "/cache")[0]["options"];
        assert_eq!(
            *options,
            json!(["noexec", "nosuid", "nodev", "size=4096", "mode=700"])
        );
        assert_eq!(find(&table, "/sbin/docker-init")[0]["source"], "/skep");
    }

    #[test]
    fn bad_targets_and_propagation_are_refused() {
        for target in ["relative", "/"] {
            let bind = BindMount {
                target: target.into(),
                ..BindMount::default()
            };
            assert!(bind_mount(&bind, &SpecInputs::default()).is_err());
        }
        let bind = BindMount {
            target: "/x".into(),
            propagation: "sideways".to_owned(),
            ..BindMount::default()
        };
        assert!(
            bind_mount(&bind, &SpecInputs::default())
                .unwrap_err()
                .message
                .contains("sideways")
        );
    }

    #[test]
    fn only_private_ipc_has_a_private_shm() {
        let mut inputs = SpecInputs::default();
        inputs.create.host.ipc_mode = "host".to_owned();
        let table = mounts(&inputs, &HostFacts::default(), None, None).unwrap();
        assert_eq!(find(&table, "/dev/shm")[0]["type"], "bind");
        assert_eq!(find(&table, "/dev/mqueue")[0]["type"], "mqueue");
        inputs.create.host.ipc_mode = "none".to_owned();
        let table = mounts(&inputs, &HostFacts::default(), None, None).unwrap();
        assert!(find(&table, "/dev/shm").is_empty());
        let facts = HostFacts {
            shm: Some("/run/x/shm".into()),
            ..HostFacts::default()
        };
        inputs.create.host.ipc_mode = "container:x".to_owned();
        let table = mounts(&inputs, &facts, None, None).unwrap();
        assert_eq!(find(&table, "/dev/shm")[0]["source"], "/run/x/shm");
    }
}
