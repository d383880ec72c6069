//! The /dev/shm of another container whose IPC namespace is shared: a copy of
//! the mount itself, so that both see the same files.
//!
//! A mount of another mount namespace cannot be bound here. It can be copied
//! there, by who has stepped into it, and be put here afterwards. Invariant:
//! it is never seen in the shim's own mount namespace, where the bundle is
//! removed with all that is in it.

use super::binds::among_mounts;
use super::kernel;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::io::Result;
use std::os::fd::AsFd;
use std::path::Path;

/// Mounts it on the folder `at`, which is made, in a mount namespace that is
/// the caller's alone from now on; `ipc` is the other's `/proc/PID/ns/ipc`.
/// The caller has one thread and names no relative path.
///
/// # Errors
/// The other has ended, or the kernel is older than 5.2.
pub(super) fn borrow(ipc: &Path, at: &Path) -> Result<()> {
    std::fs::create_dir_all(at)?;
    kernel::own_mounts()?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = || {
        Ok(open_tree(
            CWD,
            "/dev/shm",
            flags | OpenTreeFlags::AT_SYMLINK_NOFOLLOW,
        )?)
    };
    let from = among_mounts(&ipc.with_file_name("mnt"), copy)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(move_mount(from.as_fd(), "", CWD, at, flags)?)
}
