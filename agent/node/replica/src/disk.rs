//! File operations that both sides share. Reading through them changes no access time.

use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;
use serde::{Serialize, de::DeserializeOwned};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The version of everything on disk. Each file written by `save` starts with it.
const FORMAT: u8 = 1;
/// More than any file written by `save` holds.
const SAVED_BYTES_MAX: u64 = 4096;

/// What ext4 writes for one sync besides the data: a transaction of its journal, and later the
/// same blocks in place. `the_reported_writes_are_those_of_the_disk` holds it to the device's count.
pub(crate) const SYNC_BYTES: u64 = 28 << 10;

/// Adds the action and its object to an error.
pub(crate) trait Context<T> {
    fn on(self, action: &str, path: &Path) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn on(self, action: &str, path: &Path) -> io::Result<T> {
        self.map_err(|error| {
            let error = error.into();
            let remedy = match error.raw_os_error() {
                Some(libc::ENOSPC | libc::EDQUOT) => "; free space on that disk",
                Some(libc::EIO | libc::EROFS | libc::EUCLEAN) => "; check or replace that disk",
                _ => "",
            };
            io::Error::new(
                error.kind(),
                format!("cannot {action} {path:?}: {error}{remedy}"),
            )
        })
    }
}

/// Fails with `InvalidData` unless the condition holds.
pub(crate) fn ensure(condition: bool, problem: &str) -> io::Result<()> {
    condition.then_some(()).ok_or_else(|| invalid(problem))
}

pub(crate) fn invalid(problem: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem)
}

/// Turns `NotFound` into `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// To be called before each step of the replica that changes its disk. Tests cut the power here.
pub(crate) fn before_write(_path: &Path) {
    #[cfg(test)]
    crate::tests::before_write(_path);
}

pub(crate) fn open_at(dir: impl AsFd, path: &Path, flags: OFlags) -> Result<File, Errno> {
    let open =
        |flags| rustix::fs::openat(&dir, path, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    match open(flags | OFlags::NOATIME) {
        // Only root and the owner may keep the access time.
        Err(Errno::PERM) => open(flags),
        other => other,
    }
    .map(File::from)
}

pub(crate) fn open(path: &Path) -> io::Result<File> {
    open_at(CWD, path, OFlags::RDONLY).on("open", path)
}

/// Opens a file for reading and writing, and creates it if it is missing.
pub(crate) fn open_rw(path: &Path) -> io::Result<File> {
    before_write(path);
    open_at(CWD, path, OFlags::RDWR | OFlags::CREATE).on("open", path)
}

/// Creates a file that has no name.
pub(crate) fn temporary(dir: &Path) -> io::Result<File> {
    open_at(CWD, dir, OFlags::RDWR | OFlags::TMPFILE).on("create a file in", dir)
}

/// Returns a path that leads to the open inode, whatever has become of its name.
pub(crate) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns a file's size, or `None` if it is missing.
pub(crate) fn size_of(path: &Path) -> io::Result<Option<u64>> {
    Ok(if_found(fs::metadata(path).on("stat", path))?.map(|found| found.len()))
}

pub(crate) fn sync(path: &Path) -> io::Result<()> {
    before_write(path);
    open(path)?.sync_all().on("sync", path)
}

pub(crate) fn sync_file_system(path: &Path) -> io::Result<()> {
    before_write(path);
    rustix::fs::syncfs(open(path)?).on("sync", path)
}

pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    sync(
        path.parent()
            .filter(|dir| *dir != Path::new(""))
            .unwrap_or(Path::new(".")),
    )
}

/// Durably creates a private directory and its parents, unless it exists.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    if path.is_dir() || path == Path::new("") {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_dir)?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .on("create", path)?;
    sync_parent(path)
}

/// Renames durably, within a directory.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    before_write(to);
    fs::rename(from, to).on("replace", to)?;
    sync_parent(to)
}

pub(crate) fn link(from: &Path, to: &Path) -> io::Result<()> {
    before_write(to);
    fs::hard_link(from, to).on("create", to)
}

pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    before_write(path);
    if_found(fs::remove_file(path).on("remove", path)).map(drop)
}

/// Removes a quiet directory of any depth, if it exists. It follows no link.
pub(crate) fn remove_tree(top: &Path) -> io::Result<()> {
    if top.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        skep_base::disk::remove_tree(top).on("remove", top)
    } else {
        remove_file(top)
    }
}

/// Replaces a small file atomically and durably.
pub(crate) fn save(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut bytes = vec![FORMAT];
    postcard::to_extend(value, &mut bytes).map_err(io::Error::other)?;
    bytes.extend(*blake3::hash(&bytes).as_bytes());
    let new = path.with_extension("new");
    remove_file(&new)?;
    open_rw(&new)?.write_all(&bytes).on("write", &new)?;
    sync(&new)?;
    rename(&new, path)
}

/// Reads what `save` wrote. Returns `None` if the file is missing or damaged.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let mut bytes = Vec::new();
    if let Some(file) = if_found(open(path))? {
        file.take(SAVED_BYTES_MAX)
            .read_to_end(&mut bytes)
            .on("read", path)?;
    }
    match bytes
        .split_last_chunk::<32>()
        .filter(|(body, sum)| blake3::hash(body) == **sum)
    {
        Some(([FORMAT, body @ ..], _)) => Ok(postcard::from_bytes(body).ok()),
        Some(_) => Err(io::Error::other(
            "a newer version wrote it; upgrade this node",
        ))
        .on("read", path),
        None => Ok(None),
    }
}

pub(crate) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(u64::from_le_bytes(bytes))
}

/// Reads the wall clock, in nanoseconds since 1970.
pub(crate) fn wall_nanos() -> i64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    now.tv_sec
        .saturating_mul(1_000_000_000)
        .saturating_add(now.tv_nsec)
}
