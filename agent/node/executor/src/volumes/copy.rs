//! Copy-up: fills an empty volume with the image's files at its mount point, preserving owners,
//! modes, times and extended attributes.
//!
//! Invariant: symlinks in the volume are never followed. A running container may have the volume
//! mounted and replace a new file with a symlink.

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, ResolveFlags, linkat, openat2, renameat_with,
};
use skep_base::disk;
use skep_base::error::Result;
use skep_base::files::sync_tree;
use skep_tree::{Entry, Found, HardLinks, Inode, Kind, Order, Unsupported, WalkError, Writeback};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of entries to copy. It guards against loops in a corrupt file system.
const ENTRIES_MAX: usize = 2_000_000;
/// Maximum memory for the files whose other hard links are still to come.
const LINKS_BYTES_MAX: usize = 96 << 20;
/// Maximum size of one file's extended attributes. A layer's headers hold no more.
const XATTRS_BYTES_MAX: usize = 4 << 20;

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
    copy_into(image, volume, Source::Merged)
}

/// Fills an empty directory with a copy of an overlay's layer, durably.
pub(crate) fn copy_layer(layer: &Path, to: &Path) -> Result<()> {
    copy_into(layer, to, Source::Layer)?;
    sync_tree(to).map_err(|error| disk::io_error("sync", to, &error))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Merged,
    /// Keeps the extended attributes of overlayfs, which mark opaque and renamed directories.
    Layer,
}

fn copy_into(image: &Path, volume: &Path, source: Source) -> Result<()> {
    let top = File::open(volume).map_err(|e| disk::io_error("read", volume, &e))?;
    copy_tree(image, &top.into(), source).map_err(|WalkError { path, error }| {
        // `AlreadyExists` means that another node is filling a shared (NFS) volume: keep its files.
        if error.kind() != io::ErrorKind::AlreadyExists {
            remove_partial_copy(image, volume);
        }
        disk::io_error("copy", &image.join(path), &error)
    })
}

/// Like [`copy_up`], and the files are on the disk when it returns. It copies them to the new
/// directory `staging` first, because no later start would complete a copy that a power cut has torn.
pub(super) fn copy_up_durably(image: &Path, staging: &Path, volume: &Path) -> Result<()> {
    fs::create_dir(staging).map_err(|error| disk::io_error("mkdir", staging, &error))?;
    copy_up(image, staging)?;
    match move_entries(staging, volume) {
        Ok(()) => {}
        // A running container has written that entry meanwhile, so it stays.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return Err(disk::io_error("write", volume, &error));
        }
        // The volume may be on another file system, to which nothing can be renamed.
        Err(_) => {
            remove_partial_copy(image, volume);
            return copy_up_in_place(image, volume);
        }
    }
    // The staging directory is empty now, so this copies only its owner, mode and attributes.
    copy_up(staging, volume)?;
    let finish = || {
        let top = File::open(volume)?;
        top.set_modified(image.metadata()?.modified()?)?;
        top.sync_all()
    };
    finish().map_err(|error| disk::io_error("sync", volume, &error))
}

/// Like [`copy_up_durably`], for a volume that mounts other storage.
pub(super) fn copy_up_in_place(image: &Path, volume: &Path) -> Result<()> {
    copy_up(image, volume)?;
    sync_tree(volume).map_err(|error| disk::io_error("sync", volume, &error))
}

fn move_entries(staging: &Path, volume: &Path) -> io::Result<()> {
    sync_tree(staging)?;
    let entries = fs::read_dir(staging)?.collect::<io::Result<Vec<_>>>()?;
    for entry in entries {
        let to = volume.join(entry.file_name());
        renameat_with(CWD, entry.path(), CWD, to, RenameFlags::NOREPLACE)?;
    }
    Ok(())
}

/// Removes a partial copy, such as one left by a full disk. At the next start it would count as the
/// volume's data and never be completed.
fn remove_partial_copy(image: &Path, volume: &Path) {
    for entry in fs::read_dir(image).into_iter().flatten().flatten() {
        let copy = volume.join(entry.file_name());
        // Entries that were not copied yet do not exist.
        let _ = if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            disk::remove_tree(&copy)
        } else {
            fs::remove_file(&copy)
        };
    }
}

/// Copies what is in `image` into the volume, depth first.
fn copy_tree(image: &Path, volume: &OwnedFd, source: Source) -> Result<(), WalkError> {
    let at_top = |error| WalkError {
        path: PathBuf::new(),
        error,
    };
    let mut links = HardLinks::new(LINKS_BYTES_MAX);
    let mut writeback = Writeback::default();
    let mut dirs = Vec::new();
    let mut count = 0;
    let mut visit = |found: &Found<'_, ()>| {
        count += 1;
        if count > ENTRIES_MAX {
            return Err(io::Error::other("too many entries to copy"));
        }
        let inode = found.open()?.ok_or(io::ErrorKind::NotFound)?;
        let mut entry = inode.entry(found.path.as_os_str().as_bytes())?;
        entry.xattrs = inode.xattrs(XATTRS_BYTES_MAX)?;
        // Some attributes are internal to overlayfs, and a copy is other data than its source.
        entry.xattrs.retain(|xattr| {
            (source == Source::Layer || !xattr.name.starts_with(b"trusted.overlay."))
                && xattr.name != skep_model::identity::XATTR.as_bytes()
        });
        links.apply(&mut entry, &inode)?;
        if found.depth > 0 {
            create(volume, &entry, &inode, &mut writeback)?;
        }
        if entry.kind == Kind::Directory {
            dirs.push(entry);
        }
        Ok(Some(()))
    };
    let top = File::open(image).map_err(at_top)?;
    skep_tree::walk(&top, Path::new("."), Order::Listed, &mut visit)?;
    writeback.finish().map_err(at_top)?;
    // Set directory attributes last, because creating entries changes a directory's times.
    for dir in dirs.iter().rev() {
        let set = PinnedPath::open(volume, &dir.os_path())
            .and_then(|pinned| skep_tree::set_metadata(&pinned.path, dir, Unsupported::Skip));
        set.map_err(|error| WalkError {
            path: dir.os_path().into(),
            error,
        })?;
    }
    Ok(())
}

/// Creates the copy of `source`. A directory gets no metadata yet.
fn create(
    volume: &OwnedFd,
    entry: &Entry,
    source: &Inode,
    writeback: &mut Writeback,
) -> io::Result<()> {
    let pinned = PinnedPath::open(volume, &entry.os_path())?;
    let to = &pinned.path;
    match entry.kind {
        Kind::Directory => return fs::create_dir(to),
        Kind::HardLink => {
            let first = PinnedPath::open(volume, &entry.os_link())?;
            return Ok(linkat(CWD, &first.path, CWD, to, AtFlags::empty())?);
        }
        Kind::File => {
            let file = Arc::new(File::create_new(to)?);
            skep_tree::copy_sparse(&source.read()?, &file, entry.size, writeback)?;
        }
        _ => skep_tree::create_special(to, entry)?,
    }
    skep_tree::set_metadata(to, entry, Unsupported::Skip)
}

/// Returns the total size in bytes of the files under `root`, as far as they can be read.
pub(crate) fn tree_size(root: &Path) -> u64 {
    let mut total = 0_u64;
    let mut seen = HashSet::new();
    let mut count = 0;
    let mut visit = |found: &Found<'_, ()>| {
        count += 1;
        if count > ENTRIES_MAX {
            return Err(io::Error::other("too many entries to count"));
        }
        if found.kind() != Kind::Directory
            && (found.stat.stx_nlink == 1 || seen.insert(found.inode_key()))
        {
            total = total.saturating_add(found.stat.stx_size);
        }
        Ok(Some(()))
    };
    if let Ok(top) = File::open(root) {
        let _ = skep_tree::walk(&top, Path::new("."), Order::Listed, &mut visit);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

    #[test]
    fn copy_up_preserves_the_tree_and_follows_no_symlink_in_the_volume() {
        let base = std::env::temp_dir().join(format!("skep-copy-{}", std::process::id()));
        let _ = fs::remove_dir_all(&base);
        let image = base.join("image");
        let volume = base.join("volume");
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
        let outside = base.join("outside");
        let top = fs::File::open(&volume).unwrap().into();
        fs::write(&outside, "the host's").expect("writes");
        std::os::unix::fs::symlink(&outside, volume.join("b")).expect("links");
        std::os::unix::fs::symlink(&base, volume.join("sub")).expect("links");
        let source = Inode::open(&image.join("b")).expect("is there");
        for relative in ["b", "sub/outside", "sub/new"] {
            let entry = source.entry(relative).expect("is described");
            let created = create(&top, &entry, &source, &mut Writeback::default());
            assert!(created.is_err(), "{relative}");
        }
        let entry = source.entry("b").expect("is described");
        skep_tree::set_metadata(&volume.join("b"), &entry, Unsupported::Skip).expect("of the link");
        assert_eq!(fs::read_to_string(&outside).expect("reads"), "the host's");
        assert_eq!(fs::metadata(&outside).expect("is there").mode() & 0o4000, 0);
        let _ = fs::remove_dir_all(&base);
    }

    #[test]
    fn copy_up_keeps_holes() {
        let image = tempfile::tempdir().unwrap();
        let volume = tempfile::tempdir().unwrap();
        let file = File::create(image.path().join("db")).unwrap();
        file.write_all_at(b"data", 1 << 20).unwrap();
        file.set_len(8 << 20).unwrap();
        copy_up(image.path(), volume.path()).unwrap();
        let copy = volume.path().join("db");
        assert!(fs::read(&copy).unwrap() == fs::read(image.path().join("db")).unwrap());
        assert!(copy.metadata().unwrap().blocks() < 1024);
    }
}
