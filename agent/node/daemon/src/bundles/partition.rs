//! Tells a stick from the system's own disks, and mounts it.
//!
//! Invariant: the mount exists only in the caller's mount namespace, so it ends with the process.
//! It is read-only except while a result file is written, so pulling the stick out rarely harms it.

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{self, MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::UnshareFlags;
use skep_base::disk::io_error;
use skep_base::error::{Error, Result};
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The file systems to try, in this order. The udev rule passes on only the first two.
const FILE_SYSTEMS: [&str; 3] = ["vfat", "exfat", "ext4"];
const UNTRUSTED: MountFlags = MountFlags::NOSUID
    .union(MountFlags::NODEV)
    .union(MountFlags::NOEXEC)
    .union(MountFlags::NOATIME);
const READ_ONLY: MountFlags = UNTRUSTED.union(MountFlags::RDONLY);

/// Returns how the system uses the disk that `device` is on, or `None` if it does not.
pub(super) fn system_use(device: &Path) -> Result<Option<&'static str>> {
    let disk = disk_of(device).map_err(|e| io_error("inspect", device, &e))?;
    // findmnt resolves UUID=, LABEL= and the like. It fails if the table is empty.
    let mut findmnt = Command::new("findmnt");
    findmnt.args(["--fstab", "--evaluate", "--noheadings", "--output=SOURCE"]);
    let sources = findmnt
        .output()
        .map_err(|e| Error::internal(format!("failed to run findmnt: {e}")))?;
    let sources = String::from_utf8_lossy(&sources.stdout);
    let mut devices = sources.lines().filter(|line| line.starts_with("/dev/"));
    if devices.any(|listed| disk_of(Path::new(listed.trim())).is_ok_and(|other| other == disk)) {
        return Ok(Some("/etc/fstab lists its disk"));
    }
    // The kernel refuses this if any partition is mounted, in any namespace, or is swap or RAID.
    let exclusive = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    match rustix::fs::open(&disk, exclusive, Mode::empty()) {
        Ok(_) => Ok(None),
        Err(Errno::BUSY) => Ok(Some("its disk is in use")),
        Err(errno) => Err(io_error("open", &disk, &errno.into())),
    }
}

/// Returns the whole disk of a block device: `/dev/sda` for `/dev/sda1` and for itself.
pub(super) fn disk_of(device: &Path) -> io::Result<PathBuf> {
    let metadata = fs::metadata(device)?;
    if !metadata.file_type().is_block_device() {
        return Err(io::Error::other("not a block device"));
    }
    let number = metadata.rdev();
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    let mut entry = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}"))?;
    if entry.join("partition").exists() {
        entry.pop();
    }
    Ok(Path::new("/dev").join(entry.file_name().unwrap_or_default()))
}

/// A mounted partition. It is unmounted on drop.
pub(super) struct Mounted {
    mount_point: PathBuf,
}

impl Mounted {
    /// Moves this thread into a new mount namespace, and mounts `device` read-only there.
    pub(super) fn new(device: &Path, mount_point: &Path) -> Result<Self> {
        let failed = |errno: Errno| io_error("mount", device, &errno.into());
        // SAFETY: this unshares only this thread's root, working directory and mounts, not its file
        // descriptors.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }
            .map_err(failed)?;
        // The host's unmounts still arrive here, so this namespace keeps no container's mounts.
        let one_way = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        mount::mount_change("/", one_way).map_err(failed)?;
        for file_system in FILE_SYSTEMS {
            match mount::mount(device, mount_point, file_system, READ_ONLY, None) {
                Ok(()) => {
                    return Ok(Self {
                        mount_point: mount_point.to_owned(),
                    });
                }
                // The partition has another file system, or the kernel lacks this one.
                Err(Errno::INVAL | Errno::NODEV) => {}
                Err(errno) => return Err(failed(errno)),
            }
        }
        Err(Error::invalid(format!(
            "{} has no file system that skep can read: format it as FAT or exFAT",
            device.display()
        )))
    }

    pub(super) fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Makes the partition writable while `write` runs.
    pub(super) fn write(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        mount::mount_remount(&self.mount_point, UNTRUSTED, "")?;
        let written = write();
        // This also flushes the directory.
        mount::mount_remount(&self.mount_point, READ_ONLY, "")?;
        written
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(errno) = mount::unmount(&self.mount_point, UnmountFlags::DETACH) {
            log::warn!("failed to unmount {}: {errno}", self.mount_point.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the options of the mount at `point` in the table of a thread or process.
    fn options(table: &str, point: &Path) -> Option<String> {
        let table = fs::read_to_string(table).unwrap();
        let mut rows = table.lines().map(|row| row.split(' ').collect::<Vec<_>>());
        let row = rows.find(|row| Path::new(row[1]) == point)?;
        Some(row[3].to_owned())
    }

    #[test]
    #[ignore = "needs root"]
    fn a_stick_is_mounted_privately_and_without_privileges() {
        let dir = std::env::temp_dir().join(format!("skep-partition-{}", std::process::id()));
        fs::create_dir(&dir).unwrap();
        let script = "mkfs.ext4 -q image 4M >&2 && losetup --find --show image && rm image";
        let mut shell = Command::new("sh");
        let made = shell.args(["-c", script]).current_dir(&dir).output();
        let made = made.unwrap();
        assert!(made.status.success(), "this test needs root: {made:?}");
        let device = PathBuf::from(String::from_utf8(made.stdout).unwrap().trim());

        let check = || {
            let own = || options("/proc/thread-self/mounts", &dir);
            assert_eq!(system_use(&device).unwrap(), None);
            let stick = Mounted::new(&device, &dir).unwrap();
            assert_eq!(options("/proc/self/mounts", &dir), None);
            assert_eq!(system_use(&device).unwrap(), Some("its disk is in use"));
            assert!(own().unwrap().starts_with("ro,nosuid,nodev,noexec,"));
            let written = stick.write(|| {
                assert!(own().unwrap().starts_with("rw,nosuid,nodev,noexec,"));
                fs::write(dir.join("result"), "")
            });
            written.unwrap();
            assert!(own().unwrap().starts_with("ro,nosuid,nodev,noexec,"));
            drop(stick);
            assert_eq!(own(), None);
        };
        let checked = std::thread::scope(|scope| scope.spawn(check).join());
        let mut detach = Command::new("losetup");
        assert!(
            detach
                .arg("--detach")
                .arg(&device)
                .status()
                .unwrap()
                .success()
        );
        fs::remove_dir(&dir).unwrap();
        checked.unwrap();
    }
}
