//! Reads the properties of the host and the image that the OCI runtime spec depends on, at the time
//! of the start.

use super::executor::reason;
use super::rootfs::open_below;
use super::{cgroup, kernel};
use crate::oci::{DEFAULT_DEVICES, Device, Facts, Inputs};
use rustix::fs::{Mode, OFlags};
use skep_control::model::HostConfig;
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
pub(super) fn gather(inputs: &Inputs, root: &Path, init: PathBuf) -> std::io::Result<Facts> {
    let mut machine = cgroup::machine();
    if machine.cgroup_v2 {
        machine.devices = super::devices::is_supported();
    }
    Ok(Facts {
        root: root.to_owned(),
        passwd: read_inside(root, "etc/passwd"),
        group: read_inside(root, "etc/group"),
        mounted_passwd: (inputs.mounts.iter())
            .find(|bind| bind.target == Path::new("/etc/passwd"))
            .map(|bind| read_inside(Path::new("/"), &bind.source.to_string_lossy())),
        machine,
        devices: devices(inputs)?,
        init,
        shm: None,
    })
}

/// Reads a file in the container, resolving symlinks inside `root`. Opens only regular files: the
/// image may have a device node at that path, and opening some devices has side effects.
pub(super) fn read_inside(root: &Path, path: &str) -> String {
    let mut bytes = Vec::new();
    let open = || -> std::io::Result<std::fs::File> {
        let folder = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let fd = open_below(&folder, Path::new(path), flags, Mode::empty())?;
        let mode = rustix::fs::fstat(&fd)?.st_mode;
        match rustix::fs::FileType::from_raw_mode(mode).is_file() {
            true => std::fs::File::open(format!("/proc/self/fd/{}", fd.as_raw_fd())),
            false => Err(std::io::ErrorKind::InvalidInput.into()),
        }
    };
    if let Ok(file) = open() {
        let _ = file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes);
    }
    // A user's full name may be in Latin-1.
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Creates a directory and its parents below `root`, owned by root as in Docker,
/// without following a symlink out of it.
pub(super) fn make_folder(root: &Path, path: &Path) -> std::io::Result<()> {
    let whole = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let mut parent = rustix::io::dup(&whole)?;
    let mut done = PathBuf::new();
    for component in path.components() {
        let std::path::Component::Normal(name) = component else {
            continue;
        };
        done.push(name);
        let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
        let open = || open_below(&whole, &done, flags, Mode::empty());
        parent = match open() {
            Ok(folder) => folder,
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
pub(super) fn find_folder(root: &Path, path: &Path) -> std::io::Result<()> {
    let whole = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
    open_below(&whole, path, flags, Mode::empty())?;
    Ok(())
}

/// Returns the path of a requested sysctl that this kernel lacks. Per-interface sysctls are chosen
/// last, because they may exist only in the container.
pub(super) fn unknown_sysctl(host: &HostConfig) -> Option<PathBuf> {
    let file = |name: &String| Path::new("/proc/sys").join(name.replace('.', "/"));
    let unknown = host.sysctls.keys().map(file).filter(|file| !file.exists());
    unknown.min_by_key(|file| file.components().any(|part| part.as_os_str() == "conf"))
}

fn devices(inputs: &Inputs) -> std::io::Result<Vec<Device>> {
    let host = &inputs.create.host;
    let mut found = Vec::new();
    if host.privileged {
        walk(Path::new("/dev"), Path::new("/dev"), "rwm", &mut found);
    }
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
        let resolved = std::fs::canonicalize(from).map_err(|e| no_device(from, &reason(&e)))?;
        let before = found.len();
        match resolved.is_dir() {
            true => walk(&resolved, to, permissions, &mut found),
            false => found.extend(device(&resolved, to, permissions)),
        }
        if found.len() == before {
            let why = match resolved.is_dir() {
                true => "not a device node, and the directory holds none: name a symlink in it",
                false => "not a device node",
            };
            return Err(no_device(from, why));
        }
    }
    // Drop duplicates: every container has the default devices, and a privileged one has all.
    let mut paths: BTreeSet<PathBuf> = DEFAULT_DEVICES
        .iter()
        .map(|name| Path::new("/dev").join(name))
        .collect();
    found.retain(|of| paths.insert(of.path.clone()));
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
        found.extend(device(path, path, ""));
    }
    Ok(found)
}

fn no_device(path: &Path, why: &str) -> std::io::Error {
    std::io::Error::other(format!(
        "error gathering device information while adding custom device \"{}\": {why}",
        path.display()
    ))
}

fn device(host: &Path, path: &Path, permissions: &str) -> Option<Device> {
    let found = std::fs::metadata(host).ok()?;
    let kind = found.file_type();
    if !kind.is_block_device() && !kind.is_char_device() {
        return None;
    }
    let (major, minor) = kernel::device_numbers(found.rdev());
    Some(Device {
        host: host.to_owned(),
        path: path.to_owned(),
        block: kind.is_block_device(),
        major,
        minor,
        mode: found.mode() & 0o7777,
        uid: found.uid(),
        gid: found.gid(),
        permissions: permissions.to_owned(),
    })
}

/// Collects the device nodes below `folder`, except those that every container gets anyway.
fn walk(folder: &Path, target: &Path, permissions: &str, found: &mut Vec<Device>) {
    const OWN: [&str; 7] = ["pts", "shm", "fd", "mqueue", "console", "ptmx", ".udev"];
    let Ok(entries) = std::fs::read_dir(folder) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let known = |list: &[&str]| list.iter().any(|own| name == *own);
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        if known(&OWN) || known(&DEFAULT_DEVICES) || found.len() >= DEVICES_MAX {
            continue;
        }
        let (from, to) = (entry.path(), target.join(&name));
        if kind.is_dir() {
            walk(&from, &to, permissions, found);
        } else if !kind.is_symlink() {
            found.extend(device(&from, &to, permissions));
        }
    }
}
