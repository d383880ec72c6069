//! Bind mounts that libcontainer cannot create as requested.
//!
//! | bind | problem | solution |
//! |---|---|---|
//! | volume subpath | a user of the volume could swap in a symlink | pin it first |
//! | `/dev`, a default device | libcontainer creates its own | mount over those |
//! | `shared` | the shim's mounts are slaves | mount a clone of the host's on top |
//! | dangling symlink in `/etc` | there is no mount point | remove the symlink |
//!
//! Invariant: these mounts never appear in the shim's own mount namespace, where the
//! bundle directory is removed recursively.

use super::kernel;
use super::rootfs::open_below;
use crate::oci::{BindMount, Inputs};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree,
};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::Result;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

const PLACE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const COPY: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);
/// Files in `/etc` that the agent generates for each container.
const GENERATED: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// A detached mount that is attached after the container has been created.
pub(super) struct Late {
    tree: OwnedFd,
    target: PathBuf,
    read_only: bool,
    is_shared: bool,
    /// Mount points below `target`. They are mounted on top again if the path exists in the host's
    /// tree.
    inner: Vec<PathBuf>,
}

/// Clones the mounts that are attached after creation, outermost first. The caller must still be in
/// the host's mount namespace.
pub(super) fn take_late(inputs: &Inputs) -> Result<Vec<Late>> {
    // Mounts below a shared bind would be hidden, or would stay on the host permanently.
    let can_share = |bind: &BindMount| bind.is_shared() && inputs.below(bind).next().is_none();
    let mut all = Vec::new();
    for bind in inputs
        .mounts
        .iter()
        .filter(|it| it.covers_runtime() || can_share(it))
    {
        let tree = copy_of(bind)?;
        if inputs.is_read_only_below(bind) {
            kernel::make_read_only(&tree)?;
        }
        all.push(Late {
            tree,
            target: bind.target.clone(),
            read_only: bind.read_only,
            is_shared: !bind.covers_runtime(),
            inner: inputs.below(bind).map(Path::to_owned).collect(),
        });
    }
    all.sort_by(|one, other| one.target.cmp(&other.target));
    Ok(all)
}

/// Attaches `late` in the mount namespace of the created, not yet started process `pid`. The caller
/// must be single-threaded and must not use relative paths.
pub(super) fn mount_late(late: &[Late], pid: i32) -> Result<()> {
    if late.is_empty() {
        return Ok(());
    }
    let namespace = PathBuf::from(format!("/proc/{pid}/ns/mnt"));
    among_mounts(&namespace, || late.iter().try_for_each(Late::mount))
}

impl Late {
    fn mount(&self) -> Result<()> {
        // Keep the container's own devpts: libcontainer does not allocate from the host's.
        let own = [("/dev/pts", "/dev/pts"), ("/dev/pts/ptmx", "/dev/ptmx")];
        let own = own.iter().filter(|_| self.target == Path::new("/dev"));
        let own = own.map(|(from, to)| (Path::new(from), Path::new(to)));
        let own = own.chain(self.inner.iter().map(|it| (it.as_path(), it.as_path())));
        let whole = COPY | OpenTreeFlags::AT_RECURSIVE;
        let own = own.map(|(from, to)| Ok((open_tree(CWD, from, whole)?, to)));
        let own: Vec<(OwnedFd, &Path)> = own.collect::<Result<_>>()?;
        attach(&self.tree, &self.target)?;
        if !self.is_shared {
            // A clone is a peer of the host's mount, so submounts would propagate to the host.
            let follows = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
            rustix::mount::mount_change(&self.target, follows)?;
        }
        if self.read_only {
            rustix::mount::mount_remount(&self.target, MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        let mut own = own.iter().filter(|(_, to)| to.exists());
        own.try_for_each(|(tree, to)| attach(tree, to))
    }
}

fn attach(tree: &OwnedFd, at: &Path) -> Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(move_mount(tree, "", CWD, at, flags)?)
}

/// Runs `act` in the mount namespace given by the file `namespace`, then switches back.
pub(super) fn among_mounts<T>(namespace: &Path, act: impl FnOnce() -> Result<T>) -> Result<T> {
    let (own, other) = (File::open("/proc/self/ns/mnt")?, File::open(namespace)?);
    let into = |namespace: &File| {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
    };
    into(&other)?;
    let done = act();
    into(&own)?;
    done
}

/// Mounts each volume subpath in `folder` and points its bind at that mount. If there are any,
/// first moves the caller into a new mount namespace.
pub(super) fn pin_parts(binds: &mut [BindMount], folder: &Path) -> Result<()> {
    let parts = binds
        .iter_mut()
        .filter(|bind| !bind.subpath.as_os_str().is_empty());
    for (number, bind) in parts.enumerate() {
        if number == 0 {
            kernel::own_mounts()?;
        }
        let (tree, at) = (copy_of(bind)?, folder.join(format!("part-{number}")));
        match FileType::from_raw_mode(rustix::fs::fstat(&tree)?.st_mode).is_dir() {
            true => std::fs::create_dir_all(&at)?,
            false => drop(File::create(&at)?),
        }
        attach(&tree, &at)?;
        (bind.source, bind.subpath) = (at, PathBuf::new());
    }
    Ok(())
}

/// Removes dangling symlinks at the paths of the generated files. Full OS images have such a link
/// to systemd-resolved's file.
pub(super) fn make_way(root: &Path) -> Result<()> {
    let root = rustix::fs::open(root, PLACE, Mode::empty())?;
    let open = |path: &Path| open_below(&root, path, PLACE, Mode::empty());
    let etc = Path::new("etc");
    for name in GENERATED {
        if matches!(open(&etc.join(name)), Err(Errno::NOENT)) {
            // If this fails, there was no symlink to remove.
            let _ = open(etc).and_then(|etc| rustix::fs::unlinkat(etc, name, AtFlags::empty()));
        }
    }
    Ok(())
}

/// Clones the source of a bind as a detached mount.
fn copy_of(bind: &BindMount) -> Result<OwnedFd> {
    let mut source = rustix::fs::open(&bind.source, PLACE, Mode::empty())?;
    if !bind.subpath.as_os_str().is_empty() {
        source = open_below(&source, &bind.subpath, PLACE, Mode::empty())?;
    }
    let mut flags = COPY;
    flags.set(OpenTreeFlags::AT_RECURSIVE, !bind.non_recursive);
    Ok(open_tree(
        &source,
        "",
        flags | OpenTreeFlags::AT_EMPTY_PATH,
    )?)
}
