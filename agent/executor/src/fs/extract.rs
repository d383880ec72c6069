//! Extracts a client's tar stream into a container's directory, for `cp`.
//!
//! The input is untrusted. No entry name can escape the container's root, and existing files are
//! replaced instead of being written through.

use super::rootfs::Root;
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid};
use skep_backend::ArchivePutOptions;
use skep_base::error::{Error, Result};
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

/// A container path, resolved to a path inside one of its mounts or its root file system.
pub(super) struct ResolvedPath {
    pub(super) root: Root,
    pub(super) path: PathBuf,
    pub(super) writable: bool,
}

pub(super) fn is_dir(stat: &Stat) -> bool {
    rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir()
}

/// Maximum number of entries in one archive, as a guard against tar bombs.
const ENTRIES_MAX: usize = 1_000_000;

/// Extracts the archive `reader` into `dest`.
pub(super) fn extract(
    dest: &ResolvedPath,
    options: ArchivePutOptions,
    reader: impl Read,
) -> Result<()> {
    let mut archive = tar::Archive::new(reader);
    let entries = archive
        .entries()
        .map_err(|e| Error::invalid(format!("archive: {e}")))?;
    // Set directory times last, because creating entries in a directory changes its mtime.
    let mut dirs: Vec<(PathBuf, u64)> = Vec::new();
    for (count, entry) in entries.enumerate() {
        if count >= ENTRIES_MAX {
            return Err(Error::invalid(format!(
                "archive: more than {ENTRIES_MAX} entries"
            )));
        }
        let mut entry = entry.map_err(|e| Error::invalid(format!("archive: {e}")))?;
        let name = entry
            .path()
            .map_err(|e| Error::invalid(format!("archive: {e}")))?
            .into_owned();
        let failed = |e: io::Error| entry_error(&name, &e);
        let path = entry_path(&dest.path, &name);
        unpack_entry(&dest.root, &path, options, &mut entry, &dest.path).map_err(failed)?;
        if entry.header().entry_type().is_dir() {
            dirs.push((path, entry.header().mtime().unwrap_or(0)));
        }
    }
    for (path, time) in dirs.iter().rev() {
        if let Ok(fd) = dest.root.open(path, OFlags::RDONLY | OFlags::DIRECTORY) {
            let _ = rustix::fs::futimens(&fd, &timestamps(*time));
        }
    }
    Ok(())
}

fn entry_error(name: &Path, error: &io::Error) -> Error {
    let name = name.display();
    match error.kind() {
        io::ErrorKind::AlreadyExists
        | io::ErrorKind::NotADirectory
        | io::ErrorKind::IsADirectory => {
            Error::invalid(format!("cannot overwrite {name}: {error}"))
        }
        io::ErrorKind::UnexpectedEof => Error::invalid(format!("{name}: unexpected EOF")),
        io::ErrorKind::StorageFull => {
            Error::internal(format!("write {name}: no space left on device"))
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            Error::forbidden(format!("write {name}: read-only file system"))
        }
        _ => Error::internal(format!("{name}: {error}")),
    }
}

/// Returns an entry's destination path. `..` in its name cannot escape `dir`.
fn entry_path(dir: &Path, name: &Path) -> PathBuf {
    let mut path = PathBuf::new();
    for component in name.components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => {
                path.pop();
            }
            _ => {}
        }
    }
    dir.join(path)
}

fn unpack_entry<R: Read>(
    root: &Root,
    path: &Path,
    options: ArchivePutOptions,
    entry: &mut tar::Entry<'_, R>,
    dir: &Path,
) -> io::Result<()> {
    let header = entry.header().clone();
    let kind = header.entry_type();
    let Some(name) = path.file_name().filter(|_| path != dir) else {
        // The entry is the destination directory itself, which is left unchanged.
        return Ok(());
    };
    let parent = open_parent(root, path)?;
    remove_existing(&parent, name, kind.is_dir(), options)?;
    let mode = Mode::from_raw_mode(header.mode()? & 0o7777);
    match kind {
        tar::EntryType::Directory => match rustix::fs::mkdirat(&parent, name, Mode::RWXU) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(e) => return Err(e.into()),
        },
        tar::EntryType::Regular | tar::EntryType::Continuous | tar::EntryType::GNUSparse => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW;
            let fd = rustix::fs::openat(&parent, name, flags | OFlags::CLOEXEC, Mode::RUSR)?;
            io::copy(entry, &mut std::fs::File::from(fd))?;
        }
        tar::EntryType::Symlink => {
            let link = entry.link_name()?.ok_or(io::ErrorKind::InvalidData)?;
            rustix::fs::symlinkat(link.as_ref(), &parent, name)?;
        }
        tar::EntryType::Link => {
            let link = entry.link_name()?.ok_or(io::ErrorKind::InvalidData)?;
            let source = entry_path(dir, &link);
            let source_dir = open_parent(root, &source)?;
            let source = source.file_name().ok_or(io::ErrorKind::InvalidData)?;
            // Do not follow the source: a hard link to a symlink is a symlink.
            return Ok(rustix::fs::linkat(
                &source_dir,
                source,
                &parent,
                name,
                AtFlags::empty(),
            )?);
        }
        tar::EntryType::Char | tar::EntryType::Block | tar::EntryType::Fifo => {
            let (major, minor) = (header.device_major()?, header.device_minor()?);
            let device = rustix::fs::makedev(major.unwrap_or(0), minor.unwrap_or(0));
            let kind = match kind {
                tar::EntryType::Char => FileType::CharacterDevice,
                tar::EntryType::Block => FileType::BlockDevice,
                _ => FileType::Fifo,
            };
            rustix::fs::mknodat(&parent, name, kind, mode, device)?;
        }
        // Skip other entry types, which hold other programs' metadata.
        _ => return Ok(()),
    }
    let owner = |id: io::Result<u64>| u32::try_from(id.unwrap_or(0)).unwrap_or(0);
    let (uid, gid) = match options.copy_owner {
        true => owner_of(&parent)?,
        false => (owner(header.uid()), owner(header.gid())),
    };
    let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
    rustix::fs::chownat(&parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
    if kind != tar::EntryType::Symlink {
        set_mode(&parent, name, mode)?;
    }
    let times = timestamps(header.mtime().unwrap_or(0));
    Ok(rustix::fs::utimensat(
        &parent,
        name,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

/// Changes an entry's mode without following symlinks. A running container could have replaced the
/// entry with a symlink, which the agent would resolve to a host file.
fn set_mode(parent: &OwnedFd, name: &OsStr, mode: Mode) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let entry = rustix::fs::openat(parent, name, flags, Mode::empty())?;
    if FileType::from_raw_mode(rustix::fs::fstat(&entry)?.st_mode).is_symlink() {
        return Err(io::Error::other("the file was replaced by a symlink"));
    }
    let entry = format!("/proc/self/fd/{}", entry.as_raw_fd());
    Ok(rustix::fs::chmod(entry, mode)?)
}

fn owner_of(dir: &OwnedFd) -> io::Result<(u32, u32)> {
    let stat = rustix::fs::fstat(dir)?;
    Ok((stat.st_uid, stat.st_gid))
}

fn timestamps(seconds: u64) -> Timestamps {
    let time = Timespec {
        tv_sec: i64::try_from(seconds).unwrap_or(0) as _,
        tv_nsec: 0,
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

/// Opens an entry's parent directory, creating it if needed.
fn open_parent(root: &Root, path: &Path) -> io::Result<OwnedFd> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    match root.open(parent, flags) {
        Err(rustix::io::Errno::NOENT) => {}
        other => return Ok(other?),
    }
    let mut prefix = PathBuf::from("/");
    for component in parent.components() {
        let Component::Normal(name) = component else {
            continue;
        };
        let dir = root.open(&prefix, flags)?;
        match rustix::fs::mkdirat(dir.as_fd(), name, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(e) => return Err(e.into()),
        }
        prefix.push(name);
    }
    Ok(root.open(parent, flags)?)
}

/// Removes whatever exists under an entry's name, unless both are directories.
fn remove_existing(
    parent: &OwnedFd,
    name: &OsStr,
    for_dir: bool,
    options: ArchivePutOptions,
) -> io::Result<()> {
    let stat = match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => stat,
        Err(rustix::io::Errno::NOENT) => return Ok(()),
        Err(e) => return Err(e.into()),
    };
    match (is_dir(&stat), for_dir) {
        (true, true) => Ok(()),
        (was_dir, new) if was_dir != new && options.no_overwrite_dir_non_dir => {
            Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                match was_dir {
                    true => "cannot overwrite directory with non-directory",
                    false => "cannot overwrite non-directory with directory",
                },
            ))
        }
        // Replace only an empty directory, so that a whole tree is never deleted by accident.
        (true, false) => Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?),
        (false, _) => Ok(rustix::fs::unlinkat(parent, name, AtFlags::empty())?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_mode_does_not_follow_a_symlink() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let base = std::env::temp_dir().join(format!("skep-unpack-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&base);
        std::fs::create_dir_all(&base).expect("makes");
        std::fs::write(base.join("file"), "").expect("writes");
        symlink(base.join("file"), base.join("link")).expect("links");
        let dir = OwnedFd::from(std::fs::File::open(&base).expect("opens"));
        let mode = |bits| {
            set_mode(&dir, OsStr::new("file"), Mode::from_raw_mode(bits)).expect("sets");
            let file = std::fs::metadata(base.join("file")).expect("is there");
            file.permissions().mode() & 0o7777
        };
        assert_eq!((mode(0o4755), mode(0o600)), (0o4755, 0o600));
        assert!(set_mode(&dir, OsStr::new("link"), Mode::RWXU).is_err());
        assert_eq!(mode(0o600), 0o600);
        let _ = std::fs::remove_dir_all(&base);
    }

    #[test]
    fn entry_names_cannot_escape_the_destination() {
        let dir = Path::new("/data");
        for (name, expected) in [
            ("a/b", "/data/a/b"),
            ("../../etc/passwd", "/data/etc/passwd"),
            ("/abs", "/data/abs"),
            ("./x/../y", "/data/y"),
        ] {
            assert_eq!(entry_path(dir, Path::new(name)), Path::new(expected));
        }
    }
}
