//! File systems for tests.
//!
//! Each test mounts in a namespace of its own. A killed run then leaves no mount, and no test sees
//! another's: `mkfs.btrfs` refuses a file whose relative path is the source of any visible mount.

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::{ffi::CString, fs, panic::resume_unwind, path::Path, process::Command};

/// Runs `work` on a thread with a private mount namespace, which ends with the thread.
pub(super) fn with_private_mounts<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let inside = || {
        // SAFETY: only the mount namespace is unshared. File descriptors stay shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("this test needs root");
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change("/", private).unwrap();
        work()
    };
    let result = std::thread::scope(|scope| scope.spawn(inside).join());
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Runs a test on a tmpfs with these mount options.
pub(super) fn on_tmpfs(options: &str, test: impl FnOnce(&Path) + Send) {
    let dir = tempfile::tempdir().unwrap();
    let options = CString::new(options).unwrap();
    with_private_mounts(|| {
        mount("none", dir.path(), "tmpfs", MountFlags::empty(), &*options).unwrap();
        test(dir.path());
    });
}

/// Runs a test on a new file system of type `kind`.
pub(super) fn on_file_system(kind: &str, test: impl FnOnce(&Path) + Send) {
    let dir = tempfile::tempdir().unwrap();
    let script =
        "truncate -s 400M card && mkfs.$0 -q card && mkdir root && mount -o loop card root";
    with_private_mounts(|| {
        let mut make = Command::new("sh");
        let output = make.args(["-c", script, kind]).current_dir(&dir).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        test(&dir.path().join("root"));
    });
}

#[test]
#[ignore = "needs root"]
fn other_tests_do_not_see_a_tests_mount() {
    let check = |root: &Path| {
        let lists_root = |table: &str| {
            let mounts = fs::read_to_string(table).unwrap();
            mounts.contains(root.to_str().unwrap())
        };
        assert!(lists_root("/proc/thread-self/mounts"));
        assert!(!lists_root("/proc/self/mounts"));
    };
    on_tmpfs("size=1m", check);
    on_file_system("ext4", check);
}
