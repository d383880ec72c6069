//! Linux and macOS: files, the process and the time zone.

pub mod signals;
mod socket;
mod terminal;

pub use socket::*;
pub use std::os::unix::fs::FileExt;
pub use terminal::*;

use jiff::tz::Offset;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

pub fn hostname() -> String {
    let system = rustix::system::uname();
    let name = system.nodename().to_string_lossy();
    name.trim_end_matches(".local").to_owned()
}

/// Returns standard input or output without its buffer.
pub fn unbuffered(stream: impl AsFd) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns what follows `file://` in the URL of an absolute path, not yet escaped.
pub fn url_path(path: &Path) -> Vec<u8> {
    path.as_os_str().as_encoded_bytes().to_vec()
}

/// Returns the local zone's UTC offset and name at a time in seconds since 1970. It uses the C
/// library, because jiff would list the whole time zone database first.
pub fn local_zone(seconds: i64) -> Option<(Offset, String)> {
    // The type is inferred because `time_t` is about to change for musl.
    let seconds = seconds as _;
    // SAFETY: all-zero is a valid `tm`: integers and a null name.
    let mut tm: libc::tm = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are to live values of the right type.
    let result = unsafe { libc::localtime_r(&seconds, &mut tm) };
    if result.is_null() {
        return None;
    }
    let name = if tm.tm_zone.is_null() {
        "UTC".to_owned()
    } else {
        // SAFETY: the pointer is not null, so it points to a zone name that the C library keeps for
        // the lifetime of the process.
        unsafe { std::ffi::CStr::from_ptr(tm.tm_zone) }
            .to_string_lossy()
            .into_owned()
    };
    Some((Offset::from_seconds(tm.tm_gmtoff as i32).ok()?, name))
}
