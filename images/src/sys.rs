//! The calls that differ between systems, for the modules that are not only for Linux.

use std::{fs::File, io};

/// Reads at `offset`. On Windows this moves the file's position.
pub(crate) fn read_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    cfg_select! {
        unix => std::os::unix::fs::FileExt::read_at(file, buf, offset),
        windows => std::os::windows::fs::FileExt::seek_read(file, buf, offset),
    }
}

/// Returns the architecture as Linux's `uname -m` names it.
pub(crate) fn machine() -> String {
    cfg_select! {
        target_os = "linux" => rustix::system::uname().machine().to_string_lossy().into_owned(),
        _ => std::env::consts::ARCH.to_owned(),
    }
}
