//! Bind mounts that libcontainer cannot create as requested.
//!
//! | bind | problem | solution |
//! |---|---|---|
//! | volume subpath | a user of the volume could swap in a symlink | pin it first |
//! | `/dev`, a default device | libcontainer creates its own | mount over those |
//! | `shared` | the shim's mounts are slaves | mount a clone of the host's on top |
//! | symlink to a catalogue config | libcontainer follows it | mount it on top |
//! | dangling symlink in `/etc` | there is no mount point | remove the symlink |
//!
//! Invariant: these mounts never appear in the shim's own mount namespace, where the
//! bundle directory is removed recursively.

use super::rootfs::open_in_root;
use crate::sys;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree,
};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skep_oci::{BindMount, SpecInputs};
use std::fs::File;
use std::io::Result;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const CLONE_TREE: OpenTreeFlags =
    OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);
/// Files in `/etc` that the agent generates for each container.
const GENERATED_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// A detached mount that is attached after the container has been created.
pub(crate) struct DeferredMount {
    tree: OwnedFd,
    target: PathBuf,
    read_only: bool,
    /// Whether mounts below it must be kept from propagating to the host.
    is_slave: bool,
    /// Mount points below `target`. They are mounted on top again if the path exists in the host's
    /// tree.
    submounts: Vec<PathBuf>,
}

/// Clones the mounts that are attached after creation, outermost first. The caller must still be in
/// the host's mount namespace.
pub(crate) fn clone_deferred(inputs: &SpecInputs) -> Result<Vec<DeferredMount>> {
    // Mounts below a shared bind would be hidden, or would stay on the host permanently.
    let can_share =
        |bind: &BindMount| bind.is_shared() && inputs.nested_targets(bind).next().is_none();
    let mut all = Vec::new();
    for bind in inputs
        .mounts
        .iter()
        .filter(|it| it.shadows_default_device() || can_share(it) || it.is_symlink())
    {
        let tree = clone_source(bind)?;
        if inputs.is_recursive_read_only(bind) {
            sys::make_read_only(&tree)?;
        }
        all.push(DeferredMount {
            tree,
            target: bind.target.clone(),
            read_only: bind.read_only,
            is_slave: bind.shadows_default_device(),
            submounts: inputs.nested_targets(bind).map(Path::to_owned).collect(),
        });
    }
    all.sort_by(|one, other| one.target.cmp(&other.target));
    Ok(all)
}

/// Returns the inputs without the symlinks, which only [`attach_deferred`] mounts.
pub(super) fn without_symlinks(inputs: &SpecInputs) -> SpecInputs {
    let mut inputs = inputs.clone();
    inputs.mounts.retain(|bind| !bind.is_symlink());
    inputs
}

/// Attaches the deferred mounts in the mount namespace of the created, not yet started process
/// `pid`. The caller must be single-threaded and must not use relative paths.
pub(super) fn attach_deferred(deferred: &[DeferredMount], pid: i32) -> Result<()> {
    if deferred.is_empty() {
        return Ok(());
    }
    let namespace = PathBuf::from(format!("/proc/{pid}/ns/mnt"));
    with_mount_namespace(&namespace, || {
        deferred.iter().try_for_each(DeferredMount::mount)
    })
}

impl DeferredMount {
    fn mount(&self) -> Result<()> {
        // Keep the container's own devpts: libcontainer does not allocate from the host's.
        let preserved = [("/dev/pts", "/dev/pts"), ("/dev/pts/ptmx", "/dev/ptmx")];
        let preserved = preserved
            .iter()
            .filter(|_| self.target == Path::new("/dev"));
        let preserved = preserved.map(|(from, to)| (Path::new(from), Path::new(to)));
        let preserved =
            preserved.chain(self.submounts.iter().map(|it| (it.as_path(), it.as_path())));
        let recursive = CLONE_TREE | OpenTreeFlags::AT_RECURSIVE;
        let preserved = preserved.map(|(from, to)| Ok((open_tree(CWD, from, recursive)?, to)));
        let preserved: Vec<(OwnedFd, &Path)> = preserved.collect::<Result<_>>()?;
        attach(&self.tree, &self.target)?;
        if self.is_slave {
            // A clone is a peer of the host's mount, so submounts would propagate to the host.
            let slave = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
            rustix::mount::mount_change(&self.target, slave)?;
        }
        if self.read_only {
            rustix::mount::mount_remount(&self.target, MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        let mut preserved = preserved.iter().filter(|(_, to)| to.exists());
        preserved.try_for_each(|(tree, to)| attach(tree, to))
    }
}

fn attach(tree: &OwnedFd, target: &Path) -> Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(move_mount(tree, "", CWD, target, flags)?)
}

/// Runs `action` in the mount namespace given by the file `namespace`, then switches back.
pub(super) fn with_mount_namespace<T>(
    namespace: &Path,
    action: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let own = File::open("/proc/self/ns/mnt")?;
    let other = File::open(namespace)?;
    let enter = |namespace: &File| {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
    };
    enter(&other)?;
    let result = action();
    enter(&own)?;
    result
}

/// Mounts each volume subpath in `dir` and points its bind at that mount. If there are any,
/// first moves the caller into a new mount namespace.
pub(super) fn pin_subpaths(binds: &mut [BindMount], dir: &Path) -> Result<()> {
    let subpaths = binds
        .iter_mut()
        .filter(|bind| !bind.subpath.as_os_str().is_empty());
    for (number, bind) in subpaths.enumerate() {
        if number == 0 {
            sys::unshare_mounts()?;
        }
        let tree = clone_source(bind)?;
        let target = dir.join(format!("part-{number}"));
        if FileType::from_raw_mode(rustix::fs::fstat(&tree)?.st_mode).is_dir() {
            std::fs::create_dir_all(&target)?
        } else {
            File::create(&target)?;
        }
        attach(&tree, &target)?;
        bind.source = target;
        bind.subpath = PathBuf::new();
    }
    Ok(())
}

/// Removes dangling symlinks at the paths of the generated files. Full OS images have such a link
/// to systemd-resolved's file.
pub(super) fn remove_dangling_symlinks(root: &Path) -> Result<()> {
    let root = rustix::fs::open(root, PATH_ONLY, Mode::empty())?;
    let open = |path: &Path| open_in_root(&root, path, PATH_ONLY, Mode::empty());
    let etc = Path::new("etc");
    for name in GENERATED_FILES {
        if matches!(open(&etc.join(name)), Err(Errno::NOENT)) {
            // If this fails, there was no symlink to remove.
            let _ = open(etc).and_then(|etc| rustix::fs::unlinkat(etc, name, AtFlags::empty()));
        }
    }
    Ok(())
}

/// Clones the source of a bind as a detached mount.
fn clone_source(bind: &BindMount) -> Result<OwnedFd> {
    let mut open_flags = PATH_ONLY;
    open_flags.set(OFlags::NOFOLLOW, bind.is_symlink());
    let mut source = rustix::fs::open(&bind.source, open_flags, Mode::empty())?;
    if !bind.subpath.as_os_str().is_empty() {
        source = open_in_root(&source, &bind.subpath, PATH_ONLY, Mode::empty())?;
    }
    let mut flags = CLONE_TREE;
    flags.set(OpenTreeFlags::AT_RECURSIVE, !bind.non_recursive);
    Ok(open_tree(
        &source,
        "",
        flags | OpenTreeFlags::AT_EMPTY_PATH,
    )?)
}
