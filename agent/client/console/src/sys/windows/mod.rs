//! Windows: files, the process and the time zone.

mod pipe;
pub mod signals;
mod socket;
mod terminal;

pub use pipe::*;
pub use socket::*;
pub use terminal::*;

use jiff::tz::Offset;
use skep_base::files::{check, wide};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::windows::io::AsHandle;
use std::path::Path;
use std::ptr::{null, null_mut};
use windows_sys::Win32::Storage::FileSystem::GetDiskFreeSpaceExW;
use windows_sys::Win32::System::Time::{
    FileTimeToSystemTime, SystemTimeToFileTime, SystemTimeToTzSpecificLocalTime,
};

/// A `FILETIME` counts these from 1601.
const TICKS_PER_SECOND: i64 = 10_000_000;
const SECONDS_BEFORE_1970: i64 = 11_644_473_600;

/// Unlike on Unix, these move the file's position.
pub trait FileExt {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(mut self: &Self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset))?;
        self.read_exact(bytes)
    }

    fn write_all_at(mut self: &Self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset))?;
        self.write_all(bytes)
    }
}

pub fn hostname() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

pub fn unbuffered(stream: impl AsHandle) -> io::Result<File> {
    Ok(stream.as_handle().try_clone_to_owned()?.into())
}

pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let name = wide(&dir.join(""));
    let mut free = 0;
    // SAFETY: the name is terminated, and the other results are optional.
    check(unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &mut free, null_mut(), null_mut()) })?;
    Ok(free)
}

pub fn url_path(path: &Path) -> Vec<u8> {
    let path = super::with_slashes(path);
    match path.strip_prefix("//") {
        Some(on_server) => on_server.into(),
        None => format!("/{path}").into(),
    }
}

/// Windows has no abbreviations for its zones, so the name is the offset.
pub fn local_zone(seconds: i64) -> Option<(Offset, String)> {
    let ticks = seconds
        .checked_add(SECONDS_BEFORE_1970)?
        .checked_mul(TICKS_PER_SECOND)?;
    let mut utc = Default::default();
    let mut local = Default::default();
    let mut local_ticks = 0_i64;
    // SAFETY: a `FILETIME` is a little-endian 64-bit integer, and a null zone is the current one.
    let is_converted = unsafe {
        FileTimeToSystemTime((&raw const ticks).cast(), &mut utc) != 0
            && SystemTimeToTzSpecificLocalTime(null(), &utc, &mut local) != 0
            && SystemTimeToFileTime(&local, (&raw mut local_ticks).cast()) != 0
    };
    let east = is_converted.then(|| (local_ticks - ticks) / TICKS_PER_SECOND)?;
    let offset = Offset::from_seconds(east as i32).ok()?;
    let any_time = jiff::Timestamp::UNIX_EPOCH.to_zoned_datetime(offset.to_time_zone());
    Some((offset, any_time.strftime("%z").to_string()))
}
