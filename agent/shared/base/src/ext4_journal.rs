//! Notices that ext4 has aborted its journal, after which it takes no write.
//!
//! Later releases of Linux 6.1 then leave the mount writable, and still open files for writing.
//! Only the start of a transaction fails.
//!
//! Invariant: a file system without a new error is not written to.

use crate::mutex::lock;
use rustix::fs::{Dev, fremovexattr, fstat, major, minor};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// Each device's error count when it last started a transaction. Only fsck resets the count.
static SURVIVED_ERRORS: Mutex<BTreeMap<Dev, u32>> = Mutex::new(BTreeMap::new());

/// Returns false for a file on any other file system. Blocks.
pub(crate) fn is_aborted(file: &OwnedFd) -> bool {
    let Ok(device) = fstat(file).map(|stat| stat.st_dev) else {
        return false;
    };
    let survived = || lock(&SURVIVED_ERRORS);
    let errors = error_count(device).unwrap_or(0);
    if errors == 0 || survived().get(&device) == Some(&errors) {
        return false;
    }
    // ext4 starts a transaction before it finds that there is no such attribute.
    let is_aborted = fremovexattr(file, "user.skep.probe") == Err(Errno::ROFS);
    if !is_aborted {
        survived().insert(device, errors);
    }
    is_aborted
}

fn error_count(device: Dev) -> Option<u32> {
    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let target = std::fs::read_link(link).ok()?;
    let name = target.file_name()?.to_str()?;
    let count = std::fs::read_to_string(format!("/sys/fs/ext4/{name}/errors_count")).ok()?;
    count.trim().parse().ok()
}
