//! Compares an unpacked layer with its tar, and repairs it in place.
//!
//! Invariant: a repair never replaces an intact directory or file, because running containers have
//! the layer mounted.

use super::safe_root::{PathComponents, RootDir, join_components, normalize_name};
use crate::Writeback;
use crate::error::Result;
use crate::limits::Limits;
use crate::tar_reader::{EntryHeader, TarLimits, drain, for_each_entry};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of differing entries to remember. One is enough to repair the layer.
const DIFFERENCES_MAX: usize = 1024;
/// Bytes compared at a time.
const COMPARED_BYTES: u64 = 32 << 10;

/// Reads `tar` to its end, and returns the path of an entry that `dir` does not match. Whiteouts,
/// times and extended attributes are not compared, and contents only with `reads_files`.
pub(crate) fn find_difference(
    tar: &mut dyn Read,
    dir: &Path,
    reads_files: bool,
    limits: Limits,
) -> Result<Option<PathBuf>> {
    let root = RootDir::open(dir)?;
    let bounds = TarLimits {
        entries_max: limits.layer_entries_max,
        bytes_max: limits.layer_bytes_max,
        holes_max: limits.expansion_free_bytes,
    };
    let mut differences: Vec<PathComponents> = Vec::new();
    for_each_entry(&mut *tar, &bounds, &mut |entry, body| {
        if entry.kind.is_pax_global_extensions() {
            return Ok(());
        }
        let path = normalize_name(&entry.name)?;
        // A later entry replaces an earlier one.
        differences.retain(|it| *it != path && (entry.kind.is_dir() || !it.starts_with(&path)));
        let body = (reads_files || entry.kind.is_gnu_sparse()).then_some(body);
        if differences.len() < DIFFERENCES_MAX
            && !matches(&root, &path, entry, body).unwrap_or(false)
        {
            differences.push(path);
        }
        Ok(())
    })?;
    drain(tar)?;
    let first = differences.first();
    Ok(first.map(|path| dir.join(OsString::from_vec(join_components(path)))))
}

fn matches(
    root: &RootDir,
    path: &[Vec<u8>],
    entry: &EntryHeader,
    body: Option<&mut dyn Read>,
) -> io::Result<bool> {
    let Some((name, parent)) = path.split_last().filter(|it| !it.0.starts_with(b".wh.")) else {
        return Ok(true);
    };
    let (parent, name, kind) = (root.open_dir(parent)?, name.as_slice(), entry.kind);
    let stat = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let actual = FileType::from_raw_mode(stat.st_mode);
    let size = u64::try_from(stat.st_size).ok();
    if kind.is_symlink() {
        // Reading a link would write its access time.
        return Ok(actual == FileType::Symlink && size == Some(entry.link.len() as u64));
    }
    if !(kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse()) {
        return Ok(kind.is_dir() == (actual == FileType::Directory));
    }
    // An ACL changes the mode.
    let has_mode = stat.st_mode & 0o777 == entry.mode & 0o777 || !entry.xattrs.is_empty();
    if actual != FileType::RegularFile || !has_mode {
        return Ok(false);
    }
    let Some(body) = body else {
        return Ok(size == Some(entry.size));
    };
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = |flags| rustix::fs::openat(&parent, name, flags, Mode::empty());
    let file = open(flags | OFlags::NOATIME).or_else(|_| open(flags))?;
    has_same_bytes(body, &mut File::from(file))
}

fn has_same_bytes(one: &mut dyn Read, other: &mut dyn Read) -> io::Result<bool> {
    let (mut left, mut right) = (Vec::new(), Vec::new());
    loop {
        left.clear();
        right.clear();
        one.take(COMPARED_BYTES).read_to_end(&mut left)?;
        other.take(COMPARED_BYTES).read_to_end(&mut right)?;
        if left != right || left.is_empty() {
            return Ok(left == right);
        }
    }
}

/// Makes `damaged` match `intact`, a fresh copy of the same layer, from which it moves entries.
/// Follows no links.
pub(crate) fn repair(intact: &Path, damaged: &Path) -> io::Result<()> {
    let mut pending = vec![(intact.to_owned(), damaged.to_owned())];
    while let Some((from, to)) = pending.pop() {
        let (wanted, actual) = (fs::symlink_metadata(&from)?, fs::symlink_metadata(&to));
        let identity = |it: &Metadata| (it.mode(), it.uid(), it.gid(), it.rdev());
        let is_right = match actual {
            Ok(actual) if actual.is_dir() && wanted.is_dir() => {
                for entry in fs::read_dir(&from)? {
                    let name = entry?.file_name();
                    pending.push((from.join(&name), to.join(&name)));
                }
                true
            }
            Ok(actual) if actual.is_dir() => fs::remove_dir_all(&to).map(|()| false)?,
            Ok(_) if wanted.is_dir() => fs::remove_file(&to).map(|()| false)?,
            Ok(actual) if identity(&actual) != identity(&wanted) => false,
            Ok(_) if wanted.is_file() => rewrite(&from, &to, &wanted).unwrap_or(false),
            Ok(_) => fs::read_link(&from).ok() == fs::read_link(&to).ok(),
            Err(_) => false,
        };
        if !is_right {
            fs::rename(&from, &to)?;
        }
    }
    Ok(())
}

/// Restores a file's content in its inode, which running containers and other layers may share.
/// Returns false if the file must be replaced instead.
fn rewrite(from: &Path, to: &Path, wanted: &Metadata) -> io::Result<bool> {
    if has_same_bytes(&mut File::open(from)?, &mut File::open(to)?)? {
        return Ok(true);
    }
    // A write clears a file's capabilities.
    if rustix::fs::getxattr(from, "security.capability", &mut [0_u8; 0]).is_ok() {
        return Ok(false);
    }
    let file = Arc::new(File::options().write(true).open(to)?);
    let mut writeback = Writeback::default();
    writeback.copy(File::open(from)?, &file)?;
    writeback.finish()?;
    file.set_len(wanted.len())?;
    file.set_modified(wanted.modified()?)?;
    Ok(true)
}
