//! Reads the properties of the host and the image that the OCI runtime spec depends on, at the time
//! of the start.

use super::rootfs::open_in_root;
use crate::failure::os_error_text;
use crate::{cgroup, sys};
use rustix::fs::{Mode, OFlags};
use skep_model::HostConfig;
use skep_oci::{DEFAULT_DEVICES, Device, HostFacts, SpecInputs};
use std::collections::BTreeSet;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum number of bytes read from /etc/passwd or /etc/group.
const ACCOUNTS_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of devices collected from a mapped directory or from /dev.
const DEVICES_MAX: usize = 1024;

/// Gathers the facts for a container whose root is mounted at `root`.
pub(super) fn gather(
    inputs: &SpecInputs,
    root: &Path,
    init: PathBuf,
) -> std::io::Result<HostFacts> {
    let mut features = cgroup::detect_features();
    if features.cgroup_v2 {
        features.devices = crate::cgroup::device_filter::is_supported();
    }
    Ok(HostFacts {
        root: root.to_owned(),
        passwd: read_in_root(root, "etc/passwd"),
        group: read_in_root(root, "etc/group"),
        mounted_passwd: (inputs.mounts.iter())
            .find(|bind| bind.target == Path::new("/etc/passwd"))
            .map(|bind| read_in_root(Path::new("/"), &bind.source.to_string_lossy())),
        kernel: features,
        devices: collect_devices(inputs)?,
        init,
        shm: None,
    })
}

/// Reads a file in the container, resolving symlinks inside `root`. Opens only regular files: the
/// image may have a device node at that path, and opening some devices has side effects.
pub fn read_in_root(root: &Path, path: &str) -> String {
    let mut bytes = Vec::new();
    let open = || -> std::io::Result<std::fs::File> {
        let dir = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let fd = open_in_root(&dir, Path::new(path), flags, Mode::empty())?;
        let mode = rustix::fs::fstat(&fd)?.st_mode;
        if rustix::fs::FileType::from_raw_mode(mode).is_file() {
            std::fs::File::open(format!("/proc/self/fd/{}", fd.as_raw_fd()))
        } else {
            Err(std::io::ErrorKind::InvalidInput.into())
        }
    };
    if let Ok(file) = open() {
        let _ = file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes);
    }
    // A user's full name may be in Latin-1.
    String::from_utf8_lossy_owned(bytes)
}

/// Creates a directory and its parents below `root`, owned by root as in Docker,
/// without following a symlink out of it.
pub(super) fn create_dir_in_root(root: &Path, path: &Path) -> std::io::Result<()> {
    let root_fd = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let mut parent = rustix::io::dup(&root_fd)?;
    let mut prefix = PathBuf::new();
    for component in path.components() {
        let std::path::Component::Normal(name) = component else {
            continue;
        };
        prefix.push(name);
        let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
        let open = || open_in_root(&root_fd, &prefix, flags, Mode::empty());
        parent = match open() {
            Ok(dir) => dir,
            Err(rustix::io::Errno::NOENT) => {
                match rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) | Err(rustix::io::Errno::EXIST) => open()?,
                    Err(e) => return Err(e.into()),
                }
            }
            Err(e) => return Err(e.into()),
        };
    }
    Ok(())
}

/// Checks that `path` is a directory in the container's root file system.
pub(super) fn check_dir_in_root(root: &Path, path: &Path) -> std::io::Result<()> {
    let root_fd = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
    open_in_root(&root_fd, path, flags, Mode::empty())?;
    Ok(())
}

/// Returns the path of a requested sysctl that this kernel lacks. Per-interface sysctls are chosen
/// last, because they may exist only in the container.
pub fn unknown_sysctl(host: &HostConfig) -> Option<PathBuf> {
    let file = |name: &String| Path::new("/proc/sys").join(name.replace('.', "/"));
    let unknown = host.sysctls.keys().map(file).filter(|file| !file.exists());
    unknown.min_by_key(|file| file.components().any(|part| part.as_os_str() == "conf"))
}

fn collect_devices(inputs: &SpecInputs) -> std::io::Result<Vec<Device>> {
    let host = &inputs.create.host;
    let mut found = Vec::new();
    for mapping in &host.devices {
        let from = Path::new(&mapping.path_on_host);
        let to = if mapping.path_in_container.is_empty() {
            from
        } else {
            Path::new(&mapping.path_in_container)
        };
        let permissions = match mapping.cgroup_permissions.as_str() {
            "" => "rwm",
            given => given,
        };
        let resolved =
            std::fs::canonicalize(from).map_err(|e| device_error(from, &os_error_text(&e)))?;
        let before = found.len();
        if resolved.is_dir() {
            walk_devices(&resolved, to, permissions, &mut found)
        } else {
            found.extend(stat_device(&resolved, to, permissions))
        }
        if found.len() == before {
            let cause = if resolved.is_dir() {
                "not a device node, and the directory holds none: name a symlink in it"
            } else {
                "not a device node"
            };
            return Err(device_error(from, cause));
        }
    }
    if host.privileged {
        walk_devices(Path::new("/dev"), Path::new("/dev"), "rwm", &mut found);
    }
    // A device that the user has mapped takes its path from the host's device of that name, and the
    // runtime gives it the path of a default device too.
    let mut paths: BTreeSet<PathBuf> = BTreeSet::new();
    found.retain(|device| paths.insert(device.path.clone()));
    // Throttles and weights may name devices that are not mapped into the container.
    let throttled = host
        .blkio_device_read_bps
        .iter()
        .chain(&host.blkio_device_write_bps)
        .chain(&host.blkio_device_read_iops)
        .chain(&host.blkio_device_write_iops)
        .map(|t| &t.path);
    for path in throttled.chain(host.blkio_weight_device.iter().map(|w| &w.path)) {
        let path = Path::new(path);
        found.extend(stat_device(path, path, ""));
    }
    Ok(found)
}

fn device_error(path: &Path, cause: &str) -> std::io::Error {
    std::io::Error::other(format!(
        "error gathering device information while adding custom device \"{}\": {cause}",
        path.display()
    ))
}

fn stat_device(host: &Path, path: &Path, permissions: &str) -> Option<Device> {
    let metadata = std::fs::metadata(host).ok()?;
    let kind = metadata.file_type();
    if !kind.is_block_device() && !kind.is_char_device() {
        return None;
    }
    let (major, minor) = sys::device_numbers(metadata.rdev());
    Some(Device {
        host: host.to_owned(),
        path: path.to_owned(),
        block: kind.is_block_device(),
        major,
        minor,
        mode: metadata.mode() & 0o7777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        permissions: permissions.to_owned(),
    })
}

/// Collects the device nodes below `dir`, except those that every container gets anyway.
fn walk_devices(dir: &Path, target: &Path, permissions: &str, found: &mut Vec<Device>) {
    const SKIPPED: [&str; 7] = ["pts", "shm", "fd", "mqueue", "console", "ptmx", ".udev"];
    let Ok(entries) = std::fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let known = |list: &[&str]| list.iter().any(|own| name == *own);
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        if known(&SKIPPED) || known(&DEFAULT_DEVICES) || found.len() >= DEVICES_MAX {
            continue;
        }
        let from = entry.path();
        let to = target.join(&name);
        if kind.is_dir() {
            walk_devices(&from, &to, permissions, found);
        } else if !kind.is_symlink() {
            found.extend(stat_device(&from, &to, permissions));
        }
    }
}
