//! Mounts a container's root: an overlay of the image layers and a writable directory.
//!
//! Invariant: layers are never written; the container's changes go to `upper`. Up to 500 layers
//! work, the overlayfs limit. They are passed one at a time through the new mount API. On kernels
//! before 6.8 they are passed as short symlinks, because the option string is limited to one page.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, UnmountFlags,
};
use std::io::{BufRead, Error, Result};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

const OVERLAYFS_SUPER_MAGIC: i128 = 0x794c_7630;
/// NFS, CIFS, SMB 2, FUSE, FAT, exFAT and NTFS, as statfs(2) names them.
const FOREIGN_MAGICS: [i128; 7] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x6573_5546,
    0x4d44,
    0x2011_bab0,
    0x7366_746e,
];

/// The directory that holds the container's changes.
pub const UPPER: &str = "upper";
/// The scratch directory that overlayfs creates. It exists if the container has ever run.
pub const WORK: &str = "work";
/// The cause and the remedy if the data directory is on overlayfs.
pub const DATA_ON_OVERLAY: &str = "The data directory is on overlayfs, as on a host with a \
    read-only root: containers cannot start, and a reboot loses all data; mount another file \
    system there, and change overlayroot=tmpfs to overlayroot=tmpfs:recurse=0 if cmdline.txt has it";

/// The same for NFS, SMB, FUSE, FAT, exFAT and NTFS.
const DATA_ON_FOREIGN: &str = "The data directory is on a network share, FUSE, FAT or NTFS, which \
    cannot hold a container's files: mount ext4, XFS, Btrfs or F2FS there";

/// Returns the cause and the remedy if the kernel refuses `dir` as an overlay's upper layer.
pub fn unfit_filesystem(dir: &Path) -> Option<&'static str> {
    // Only the low 32 bits count, because the field is signed on some targets.
    remedy_for(i128::from(rustix::fs::statfs(dir).ok()?.f_type) & 0xffff_ffff)
}

fn remedy_for(magic: i128) -> Option<&'static str> {
    match magic {
        OVERLAYFS_SUPER_MAGIC => Some(DATA_ON_OVERLAY),
        magic if FOREIGN_MAGICS.contains(&magic) => Some(DATA_ON_FOREIGN),
        _ => None,
    }
}

/// Suffix of the upper directory's temporary name, next to the task directory, during the mount
/// call.
pub const STAGING_SUFFIX: &str = ".upper";

/// The upper and work directories of a container's overlay.
///
/// Overlayfs creates `work` inside the given workdir and requires the upper directory to be outside
/// it. Each extra directory costs 8 kB of disk writes (its block and the journal copy). So the task
/// directory serves as the workdir, and the upper directory is moved out during the mount call.
/// Overlayfs keeps using it after it is moved back.
pub struct OverlayDirs {
    task_dir: PathBuf,
    upper: PathBuf,
    /// Where `upper` is while the overlay is being mounted.
    staging: PathBuf,
}

impl OverlayDirs {
    pub fn new(task_dir: &Path) -> Self {
        let mut staging = task_dir.as_os_str().to_owned();
        staging.push(STAGING_SUFFIX);
        Self {
            task_dir: task_dir.to_owned(),
            upper: task_dir.join(UPPER),
            staging: staging.into(),
        }
    }

    /// Moves the upper directory out of the task directory, or creates it outside.
    fn stage_upper(&self) -> Result<()> {
        self.restore_upper()?;
        std::fs::create_dir_all(&self.task_dir)?;
        match std::fs::rename(&self.upper, &self.staging) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                std::fs::create_dir(&self.staging)
            }
            moved => moved,
        }
    }

    /// Moves the upper directory back. Also recovers from a crash during mounting.
    pub fn restore_upper(&self) -> Result<()> {
        match std::fs::rename(&self.staging, &self.upper) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        }
    }
}

/// Opens `path` as if `root` were the root directory (`RESOLVE_IN_ROOT`).
pub fn open_in_root(
    root: impl AsFd,
    path: &Path,
    flags: OFlags,
    mode: Mode,
) -> rustix::io::Result<OwnedFd> {
    loop {
        match rustix::fs::openat2(&root, path, flags, mode, ResolveFlags::IN_ROOT) {
            // Retry: a mount or rename anywhere on the host raced with resolving `..`. This is
            // common while containers start.
            Err(rustix::io::Errno::AGAIN) => {}
            opened => return opened,
        }
    }
}

/// Returns the mtime of the overlay's work directory, or `None` if the root was never mounted. This
/// needs no container record.
pub fn last_mounted(task_dir: &Path) -> Option<std::time::SystemTime> {
    let meta = std::fs::metadata(task_dir.join(WORK)).ok()?;
    meta.modified().ok()
}

/// Creates the overlay as a detached mount, which lasts until its descriptor is closed. It is
/// read-only if `dirs` is `None`.
///
/// # Errors
/// `ENOSYS` or `EINVAL` on kernels without `lowerdir+`.
pub(crate) fn create_detached(
    layers: &[PathBuf],
    dirs: Option<&OverlayDirs>,
) -> rustix::io::Result<OwnedFd> {
    use rustix::mount::{fsconfig_create, fsconfig_set_string, fsmount, fsopen};
    // An older kernel would log the attempt as an error.
    if !skep_base::kernel::is_at_least(6, 8) {
        return Err(rustix::io::Errno::NOSYS);
    }
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", "overlay")?;
    // Overlayfs expects the topmost layer first.
    for layer in layers.iter().rev() {
        fsconfig_set_string(&context, "lowerdir+", layer)?;
    }
    if let Some(dirs) = dirs {
        fsconfig_set_string(&context, "upperdir", &dirs.staging)?;
        fsconfig_set_string(&context, "workdir", &dirs.task_dir)?;
    }
    fsconfig_create(&context)?;
    fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )
}

/// Mounts the overlay at `target`. `links` is a directory for the short symlinks.
pub(super) fn mount(
    layers: &[PathBuf],
    dirs: &OverlayDirs,
    target: &Path,
    links: &Path,
) -> Result<()> {
    if layers.is_empty() {
        return Err(Error::other("the image has no layers"));
    }
    std::fs::create_dir_all(target)?;
    dirs.stage_upper()?;
    let mounted = match create_detached(layers, Some(dirs)) {
        Ok(overlay) => rustix::mount::move_mount(
            &overlay,
            "",
            rustix::fs::CWD,
            target,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        )
        .map_err(Error::from),
        Err(_) => mount_by_links(layers, dirs, target, links),
    };
    dirs.restore_upper().and(mounted)
}

fn mount_by_links(
    layers: &[PathBuf],
    dirs: &OverlayDirs,
    target: &Path,
    links: &Path,
) -> Result<()> {
    std::fs::create_dir_all(links)?;
    let link = |name: &str, to: &Path| {
        let at = links.join(name);
        let _ = std::fs::remove_file(&at);
        std::os::unix::fs::symlink(to, at)
    };
    let mut names = Vec::new();
    for (at, layer) in layers.iter().enumerate().rev() {
        let name = format!("{at:x}");
        link(&name, layer)?;
        names.push(name);
    }
    link("u", &dirs.staging)?;
    link("w", &dirs.task_dir)?;
    let options = format!("lowerdir={},upperdir=u,workdir=w", names.join(":"));
    let options = std::ffi::CString::new(options)?;
    // The kernel resolves the relative names from the working directory.
    std::env::set_current_dir(links)?;
    let mounted = rustix::mount::mount(
        "overlay",
        target,
        "overlay",
        MountFlags::empty(),
        Some(options.as_c_str()),
    );
    std::env::set_current_dir("/")?;
    Ok(mounted?)
}

/// Unmounts `target`, so that the next run can mount the same directories.
pub(crate) fn unmount(target: &Path) {
    let _ = rustix::mount::unmount(target, UnmountFlags::DETACH);
}

/// Unmounts the namespace files that this mount namespace inherited. On a host with private mounts
/// they would keep other containers' network namespaces alive until this shim exits.
pub(crate) fn unmount_namespace_files() {
    // Read line by line: a large mount table would otherwise stay in the shim's heap for its whole
    // lifetime.
    let Ok(table) = std::fs::File::open("/proc/self/mountinfo") else {
        return;
    };
    let lines = std::io::BufReader::with_capacity(4096, table).lines();
    let namespace = |line: String| {
        let (mount, kind) = line.split_once(" - ")?;
        let path = mount.split(' ').nth(4)?;
        kind.starts_with("nsfs ").then(|| PathBuf::from(path))
    };
    let found: Vec<PathBuf> = lines.map_while(Result::ok).filter_map(namespace).collect();
    for path in found {
        unmount(&path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_filesystem_that_cannot_be_an_upper_layer_gets_a_remedy() {
        for (magic, expected) in [
            (libc::EXT4_SUPER_MAGIC, None),
            (libc::BTRFS_SUPER_MAGIC, None),
            (libc::F2FS_SUPER_MAGIC, None),
            (libc::TMPFS_MAGIC, None),
            (libc::OVERLAYFS_SUPER_MAGIC, Some(DATA_ON_OVERLAY)),
            (libc::NFS_SUPER_MAGIC, Some(DATA_ON_FOREIGN)),
            (libc::FUSE_SUPER_MAGIC, Some(DATA_ON_FOREIGN)),
            (libc::MSDOS_SUPER_MAGIC, Some(DATA_ON_FOREIGN)),
        ] {
            assert_eq!(remedy_for(i128::from(magic)), expected, "{magic:#x}");
        }
    }

    /// Needs root; mounts only in a namespace of the test's own thread.
    #[test]
    #[ignore = "needs root"]
    fn many_layers_mount_by_the_mount_api_and_by_symlinks() {
        skep_compat::require_root();
        let base = std::env::temp_dir().join(format!("skep-rootfs-{}", std::process::id()));
        let done = std::thread::spawn({
            let base = base.clone();
            move || {
                crate::sys::unshare_mounts().unwrap();
                let flags = rustix::mount::MountPropagationFlags::PRIVATE
                    | rustix::mount::MountPropagationFlags::REC;
                rustix::mount::mount_change("/", flags).unwrap();
                let layers: Vec<PathBuf> = (0..130)
                    .map(|n| base.join(format!("layers/sha256-{n:064}")))
                    .collect();
                for (n, layer) in layers.iter().enumerate() {
                    std::fs::create_dir_all(layer).unwrap();
                    std::fs::write(layer.join("top"), n.to_string()).unwrap();
                    std::fs::write(layer.join(format!("f{n}")), "").unwrap();
                }
                let target = base.join("root");
                for method in ["one", "two"] {
                    let dirs = OverlayDirs::new(&base.join(method));
                    if method == "one" {
                        mount(&layers, &dirs, &target, &base.join("links")).unwrap();
                    } else {
                        dirs.stage_upper().unwrap();
                        mount_by_links(&layers, &dirs, &target, &base.join("links")).unwrap();
                        dirs.restore_upper().unwrap();
                    }
                    assert_eq!(std::fs::read_to_string(target.join("top")).unwrap(), "129");
                    assert!(target.join("f0").exists());
                    std::fs::write(target.join("mine"), "x").unwrap();
                    assert!(dirs.upper.join("mine").exists());
                    // Exercise the operations that need the overlay's work directory.
                    assert!(dirs.task_dir.join(WORK).exists() && !dirs.staging.exists());
                    assert_eq!(std::fs::read_dir(&dirs.task_dir).unwrap().count(), 2);
                    std::fs::write(target.join("f1"), "copied up").unwrap();
                    std::fs::remove_file(target.join("f2")).unwrap();
                    std::fs::create_dir(target.join("f2")).unwrap();
                    std::fs::rename(target.join("f3"), target.join("f2/f3")).unwrap();
                    assert!(!target.join("f3").exists() && target.join("f2/f3").exists());
                    unmount(&target);
                }
            }
        })
        .join();
        std::fs::remove_dir_all(&base).unwrap();
        done.unwrap();
    }
}
