//! Compares an unpacked layer with its tar, and repairs it in place.
//!
//! Invariant: a repair never replaces an intact directory or file, because running containers have
//! the layer mounted.

use super::safe_root::{PathComponents, RootDir, join_components, normalize_name};
use crate::error::Result;
use crate::limits::Limits;
use crate::tar_limits::{TarLimits, for_each_entry};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use skep_tree::{Body, Entry, Kind, Member, Writeback, next_data};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of differing entries to remember. One is enough to repair the layer.
const DIFFERENCES_MAX: usize = 1024;
/// Bytes compared at a time.
const COMPARED_BYTES: usize = 32 << 10;

/// Reads `tar` to its end, and returns the path of an entry that `dir` does not match. Whiteouts,
/// times and extended attributes are not compared, and contents only with `reads_files`.
pub(crate) fn find_difference(
    tar: &mut dyn Read,
    dir: &Path,
    reads_files: bool,
    limits: Limits,
) -> Result<Option<PathBuf>> {
    let root = RootDir::open(dir)?;
    let mut differences: Vec<PathComponents> = Vec::new();
    for_each_entry(tar, &TarLimits::of_layer(limits), &mut |member| {
        let path = normalize_name(&member.entry.path)?;
        // A later entry replaces an earlier one.
        let is_dir = member.entry.kind == Kind::Directory;
        differences.retain(|earlier| *earlier != path && (is_dir || !earlier.starts_with(&path)));
        if differences.len() < DIFFERENCES_MAX && !is_intact(&root, &path, member, reads_files) {
            differences.push(path);
        }
        Ok(())
    })?;
    let first = differences.first();
    Ok(first.map(|path| dir.join(OsString::from_vec(join_components(path)))))
}

fn is_intact(root: &RootDir, path: &[Vec<u8>], member: &mut Member<'_>, reads_files: bool) -> bool {
    // The tar-split metadata has its own copy of a sparse file's data, so the digest misses the file.
    let body = (reads_files || member.body.is_sparse()).then_some(&mut member.body);
    let found = matches(root, path, &member.entry, body);
    if matches!(found, Ok(true)) {
        return true;
    }
    // Before 0.3.0, a PAX sparse file was unpacked in its encoded form. Such a layer is as it was
    // stored, and its tar is rebuilt from that file.
    member.encoded_file.as_ref().is_some_and(|encoded| {
        normalize_name(&encoded.path).is_ok_and(|encoded_path| {
            let has_no_other_form = found.is_err() || encoded_path == path;
            has_no_other_form && matches(root, &encoded_path, encoded, None).unwrap_or(false)
        })
    })
}

fn matches(
    root: &RootDir,
    path: &[Vec<u8>],
    entry: &Entry,
    body: Option<&mut Body<'_>>,
) -> io::Result<bool> {
    let Some((name, parent)) = path
        .split_last()
        .filter(|(name, _)| !name.starts_with(b".wh."))
    else {
        return Ok(true);
    };
    let parent = root.open_dir(parent)?;
    let name = name.as_slice();
    let stat = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let actual = FileType::from_raw_mode(stat.st_mode);
    let size = u64::try_from(stat.st_size).ok();
    if entry.kind == Kind::Symlink {
        // Reading a link would write its access time.
        return Ok(actual == FileType::Symlink && size == Some(entry.link.len() as u64));
    }
    if entry.kind != Kind::File {
        return Ok((entry.kind == Kind::Directory) == (actual == FileType::Directory));
    }
    // An ACL changes the mode.
    let has_mode = stat.st_mode & 0o777 == entry.mode & 0o777 || !entry.xattrs.is_empty();
    if actual != FileType::RegularFile || !has_mode || size != Some(entry.size) {
        return Ok(false);
    }
    let Some(body) = body else {
        return Ok(true);
    };
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = |flags| rustix::fs::openat(&parent, name, flags, Mode::empty());
    let file = File::from(open(flags | OFlags::NOATIME).or_else(|_| open(flags))?);
    let mut is_equal = true;
    let mut compared = 0;
    body.for_each_data(|offset, bytes| {
        // An error of the file is a difference, and must not leave the tar half read.
        is_equal = is_equal
            && is_zero(&file, compared..offset).unwrap_or(false)
            && has_bytes(&file, offset, bytes).unwrap_or(false);
        compared = offset + bytes.len() as u64;
        Ok(())
    })?;
    Ok(is_equal && is_zero(&file, compared..entry.size)?)
}

fn has_bytes(file: &File, offset: u64, expected: &[u8]) -> io::Result<bool> {
    let mut actual = vec![0; expected.len()];
    file.read_exact_at(&mut actual, offset)?;
    Ok(actual == expected)
}

fn is_zero(file: &File, range: Range<u64>) -> io::Result<bool> {
    all_data(file, range, |_, bytes| {
        Ok(bytes.iter().all(|byte| *byte == 0))
    })
}

/// Reads no range that is a hole in both files.
fn has_same_content(one: &File, other: &File) -> io::Result<bool> {
    let size = one.metadata()?.len();
    Ok(size == other.metadata()?.len()
        && all_data(one, 0..size, |offset, bytes| {
            has_bytes(other, offset, bytes)
        })?
        && all_data(other, 0..size, |offset, bytes| {
            has_bytes(one, offset, bytes)
        })?)
}

/// Returns true if `check` accepts each part of the data in `range`. It skips the holes.
fn all_data(
    file: &File,
    mut range: Range<u64>,
    check: impl Fn(u64, &[u8]) -> io::Result<bool>,
) -> io::Result<bool> {
    while let Some(data) = next_data(file, range.clone())? {
        for offset in data.clone().step_by(COMPARED_BYTES) {
            let mut bytes = vec![0; (data.end - offset).min(COMPARED_BYTES as u64) as usize];
            file.read_exact_at(&mut bytes, offset)?;
            if !check(offset, &bytes)? {
                return Ok(false);
            }
        }
        range.start = data.end;
    }
    Ok(true)
}

/// Makes `damaged` match `intact`, a fresh copy of the same layer, from which it moves entries.
/// Follows no links.
pub(crate) fn repair(intact: &Path, damaged: &Path) -> io::Result<()> {
    let mut pending = vec![(intact.to_owned(), damaged.to_owned())];
    while let Some((from, to)) = pending.pop() {
        let wanted = fs::symlink_metadata(&from)?;
        let actual = fs::symlink_metadata(&to);
        let identity = |meta: &Metadata| (meta.mode(), meta.uid(), meta.gid(), meta.rdev());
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
    let intact = File::open(from)?;
    if has_same_content(&intact, &File::open(to)?)? {
        return Ok(true);
    }
    // A copy would fill the holes.
    if wanted.len() > 0 && next_data(&intact, 0..wanted.len())? != Some(0..wanted.len()) {
        return Ok(false);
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
