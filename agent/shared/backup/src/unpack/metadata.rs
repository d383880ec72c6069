//! What differs between systems. Root on Linux restores all metadata. Anyone else gets the files
//! with their times and permissions, and as their own.

use skep_tree::{Entry, Kind};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// How much of an entry this system and user could create.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Created {
    Whole,
    /// Its file system stores some of its extended attributes not at all.
    WithoutAttributes,
    Nothing,
}

/// A new directory that is being filled.
pub(crate) struct Directory {
    pub(super) path: PathBuf,
    /// Keeps `path` valid where it leads through a descriptor.
    _anchor: Option<File>,
}

impl Directory {
    pub(super) fn create(path: PathBuf) -> io::Result<Self> {
        create_private_dir(&path)?;
        #[cfg(target_os = "linux")]
        {
            use std::os::fd::AsRawFd as _;
            /// A tree may be deeper than a path can be long. This is half of `PATH_MAX`.
            const PATH_BYTES_MAX: usize = 2048;
            if path.as_os_str().len() > PATH_BYTES_MAX {
                let anchor = File::open(&path)?;
                return Ok(Self {
                    path: format!("/proc/self/fd/{}/.", anchor.as_raw_fd()).into(),
                    _anchor: Some(anchor),
                });
            }
        }
        Ok(Self {
            path,
            _anchor: None,
        })
    }

    pub(super) fn join(&self, name: &[u8]) -> io::Result<PathBuf> {
        let entry = Entry::file(name, 0);
        let name = entry.os_path();
        // Windows would take such a name for a path or a stream.
        if cfg!(windows) && name.to_string_lossy().contains(['\\', ':']) {
            return Err(io::Error::other(format!(
                "this system cannot have a file named {name:?}: extract it on Linux or macOS"
            )));
        }
        Ok(self.path.join(name))
    }
}

pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::DirBuilderExt as _;
        fs::DirBuilder::new().mode(0o700).create(path)
    }
    #[cfg(not(unix))]
    fs::create_dir(path)
}

/// Creates a link, a pipe or a device.
#[cfg_attr(windows, expect(unused_variables))]
pub(super) fn create_special(path: &Path, entry: &Entry) -> io::Result<Created> {
    match entry.kind {
        // A socket is dead without the process that has made it.
        Kind::Socket => Ok(Created::Whole),
        Kind::Other(_) => Ok(Created::Nothing),
        #[cfg(target_os = "linux")]
        _ if rustix::process::geteuid().is_root() => {
            skep_tree::create_special(path, entry)?;
            apply(path, entry)
        }
        #[cfg(unix)]
        Kind::Symlink => std::os::unix::fs::symlink(entry.os_link(), path).map(|()| Created::Whole),
        _ => Ok(Created::Nothing),
    }
}

pub(super) fn apply(path: &Path, entry: &Entry) -> io::Result<Created> {
    #[cfg(target_os = "linux")]
    if rustix::process::geteuid().is_root() {
        // The export of a replica has the data's identity, which a container and exFAT cannot set.
        // A restore takes it from the backup's index.
        let identity = skep_model::identity::XATTR.as_bytes();
        let mut entry = entry.clone();
        entry.xattrs.retain(|xattr| xattr.name != identity);
        // NFS gives each file an attribute that no disk takes, and the NAS may be what has died.
        return match skep_tree::set_metadata(path, &entry, skep_tree::Unsupported::Fail) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                skep_tree::set_metadata(path, &entry, skep_tree::Unsupported::Skip)
                    .map(|()| Created::WithoutAttributes)
            }
            // Root in a container may set no trusted attribute, and a container's own files have those of overlayfs.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                entry
                    .xattrs
                    .retain(|xattr| !xattr.name.starts_with(b"trusted."));
                skep_tree::set_metadata(path, &entry, skep_tree::Unsupported::Skip)
                    .map(|()| Created::WithoutAttributes)
            }
            result => result.map(|()| Created::Whole),
        };
    }
    let seconds = u64::try_from(entry.mtime.seconds).unwrap_or(0);
    let modified = UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
    // FAT and Windows refuse some of this, and the content is what such a user came for.
    if let Some((file, modified)) = File::options()
        .read(true)
        .write(cfg!(windows))
        .open(path)
        .ok()
        .zip(modified)
    {
        let _ = file.set_modified(modified);
    }
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        // The user must be able to read and to delete what a container's user had.
        let own = if entry.kind == Kind::Directory {
            0o700
        } else {
            0o600
        };
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(entry.mode & 0o777 | own));
    }
    Ok(Created::Whole)
}
