//! Container cgroup operations for the agent and the shim: feature detection, freezing, live limit
//! updates, listing PIDs and cleanup. Supports cgroup v1, hybrid and v2.
//!
//! libcontainer only creates the cgroup. It must not run in the agent's threads, so this module
//! accesses the cgroup files directly.

pub(crate) mod device_filter;
pub mod stats;

use skep_base::error::{Error, Result};
use skep_model::HostConfig;
use skep_oci::{Capabilities, DiskLimit, HostFacts, KernelFeatures};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const ROOT: &str = "/sys/fs/cgroup";

/// The cgroup v1 controllers under which a container may have a directory.
const V1_CONTROLLERS: [&str; 13] = [
    "cpu",
    "cpuacct",
    "cpu,cpuacct",
    "cpuset",
    "memory",
    "devices",
    "freezer",
    "blkio",
    "pids",
    "net_cls",
    "net_prio",
    "perf_event",
    "hugetlb",
];

/// How long killed processes may take to leave their cgroup.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

fn is_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn relative(cgroup: &Path) -> &Path {
    cgroup.trim_prefix("/")
}

/// Returns the container's cgroup v2 directory, or `None` on a v1 or hybrid host.
pub(crate) fn unified_dir(cgroup: &Path) -> Option<PathBuf> {
    is_v2().then(|| Path::new(ROOT).join(relative(cgroup)))
}

/// Returns the container's cgroup directory for `controller`.
pub(crate) fn controller_dir(cgroup: &Path, controller: &str) -> PathBuf {
    match unified_dir(cgroup) {
        Some(dir) => dir,
        None => Path::new(ROOT).join(controller).join(relative(cgroup)),
    }
}

/// Writes to an existing file. Never creates it, because the directory may exist without a mounted
/// hierarchy.
fn write_existing(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = std::fs::OpenOptions::new().write(true).open(path)?;
    std::io::Write::write_all(&mut file, text.as_bytes())
}

fn write(path: &Path, text: &str) -> Result<()> {
    write_existing(path, text).map_err(|e| {
        Error::internal(format!(
            "cannot write \"{text}\" to {}: {e}",
            path.display()
        ))
    })
}

/// Returns this process's capability bounding set.
pub(crate) fn bounding_set() -> Capabilities {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bounding = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let bits = bounding.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    Capabilities {
        bits: bits.unwrap_or(0),
    }
}

/// Detects the cgroup controllers and security features that the kernel supports.
pub fn detect_features() -> KernelFeatures {
    let v2 = is_v2();
    let root = Path::new(ROOT);
    let controllers = std::fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
    let has = |name: &str| {
        if v2 {
            let name = if name == "blkio" { "io" } else { name };
            controllers.split_whitespace().any(|c| c == name)
        } else {
            root.join(name).join("cgroup.procs").exists()
        }
    };
    KernelFeatures {
        cgroup_v2: v2,
        memory: has("memory"),
        swap: if v2 {
            has("memory") && Path::new("/proc/swaps").exists()
        } else {
            root.join("memory/memory.memsw.limit_in_bytes").exists()
        },
        pids: has("pids"),
        cpu: has("cpu"),
        cpuset: has("cpuset"),
        blkio: has("blkio"),
        devices: !v2 && has("devices"),
        capabilities: bounding_set(),
        seccomp: Path::new("/proc/sys/kernel/seccomp").exists(),
    }
}

/// Returns the available CPUs or memory nodes. `name` is `cpuset.cpus` or `cpuset.mems`.
pub fn available_cpuset(name: &str) -> String {
    let file = if is_v2() {
        format!("{name}.effective")
    } else {
        format!("cpuset/{name}")
    };
    let list = std::fs::read_to_string(Path::new(ROOT).join(file)).unwrap_or_default();
    list.trim().to_owned()
}

/// Tells the kernel to freeze or thaw the cgroup.
pub(crate) fn set_freezer(cgroup: &Path, frozen: bool) -> Result<()> {
    let dir = controller_dir(cgroup, "freezer");
    if !dir.exists() {
        // The cgroup is removed after its last process exits.
        let dir = dir.display();
        return Err(Error::not_found(format!("there is no control group {dir}")));
    }
    if is_v2() {
        write(&dir.join("cgroup.freeze"), if frozen { "1" } else { "0" })?;
    } else {
        write(
            &dir.join("freezer.state"),
            if frozen { "FROZEN" } else { "THAWED" },
        )?;
    }
    Ok(())
}

/// Freezes or thaws the cgroup and waits until the kernel has done so.
pub fn freeze(cgroup: &Path, frozen: bool) -> Result<()> {
    set_freezer(cgroup, frozen)?;
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while is_frozen(cgroup) != frozen {
        if Instant::now() > deadline {
            return Err(Error::internal(format!(
                "timed out changing the freezer state of {}",
                controller_dir(cgroup, "freezer").display()
            )));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns true if the kernel reports the cgroup as frozen.
pub fn is_frozen(cgroup: &Path) -> bool {
    let dir = controller_dir(cgroup, "freezer");
    let read = |name| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    if is_v2() {
        read("cgroup.events").lines().any(|line| line == "frozen 1")
    } else {
        read("freezer.state").trim() == "FROZEN"
    }
}

/// Absorbs the RCU grace period of a cgroup migration before a container's process is moved.
///
/// The first migration after an idle period waits about 10 ms; those that follow soon do not. So
/// this moves the calling process into its current cgroup while the rest of the start proceeds.
/// Blocks. A failure only loses the time saved.
pub fn warm_up() {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let hierarchies = own.lines().filter_map(|line| {
        let (_, named) = line.split_once(':')?;
        named.split_once(':')
    });
    let controller = if is_v2() { "" } else { "pids" };
    for (controllers, path) in hierarchies.filter(|(name, _)| *name == controller) {
        let dir = Path::new(ROOT)
            .join(controllers)
            .join(relative(Path::new(path)));
        let _ = write_existing(&dir.join("cgroup.procs"), &std::process::id().to_string());
    }
}

/// Returns the host PIDs of the container's processes, including those in child cgroups.
pub fn pids(cgroup: &Path) -> Result<Vec<i32>> {
    let mut pids = Vec::new();
    collect_pids(&any_controller_dir(cgroup), &mut pids)
        .map_err(|e| Error::internal(format!("cgroup {}: {e}", cgroup.display())))?;
    Ok(pids)
}

/// Returns the cgroup's directory in any hierarchy; all of them list the same PIDs.
fn any_controller_dir(cgroup: &Path) -> PathBuf {
    let mut all = V1_CONTROLLERS
        .iter()
        .map(|controller| controller_dir(cgroup, controller));
    all.find(|dir| dir.exists())
        .unwrap_or_else(|| controller_dir(cgroup, "freezer"))
}

fn collect_pids(dir: &Path, pids: &mut Vec<i32>) -> std::io::Result<()> {
    let text = std::fs::read_to_string(dir.join("cgroup.procs"))?;
    pids.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));
    for entry in std::fs::read_dir(dir)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_pids(&entry.path(), pids)?;
        }
    }
    Ok(())
}

/// Kills every process in the cgroup.
pub fn kill(cgroup: &Path) -> Result<()> {
    if let Some(dir) = unified_dir(cgroup)
        && write_existing(&dir.join("cgroup.kill"), "1").is_ok()
    {
        return Ok(());
    }
    for pid in pids(cgroup).unwrap_or_default() {
        let _ = crate::sys::kill(pid, libc::SIGKILL);
    }
    if is_frozen(cgroup) {
        freeze(cgroup, false)?;
    }
    Ok(())
}

/// Removes an empty cgroup from all hierarchies. Returns true if it no longer exists.
pub fn try_remove(cgroup: &Path) -> bool {
    let mut dirs: Vec<PathBuf> = V1_CONTROLLERS
        .iter()
        .map(|c| controller_dir(cgroup, c))
        .collect();
    dirs.dedup();
    dirs.iter()
        .filter(|f| f.exists() && !remove_tree(f))
        .count()
        == 0
}

/// Kills the remaining processes of a cgroup and removes it from all hierarchies.
pub fn destroy(cgroup: &Path) -> Result<()> {
    kill_until(cgroup, || try_remove(cgroup))
}

/// Kills the remaining processes of a cgroup, and waits until they have left it.
pub(crate) fn empty(cgroup: &Path) -> Result<()> {
    // A cgroup that cannot be listed is gone, or is left to `destroy`.
    kill_until(cgroup, || pids(cgroup).unwrap_or_default().is_empty())
}

fn kill_until(cgroup: &Path, is_done: impl Fn() -> bool) -> Result<()> {
    if relative(cgroup).as_os_str().is_empty() {
        return Err(Error::internal(
            "refusing to kill and remove the root cgroup",
        ));
    }
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while !is_done() {
        if Instant::now() > deadline {
            return Err(Error::internal(format!(
                "cgroup {} is busy",
                cgroup.display()
            )));
        }
        kill(cgroup)?;
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Removes a cgroup and those below it.
fn remove_tree(dir: &Path) -> bool {
    if std::fs::remove_dir(dir).is_ok() {
        return true;
    }
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path());
        }
    }
    std::fs::remove_dir(dir).is_ok() || !dir.exists()
}

/// Returns the number of OOM kills in the cgroup.
pub(crate) fn oom_kills(cgroup: &Path) -> u64 {
    let dir = controller_dir(cgroup, "memory");
    let name = if is_v2() {
        "memory.events"
    } else {
        "memory.oom_control"
    };
    let text = std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
    count.and_then(|n| n.trim().parse().ok()).unwrap_or(0)
}

/// Applies a PID limit of 1 to a created, not yet started container. It cannot be set earlier,
/// because creation needs two processes.
pub(crate) fn limit_pids(cgroup: &Path, host: &HostConfig) -> std::io::Result<()> {
    let dir = controller_dir(cgroup, "pids");
    match host.pids_limit {
        Some(1) if detect_features().pids => write_existing(&dir.join("pids.max"), "1"),
        _ => Ok(()),
    }
}

/// Sets the swap limit of a created, not yet started container on cgroup v2. Returns a warning if a
/// requested limit cannot be set.
///
/// libcontainer would fail the start if the kernel has no swap accounting.
pub(crate) fn limit_swap(cgroup: &Path, host: &HostConfig, facts: &HostFacts) -> Option<String> {
    const FILE: &str = "memory.swap.max";
    let settings = skep_oci::cgroup_writes(host, facts);
    let (_, _, value) = settings.values.iter().find(|(_, file, _)| *file == FILE)?;
    let error = write_existing(&unified_dir(cgroup)?.join(FILE), value).err()?;
    (host.memory_swap != 0).then(|| {
        format!(
            "Your kernel does not support swap limit capabilities ({error}). Swap limit discarded."
        )
    })
}

/// Applies block I/O limits to a created container. Returns a warning for each limit that the
/// kernel rejects.
pub(crate) fn limit_disks(cgroup: &Path, limits: &[DiskLimit]) -> Vec<String> {
    let dir = controller_dir(cgroup, "blkio");
    let try_apply = |limit: &DiskLimit| {
        let mut last = None;
        for (file, text) in &limit.files {
            match write_existing(&dir.join(file), text) {
                Ok(()) => return None,
                Err(error) => last = Some(format!("\"{text}\" to {file}: {error}")),
            }
        }
        let name = limit.name;
        let error = last?;
        Some(format!(
            "Your kernel does not support {name} ({error}). Limit discarded."
        ))
    };
    limits.iter().filter_map(try_apply).collect()
}

/// Applies the non-zero limits in `host` to a running container. Returns warnings for unsupported
/// limits.
///
/// # Errors
/// The kernel rejects a value, for example a memory limit below the current usage.
pub fn update(cgroup: &Path, host: &HostConfig) -> Result<Vec<String>> {
    let kernel = detect_features();
    let facts = HostFacts {
        kernel,
        ..Default::default()
    };
    let mut settings = skep_oci::cgroup_writes(host, &facts);
    // The memory+swap limit must never be below the memory limit, so the right write order depends
    // on whether they grow. Rejected writes are retried once.
    let mut rejected = Vec::new();
    for (controller, file, value) in &settings.values {
        let path = controller_dir(cgroup, controller).join(file);
        if write(&path, value).is_err() {
            rejected.push((path, value));
        }
    }
    for (path, value) in rejected.iter().rev() {
        write(path, value)?;
    }
    let weight = HostConfig {
        blkio_weight: host.blkio_weight,
        ..HostConfig::default()
    };
    let disks = skep_oci::disk_limits(&weight, &[], facts.kernel.cgroup_v2)?;
    settings.warnings.extend(limit_disks(cgroup, &disks));
    Ok(settings.warnings)
}
