//! Shares the /dev/shm of the container whose IPC namespace is joined, by cloning its mount.
//!
//! A mount in another mount namespace cannot be bind-mounted directly. So the caller enters that
//! namespace, clones the mount, returns and attaches the clone.
//!
//! Invariant: the mount never appears in the shim's own mount namespace, where the bundle directory
//! is removed recursively.

use super::bind_mounts::with_mount_namespace;
use crate::sys;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::io::Result;
use std::os::fd::AsFd;
use std::path::Path;

/// Creates the directory `target`, moves the caller into a new mount namespace and mounts the other
/// container's /dev/shm there. `ipc` is that container's `/proc/PID/ns/ipc`. The caller must be
/// single-threaded and must not use relative paths.
///
/// # Errors
/// The other container has exited, or the kernel is older than 5.2.
pub(super) fn share(ipc: &Path, target: &Path) -> Result<()> {
    std::fs::create_dir_all(target)?;
    sys::unshare_mounts()?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = || {
        Ok(open_tree(
            CWD,
            "/dev/shm",
            flags | OpenTreeFlags::AT_SYMLINK_NOFOLLOW,
        )?)
    };
    let from = with_mount_namespace(&ipc.with_file_name("mnt"), copy)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(move_mount(from.as_fd(), "", CWD, target, flags)?)
}
