//! Copy-up: fills an empty volume with the image's files at its mount point, preserving owners,
//! modes, times and extended attributes.
//!
//! Invariant: symlinks in the volume are never followed. A running container may have the volume
//! mounted and replace a new file with a symlink.

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Timestamps, Uid, XattrFlags, chownat,
    linkat, mknodat, openat2, utimensat,
};
use skep_base::disk;
use skep_base::error::Result;
use skep_tree::Writeback;
use std::collections::HashMap;
use std::ffi::CString;
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of entries to copy. It guards against loops in a corrupt file system.
const ENTRIES_MAX: usize = 2_000_000;
/// Maximum size in bytes of the xattr name list and of one value; the kernel's limit for both.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// A volume entry, addressed through a descriptor of its parent directory.
struct PinnedPath {
    _parent: OwnedFd,
    /// A path through `/proc/self/fd`, which stays valid if the directory is renamed.
    path: PathBuf,
}

impl PinnedPath {
    /// Opens the parent of `relative` in the volume, without following symlinks. `relative` need
    /// not exist.
    fn open(volume: &OwnedFd, relative: &Path) -> io::Result<Self> {
        let parent = Path::new(".").join(relative.parent().unwrap_or(relative));
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = openat2(
            volume,
            parent,
            flags,
            Mode::empty(),
            ResolveFlags::NO_SYMLINKS,
        )?;
        let path = fd_path(&dir).join(relative.file_name().unwrap_or(".".as_ref()));
        Ok(Self { _parent: dir, path })
    }
}

fn fd_path(fd: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

/// Fills an empty `volume` from `image`, a directory in a mounted view of the image.
pub(crate) fn copy_up(image: &Path, volume: &Path) -> Result<()> {
    let top = fs::File::open(volume).map_err(|e| disk::io_error("read", volume, &e))?;
    copy_tree(image, &top.into()).map_err(|(path, e)| {
        // `AlreadyExists` means that another node is filling a shared (NFS) volume: keep its files.
        if e.kind() != io::ErrorKind::AlreadyExists {
            remove_partial_copy(image, volume);
        }
        disk::io_error("copy", &path, &e)
    })
}

/// Removes a partial copy, such as one left by a full disk. At the next start it would count as the
/// volume's data and never be completed.
fn remove_partial_copy(image: &Path, volume: &Path) {
    for entry in fs::read_dir(image).into_iter().flatten().flatten() {
        let copy = volume.join(entry.file_name());
        // Entries that were not copied yet do not exist.
        let _ = match entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            true => disk::remove_tree(&copy),
            false => fs::remove_file(&copy),
        };
    }
}

/// Copies what is in `image` into the volume, depth first.
fn copy_tree(image: &Path, volume: &OwnedFd) -> Result<(), (PathBuf, io::Error)> {
    // (device, inode) → the first copy: hard links stay hard links.
    let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
    let mut dirs = vec![PathBuf::new()];
    let mut writeback = Writeback::default();
    let mut finished = Vec::new();
    let mut count = 0;
    while let Some(dir) = dirs.pop() {
        let source = image.join(&dir);
        let with_path = |e| (source.clone(), e);
        for entry in fs::read_dir(&source).map_err(with_path)? {
            count += 1;
            if count > ENTRIES_MAX {
                return Err((source, io::Error::other("too many entries to copy")));
            }
            let relative = dir.join(entry.map_err(with_path)?.file_name());
            let path = image.join(&relative);
            let meta = fs::symlink_metadata(&path).map_err(|e| (path.clone(), e))?;
            copy_entry(
                &path,
                (volume, &relative),
                &meta,
                &mut links,
                &mut writeback,
            )
            .map_err(|e| (path, e))?;
            if meta.is_dir() {
                dirs.push(relative);
            }
        }
        finished.push(dir);
    }
    writeback.finish().map_err(|e| (image.to_owned(), e))?;
    // Set directory attributes last, because creating entries changes a directory's times.
    for relative in finished.iter().rev() {
        let path = image.join(relative);
        let apply = || {
            copy_attributes(
                &path,
                &PinnedPath::open(volume, relative)?.path,
                &fs::metadata(&path)?,
            )
        };
        apply().map_err(|e| (path.clone(), e))?;
    }
    Ok(())
}

fn copy_entry(
    from: &Path,
    (volume, relative): (&OwnedFd, &Path),
    meta: &Metadata,
    links: &mut HashMap<(u64, u64), PathBuf>,
    writeback: &mut Writeback,
) -> io::Result<()> {
    let pinned = PinnedPath::open(volume, relative)?;
    let to = &pinned.path;
    if meta.is_dir() {
        return fs::create_dir(to);
    }
    if meta.nlink() > 1 {
        let key = (meta.dev(), meta.ino());
        if let Some(first) = links.get(&key) {
            let first = PinnedPath::open(volume, first)?;
            return Ok(linkat(CWD, &first.path, CWD, to, AtFlags::empty())?);
        }
        links.insert(key, relative.to_owned());
    }
    let kind = meta.file_type();
    if kind.is_symlink() {
        std::os::unix::fs::symlink(fs::read_link(from)?, to)?;
    } else if kind.is_file() {
        writeback.copy(fs::File::open(from)?, &Arc::new(fs::File::create_new(to)?))?;
    } else {
        let file_type = if kind.is_fifo() {
            FileType::Fifo
        } else if kind.is_socket() {
            FileType::Socket
        } else if kind.is_char_device() {
            FileType::CharacterDevice
        } else {
            FileType::BlockDevice
        };
        mknodat(
            CWD,
            to,
            file_type,
            Mode::from_raw_mode(meta.mode()),
            meta.rdev(),
        )?;
    }
    copy_attributes(from, to, meta)
}

/// Copies the owner, mode, times and extended attributes.
fn copy_attributes(from: &Path, to: &Path, meta: &Metadata) -> io::Result<()> {
    let owner = (Uid::from_raw(meta.uid()), Gid::from_raw(meta.gid()));
    chownat(
        CWD,
        to,
        Some(owner.0),
        Some(owner.1),
        AtFlags::SYMLINK_NOFOLLOW,
    )?;
    // chmod follows symlinks, so open the entry first and check its type.
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let fd = rustix::fs::open(to, flags, Mode::empty())?;
    if !FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode).is_symlink() {
        // After the owner: a change of owner clears the set-id bits.
        rustix::fs::chmod(fd_path(&fd), Mode::from_raw_mode(meta.mode() & 0o7777))?;
    }
    copy_xattrs(from, to)?;
    let times = Timestamps {
        last_access: rustix::fs::Timespec {
            tv_sec: meta.atime(),
            tv_nsec: meta.atime_nsec() as _,
        },
        last_modification: rustix::fs::Timespec {
            tv_sec: meta.mtime(),
            tv_nsec: meta.mtime_nsec() as _,
        },
    };
    Ok(utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = match rustix::fs::llistxattr(from, &mut names[..]) {
        Ok(length) => length,
        // The source file system does not support xattrs.
        Err(rustix::io::Errno::NOTSUP) => return Ok(()),
        Err(e) => return Err(e.into()),
    };
    let names = names.get(..length).unwrap_or_default();
    for name in names.split(|b| *b == 0).filter(|name| !name.is_empty()) {
        // These attributes are internal to overlayfs.
        if name.starts_with(b"trusted.overlay.") {
            continue;
        }
        let name = CString::new(name).map_err(io::Error::other)?;
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = rustix::fs::lgetxattr(from, &name, &mut value[..])?;
        let value = value.get(..length).unwrap_or_default();
        match rustix::fs::lsetxattr(to, &name, value, XattrFlags::empty()) {
            // The volume's file system may not support this attribute.
            Ok(()) | Err(rustix::io::Errno::NOTSUP) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

/// Returns the total size in bytes of the files under `root`. Skips unreadable entries.
pub(crate) fn tree_size(root: &Path) -> u64 {
    let mut total = 0_u64;
    let mut seen: HashMap<(u64, u64), ()> = HashMap::new();
    let mut dirs = vec![root.to_owned()];
    let mut count = 0;
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            count += 1;
            if count > ENTRIES_MAX {
                return total;
            }
            let Ok(meta) = entry.metadata() else { continue };
            if meta.is_dir() {
                dirs.push(entry.path());
            } else if meta.nlink() == 1 || seen.insert((meta.dev(), meta.ino()), ()).is_none() {
                total = total.saturating_add(meta.size());
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn copy_up_preserves_the_tree_and_follows_no_symlink_in_the_volume() {
        let base = std::env::temp_dir().join(format!("skep-copy-{}", std::process::id()));
        let _ = fs::remove_dir_all(&base);
        let (image, volume) = (base.join("image"), base.join("volume"));
        fs::create_dir_all(image.join("sub")).expect("makes");
        fs::create_dir_all(&volume).expect("makes");
        fs::write(image.join("sub/a"), "text").expect("writes");
        fs::set_permissions(image.join("sub/a"), fs::Permissions::from_mode(0o4711)).expect("sets");
        fs::hard_link(image.join("sub/a"), image.join("b")).expect("links");
        std::os::unix::fs::symlink("/nowhere", image.join("l")).expect("links");

        copy_up(&image, &volume).expect("copies");
        let copy = fs::metadata(volume.join("sub/a")).expect("is there");
        assert_eq!(copy.permissions().mode() & 0o7777, 0o4711);
        assert_eq!(
            copy.ino(),
            fs::metadata(volume.join("b")).expect("is there").ino()
        );
        assert_eq!(
            fs::read_link(volume.join("l")).expect("is a link"),
            Path::new("/nowhere")
        );
        assert_eq!(tree_size(&volume), 4 + 8);

        fs::write(volume.join("own"), "x").expect("writes");
        remove_partial_copy(&image, &volume);
        let left = fs::read_dir(&volume).expect("lists");
        let left: Vec<_> = left.flatten().map(|entry| entry.file_name()).collect();
        assert_eq!(left, ["own"]);

        // Plant symlinks, as a racing container could.
        let (outside, top) = (
            base.join("outside"),
            fs::File::open(&volume).unwrap().into(),
        );
        fs::write(&outside, "the host's").expect("writes");
        std::os::unix::fs::symlink(&outside, volume.join("b")).expect("links");
        std::os::unix::fs::symlink(&base, volume.join("sub")).expect("links");
        let (from, links) = (image.join("b"), &mut HashMap::new());
        let meta = fs::metadata(&from).expect("is there");
        for relative in ["b", "sub/outside", "sub/new"] {
            links.clear();
            assert!(
                copy_entry(
                    &from,
                    (&top, relative.as_ref()),
                    &meta,
                    links,
                    &mut Writeback::default()
                )
                .is_err(),
                "{relative}"
            );
        }
        copy_attributes(&from, &volume.join("b"), &meta).expect("of the link");
        assert_eq!(fs::read_to_string(&outside).expect("reads"), "the host's");
        assert_eq!(fs::metadata(&outside).expect("is there").mode() & 0o4000, 0);
        let _ = fs::remove_dir_all(&base);
    }
}
