//! Gives the agent access to a container's or an image's file system.
//!
//! A `Root` is an open directory in which paths resolve as they would in the container (`openat2`
//! with `RESOLVE_IN_ROOT`), so symlinks cannot escape it. A stopped container's overlay is mounted
//! in the private mount namespace of a short-lived thread. The open directory keeps the mount
//! alive, no other process sees it, and a crash leaves nothing to clean up.

use super::ContainerFs;
use crate::container::Container;
use crate::shim_processes::is_shim;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::UnshareFlags;
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_model::ContainerCreate;
use skep_shim::create::host_info::read_in_root;
use skep_shim::create::rootfs::{UPPER, open_in_root};
use smol::lock::MutexGuardArc;
use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The kernel accepts at most one page of mount options.
const OPTIONS_BYTES_MAX: usize = 4095;

/// The overlay work directory used when the agent mounts a stopped container.
const VIEW_WORK: &str = "view";

/// An open root directory.
pub(crate) struct Root {
    fd: OwnedFd,
    /// For a stopped container, a lock that prevents it from starting while the root is open.
    _start_guard: Option<MutexGuardArc<()>>,
}

/// An open entry below a root.
pub(crate) struct Entry {
    fd: OwnedFd,
}

impl Root {
    fn new(fd: OwnedFd) -> Self {
        Self {
            fd,
            _start_guard: None,
        }
    }

    /// Opens a path as the container would see it.
    pub(crate) fn open(&self, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        self.open_with(path, flags, Mode::empty())
    }

    pub(super) fn open_with(
        &self,
        path: &Path,
        flags: OFlags,
        mode: Mode,
    ) -> rustix::io::Result<OwnedFd> {
        open_in_root(&self.fd, path, flags | OFlags::CLOEXEC, mode)
    }

    /// Opens the directory at `path`, or returns `None` if there is none.
    pub(crate) fn open_dir(&self, path: &Path) -> Option<Entry> {
        let fd = self.open(path, OFlags::PATH | OFlags::DIRECTORY).ok()?;
        Some(Entry { fd })
    }

    /// Resolves the symlinks in as much of an absolute path as exists, as the container would.
    pub(super) fn canonicalize(&self, path: &Path) -> PathBuf {
        let kernel_path = |path: &Path| {
            let file = self.open(path, OFlags::PATH).ok()?;
            std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
        };
        let top = Path::new("/");
        let resolved = path.ancestors().find_map(|ancestor| {
            let found = kernel_path(ancestor)?;
            let inside = found.strip_prefix(kernel_path(top)?).ok()?;
            let mut resolved = top.join(inside);
            resolved.extend(path.strip_prefix(ancestor).ok()?);
            Some(resolved)
        });
        resolved.unwrap_or_else(|| path.to_owned())
    }

    /// Returns the IDs that a container's user and group have in this root file system.
    pub(crate) fn user_of(&self, create: &ContainerCreate) -> Result<(u32, u32)> {
        let root = PathBuf::from(format!("/proc/self/fd/{}", self.fd.as_raw_fd()));
        let user = skep_oci::resolve_user(
            &create.config.user,
            &create.host.group_add,
            &read_in_root(&root, "etc/passwd"),
            &read_in_root(&root, "etc/group"),
        )?;
        Ok((user.uid, user.gid))
    }
}

impl AsFd for Root {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Entry {
    /// Returns a `/proc/self/fd` path to the entry, for calls that take a path.
    pub(crate) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}/", self.fd.as_raw_fd()))
    }
}

impl ContainerFs {
    /// Opens the container's root: its init process's root if it is running, or else a private
    /// mount of its overlay. Blocks.
    pub(super) fn open_rootfs(&self, container: &Container) -> Result<Root> {
        let guard = container.release_lock.lock_arc_blocking();
        let (pid, layers) = {
            let inner = container.lock();
            (
                inner.state.is_running().then_some(inner.state.pid),
                inner.layers.clone(),
            )
        };
        match pid {
            Some(pid) if pid > 0 => open_process_root(pid, container.id.as_str()),
            _ => Ok(Root {
                _start_guard: Some(guard),
                ..open_stopped(
                    &with_mount_points(self.paths.mount_points_dir(), &layers),
                    &container.dir,
                )?
            }),
        }
    }

    /// Opens the container's overlay upper directory. A running container may exit and be removed
    /// while this is open, so that its replacement does not have to wait. Blocks.
    pub(crate) fn open_upper(&self, container: &Container) -> Result<Root> {
        let guard = container.release_lock.lock_arc_blocking();
        let (is_running, layers) = {
            let inner = container.lock();
            (inner.state.is_running(), inner.layers.clone())
        };
        create_upper(&container.dir, &layers)?;
        Ok(Root {
            _start_guard: (!is_running).then_some(guard),
            ..open_root(&container.upper_dir())?
        })
    }
}

/// Opens `subpath` inside the host directory `dir`, without letting symlinks escape it. An empty
/// path opens `dir` itself. Use the descriptor and not the path, whose target may change at any
/// time.
pub(crate) fn open_subpath(dir: &Path, subpath: &Path) -> Result<Root> {
    let failed = |e: rustix::io::Errno| {
        skep_base::disk::io_error("cannot access subpath", &dir.join(subpath), &e.into())
    };
    let found = open_root(dir)?.open(&Path::new(".").join(subpath), OFlags::PATH);
    Ok(Root::new(found.map_err(failed)?))
}

fn open_root(path: &Path) -> Result<Root> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let fd = rustix::fs::openat(CWD, path, flags, Mode::empty())
        .map_err(|e| skep_base::disk::io_error("open", path, &e.into()))?;
    Ok(Root::new(fd))
}

/// Opens the root of a container's init process. The PID may have been reused by a host process, so
/// this checks that its parent is the container's shim.
pub(crate) fn open_process_root(pid: u32, id: &str) -> Result<Root> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let find = || -> std::io::Result<Option<OwnedFd>> {
        // This descriptor stays bound to the process even if the PID is reused, and is empty after
        // its exit.
        let process = rustix::fs::open(format!("/proc/{pid}"), flags, Mode::empty())?;
        let read = OFlags::RDONLY | OFlags::CLOEXEC;
        let status = rustix::fs::openat(&process, "status", read, Mode::empty())?;
        let status = std::io::read_to_string(std::fs::File::from(status))?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        if !parent.is_some_and(|parent| is_shim(parent.trim(), id)) {
            return Ok(None);
        }
        let root = rustix::fs::openat(&process, "root", flags, Mode::empty())?;
        Ok(Some(root))
    };
    match find() {
        Ok(Some(fd)) => Ok(Root::new(fd)),
        _ => Err(Error::conflict(format!(
            "container {id} is exiting: try again"
        ))),
    }
}

/// Opens an image's file system for reading. Blocks.
pub(crate) fn open_image(layers: &[PathBuf]) -> Result<Root> {
    match layers {
        [] => Err(Error::internal("the image has no layers")),
        [only] => open_root(only),
        _ => mount_private(overlay_options(layers, None)?, layers),
    }
}

/// Mounts and opens a stopped container's file system. Blocks.
fn open_stopped(layers: &[PathBuf], dir: &Path) -> Result<Root> {
    create_upper(dir, layers)?;
    // Use a separate work directory: the normal one is evidence that the container has run.
    let work = dir.join(VIEW_WORK);
    std::fs::create_dir_all(&work).map_err(|e| skep_base::disk::io_error("mkdir", &work, &e))?;
    let upper = dir.join(UPPER);
    mount_private(overlay_options(layers, Some((&upper, &work)))?, layers)
}

/// Creates a layer that holds the runtime's mount points and goes below all image layers. The
/// image's own entries take precedence. Missing ones then need not be created in each container's
/// upper directory, at four disk blocks each.
pub(crate) fn create_mount_points(layer: &Path) -> Result<()> {
    let failed = |path: &Path, e: &std::io::Error| skep_base::disk::io_error("mkdir", path, e);
    for dir in ["dev", "proc", "sys", "etc"] {
        let path = layer.join(dir);
        std::fs::create_dir_all(&path).map_err(|e| failed(&path, &e))?;
    }
    for file in ["etc/hosts", "etc/hostname", "etc/resolv.conf"] {
        let path = layer.join(file);
        if !path.exists() {
            std::fs::File::create(&path).map_err(|e| failed(&path, &e))?;
        }
    }
    // Docker's init layer has these too. Only log errors: on a full disk, they must not prevent an
    // upgraded agent from starting.
    let mut marker = std::fs::File::options();
    std::os::unix::fs::OpenOptionsExt::mode(marker.write(true).create_new(true), 0o755);
    let made = [
        marker.open(layer.join(".dockerenv")).map(drop),
        std::os::unix::fs::symlink("/proc/mounts", layer.join("etc/mtab")),
    ];
    for error in made.into_iter().filter_map(std::io::Result::err) {
        if error.kind() != std::io::ErrorKind::AlreadyExists {
            log::warn!("failed to create /.dockerenv or /etc/mtab for containers: {error}");
        }
    }
    Ok(())
}

/// Returns an image's layers on top of `mount_points`, an extra layer that holds only mount points.
pub(crate) fn with_mount_points(mount_points: PathBuf, layers: &[PathBuf]) -> Vec<PathBuf> {
    std::iter::once(mount_points)
        .chain(layers.iter().cloned())
        .collect()
}

/// Builds the overlay mount options. Layer paths are relative to [`common_parent`], so that more
/// fit into one page.
fn overlay_options(layers: &[PathBuf], upper: Option<(&Path, &Path)>) -> Result<CString> {
    let base = common_parent(layers);
    let escaped = |path: &Path| -> Vec<u8> {
        let bytes = path.as_os_str().as_bytes();
        bytes
            .iter()
            .flat_map(|b| match b {
                b':' | b',' | b'\\' => vec![b'\\', *b],
                _ => vec![*b],
            })
            .collect()
    };
    let mut text = b"lowerdir=".to_vec();
    for (count, layer) in layers.iter().rev().enumerate() {
        if count > 0 {
            text.push(b':');
        }
        text.extend(escaped(layer.trim_prefix(&base)));
    }
    if let Some((upper, work)) = upper {
        text.extend(b",upperdir=");
        text.extend(escaped(upper));
        text.extend(b",workdir=");
        text.extend(escaped(work));
    }
    if text.len() > OPTIONS_BYTES_MAX {
        return Err(Error::internal(format!(
            "{} layers are more than the overlayfs mount options can hold",
            layers.len()
        )));
    }
    CString::new(text).map_err(|_| Error::internal("a layer's path holds a zero byte"))
}

/// Returns the deepest directory that contains all layers.
fn common_parent(layers: &[PathBuf]) -> PathBuf {
    let mut base = layers
        .first()
        .and_then(|first| first.parent())
        .map(Path::to_owned)
        .unwrap_or_default();
    while !layers.iter().all(|layer| layer.starts_with(&base)) && base.pop() {}
    base
}

/// Mounts an overlay in a private mount namespace and opens its root.
fn mount_private(options: CString, layers: &[PathBuf]) -> Result<Root> {
    let base = common_parent(layers);
    // Mount over the layers' parent directory. Only the new thread's namespace sees that.
    let target = base.clone();
    let thread = std::thread::Builder::new()
        .name("view".into())
        .spawn(move || {
            // SAFETY: this unshares only this thread's root, working directory and mounts, and the
            // thread exits right afterwards.
            unsafe {
                rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS)?;
            }
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            rustix::mount::mount_change("/", private)?;
            rustix::process::chdir(&base)?;
            rustix::mount::mount(
                "overlay",
                &target,
                "overlay",
                MountFlags::empty(),
                &*options,
            )?;
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            rustix::fs::openat(CWD, &target, flags, Mode::empty())
        });
    let opened = thread
        .map_err(|e| Error::internal(format!("cannot start a thread: {e}")))?
        .join()
        .map_err(|_| Error::internal("the overlay mount thread panicked"))?;
    let fd = opened.map_err(|e| Error::internal(format!("cannot mount the file system: {e}")))?;
    Ok(Root::new(fd))
}

/// Creates the container's overlay upper directory, unless it exists.
pub(crate) fn create_upper(dir: &Path, layers: &[PathBuf]) -> Result<()> {
    let upper = dir.join(UPPER);
    match std::fs::create_dir(&upper) {
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => return Ok(()),
        made => made.map_err(|e| disk::io_error("mkdir", &upper, &e))?,
    }
    // The overlay's root takes its owner and mode from the upper directory, so copy the image's.
    let Some(top) = layers.last() else {
        return Ok(());
    };
    let meta = std::fs::metadata(top).map_err(|e| disk::io_error("read", top, &e))?;
    std::os::unix::fs::chown(&upper, Some(meta.uid()), Some(meta.gid()))
        .and_then(|()| {
            let mode = std::fs::Permissions::from_mode(meta.mode() & 0o7777);
            std::fs::set_permissions(&upper, mode)
        })
        .map_err(|e| disk::io_error("mkdir", &upper, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_name_the_top_layer_first_and_are_relative() {
        let layers = ["/d/layers/a/fs", "/d/layers/b:c/fs"].map(PathBuf::from);
        assert_eq!(common_parent(&layers), Path::new("/d/layers"));
        let text = overlay_options(&layers, Some((Path::new("/t/upper"), Path::new("/t/work"))));
        assert_eq!(
            text.expect("fits").to_str().expect("is text"),
            "lowerdir=b\\:c/fs:a/fs,upperdir=/t/upper,workdir=/t/work"
        );
        let many: Vec<PathBuf> = (0..100).map(|n| format!("/d/{n:064}").into()).collect();
        assert!(overlay_options(&many, None).is_err());
    }
}
