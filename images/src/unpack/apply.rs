//! Writes a layer's entries into a directory in overlayfs format: a whiteout is a 0/0 character
//! device, and an opaque directory has the overlayfs xattr. As in Docker, owners, modes (with
//! setuid and setgid), timestamps, device nodes and file capabilities are preserved. Xattrs that
//! would control overlayfs are never taken from an archive.

use super::dedup::DedupSources;
use super::entry::{Access, Overwrite, Target, node_type};
use super::safe_root::{PathComponents, RootDir, join_components, normalize_name};
use crate::error::{self, Error, Result};
use crate::limits::{COPY_BUFFER_BYTES, DEFERRED_BYTES_MAX};
use rustix::{
    fs::{AtFlags, Dir, FileType, Mode, XattrFlags},
    io::Errno,
};
use skep_tree::{Body, Entry, Kind, Time, Writeback, Xattr};
use std::{
    io::{self, Read, Write},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::Arc,
};

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
/// Prefix of AUFS metadata files, which old Docker layers contain.
const AUFS_META_PREFIX: &[u8] = b".wh..wh.";
const OPAQUE_XATTR: &str = "trusted.overlay.opaque";
/// Mode of a directory that has no entry in any layer, as in Docker.
const IMPLIED_MODE: u32 = 0o755;

/// The content of an entry.
pub(super) enum Content<'a, 'tar> {
    /// It is stored as it is, from `offset` in the tar.
    Whole {
        offset: u64,
        body: &'a mut dyn Read,
    },
    Sparse(&'a mut Body<'tar>),
}

/// A layer directory being populated.
pub(crate) struct LayerWriter {
    root: RootDir,
    /// The lower layers, nearest first. They supply the metadata of directories that have no entry
    /// in this layer.
    lower_layers: Vec<RootDir>,
    dedup_sources: DedupSources,
    /// The last parent directory, cached because entries are grouped by directory.
    last_parent: Option<(PathComponents, OwnedFd)>,
    /// Directories whose timestamps are set at the end.
    deferred: Vec<(PathComponents, Time)>,
    deferred_bytes: usize,
    root_is_opaque: bool,
    size: u64,
    buffer: Vec<u8>,
    writeback: Writeback,
}

impl LayerWriter {
    pub(crate) fn new(
        root: RootDir,
        lower_layers: Vec<RootDir>,
        dedup_sources: DedupSources,
    ) -> Result<Self> {
        let mut tree = Self {
            root,
            lower_layers,
            dedup_sources,
            last_parent: None,
            deferred: Vec::new(),
            deferred_bytes: 0,
            root_is_opaque: false,
            size: 0,
            writeback: Writeback::default(),
            buffer: vec![0; COPY_BUFFER_BYTES],
        };
        tree.copy_lower_metadata(&[], &tree.root.open_dir(&[])?)?;
        Ok(tree)
    }

    pub(super) fn unpack_entry(&mut self, entry: &Entry, content: Content<'_, '_>) -> Result<()> {
        let mut path = normalize_name(&entry.path)?;
        let Some(name) = path.pop() else {
            return self.set_root_metadata(entry);
        };
        if name == OPAQUE_WHITEOUT {
            return self.mark_opaque(&path);
        }
        if name.starts_with(AUFS_META_PREFIX) {
            return Ok(());
        }
        let hidden = name.strip_prefix(WHITEOUT_PREFIX);
        if let Some(hidden) = hidden {
            check_whiteout_name(hidden)?;
            if !self.exists_in_lower(&path, hidden) {
                // Skip it, because overlayfs shows a whiteout that hides nothing as a device.
                return Ok(());
            }
        }
        let parent = self.open_parent(&path)?;
        let result = match hidden {
            Some(hidden) => create_whiteout(layer_target(parent.as_fd(), hidden)),
            None => self.create_entry(&path, layer_target(parent.as_fd(), &name), entry, content),
        };
        self.last_parent = Some((path, parent));
        result
    }

    /// Applies the deferred changes. Returns the total size of the files in bytes.
    pub(crate) fn finish(mut self) -> Result<u64> {
        if self.root_is_opaque {
            self.whiteout_all_lower()?;
        }
        while let Some((path, mtime)) = self.deferred.pop() {
            // A later entry may have replaced the directory, in which case there is nothing to set.
            if let Ok(dir) = self.root.open_dir_nofollow(&path) {
                rustix::fs::futimens(&dir, &mtime.into())?;
            }
        }
        self.writeback.finish()?;
        Ok(self.size)
    }

    /// Opens an entry's parent directory, creating it if the archive has no entry for it.
    fn open_parent(&mut self, path: &[Vec<u8>]) -> Result<OwnedFd> {
        if let Some((recent, fd)) = self.last_parent.take()
            && recent == path
        {
            return Ok(fd);
        }
        match self.root.open_dir(path) {
            Err(Errno::NOENT | Errno::NOTDIR) => self.create_implied_dirs(path),
            result => result.map_err(|e| parent_error(path, e)),
        }
    }

    fn create_implied_dirs(&mut self, path: &[Vec<u8>]) -> Result<OwnedFd> {
        let mut above = self.root.open_dir(&[])?;
        for (depth, name) in path.iter().enumerate() {
            let current = path.get(..=depth).unwrap_or(path);
            let target = layer_target(above.as_fd(), name);
            above = match self.root.open_dir(current) {
                Ok(fd) => fd,
                // The layer deletes the lower directory and starts a new one.
                Err(Errno::NOTDIR) if target.is_whiteout() => {
                    rustix::fs::unlinkat(&above, name.as_slice(), AtFlags::empty())?;
                    let created = self.create_implied_dir(target, current)?;
                    set_opaque(created.as_fd())?;
                    created
                }
                Err(Errno::NOTDIR) => return Err(parent_error(path, Errno::NOTDIR)),
                Err(Errno::NOENT) => {
                    let created = self.create_implied_dir(target, current)?;
                    self.copy_lower_metadata(current, &created)?;
                    created
                }
                Err(e) => return Err(parent_error(current, e)),
            };
        }
        Ok(above)
    }

    /// Creates and opens the directory at `path`, which has no entry in the archive. Fails if the
    /// name exists, for example as a dangling symlink.
    fn create_implied_dir(&self, target: Target<'_>, path: &[Vec<u8>]) -> Result<OwnedFd> {
        let mode = Mode::from_raw_mode(IMPLIED_MODE);
        // Open it from the root, which enforces the depth limit.
        let dir = rustix::fs::mkdirat(target.parent, target.name, mode)
            .and_then(|()| self.root.open_dir(path))
            .map_err(|e| parent_error(path, e))?;
        // The umask applied to `mkdirat`.
        rustix::fs::fchmod(&dir, mode)?;
        Ok(dir)
    }

    /// Copies a directory's mode, owner and mtime from the lower layers, so that creating it
    /// implicitly does not change the merged view.
    fn copy_lower_metadata(&mut self, path: &[Vec<u8>], to: &OwnedFd) -> Result<()> {
        let lower = self
            .lower_layers
            .iter()
            .find_map(|parent| parent.open_dir_nofollow(path).ok());
        let Some(lower) = lower else {
            rustix::fs::fchmod(to, Mode::from_raw_mode(IMPLIED_MODE))?;
            return Ok(());
        };
        let stat = rustix::fs::fstat(&lower)?;
        let access = Access {
            owner: Some((stat.st_uid, stat.st_gid)),
            mode: stat.st_mode & 0o7777,
        };
        access.apply(to.as_fd())?;
        #[allow(
            clippy::useless_conversion,
            reason = "its type differs between targets"
        )]
        let mtime = Time {
            seconds: i64::from(stat.st_mtime),
            nanos: u32::try_from(stat.st_mtime_nsec).unwrap_or(0),
        };
        self.defer_mtime(path.to_vec(), mtime);
        Ok(())
    }

    fn set_root_metadata(&mut self, entry: &Entry) -> Result<()> {
        if entry.kind != Kind::Directory {
            return Err(Error::invalid("the root itself can only be a directory"));
        }
        let root = self.root.open_dir(&[])?;
        set_metadata(root.as_fd(), entry)?;
        self.defer_mtime(PathComponents::new(), entry.mtime);
        Ok(())
    }

    fn mark_opaque(&mut self, path: &[Vec<u8>]) -> Result<()> {
        if path.is_empty() {
            self.root_is_opaque = true;
            return Ok(());
        }
        set_opaque(self.open_parent(path)?.as_fd())
    }

    /// Returns true if any lower layer has `name`, even as a whiteout.
    fn exists_in_lower(&self, path: &[Vec<u8>], name: &[u8]) -> bool {
        self.lower_layers.iter().any(|parent| {
            let dir = parent.open_dir_nofollow(path);
            dir.is_ok_and(|dir| rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok())
        })
    }

    /// Creates a whiteout for each top-level name of the lower layers, because overlayfs never
    /// treats a layer's root as opaque.
    fn whiteout_all_lower(&mut self) -> Result<()> {
        for parent in &self.lower_layers {
            for entry in Dir::read_from(parent.fd())? {
                let entry = entry?;
                match entry.file_name().to_bytes() {
                    b"." | b".." => {}
                    name => create_whiteout(layer_target(self.root.fd(), name))?,
                }
            }
        }
        Ok(())
    }

    fn create_entry(
        &mut self,
        path: &[Vec<u8>],
        target: Target<'_>,
        entry: &Entry,
        content: Content<'_, '_>,
    ) -> Result<()> {
        let kind = entry.kind;
        if kind == Kind::Directory {
            return self.create_dir(path, target, entry);
        }
        if kind == Kind::File {
            return match content {
                Content::Whole { offset, body } => {
                    self.create_file(path, target, entry, offset, body)
                }
                Content::Sparse(body) => self.create_sparse_file(target, entry, body),
            };
        }
        if kind == Kind::HardLink {
            return self.create_hard_link(target, entry);
        }
        if kind == Kind::Symlink {
            if entry.link.is_empty() || entry.link.contains(&0) {
                return Err(Error::invalid("a symbolic link without a usable target"));
            }
            target.create_symlink(&entry.link, access(entry).owner)?;
            // Docker counts the length of a symlink's target as its size.
            self.size += entry.link.len() as u64;
        } else {
            let node = node_type(kind).ok_or_else(|| {
                Error::invalid(format!(
                    "unhandled tar header type {}",
                    kind.flag().unwrap_or_default()
                ))
            })?;
            target.create_node(node, entry.device, access(entry))?;
        }
        Ok(target.set_mtime(entry.mtime)?)
    }

    fn create_dir(&mut self, path: &[Vec<u8>], target: Target<'_>, entry: &Entry) -> Result<()> {
        let was_hidden = target.is_whiteout();
        target.create_dir()?;
        let dir = target.open_dir()?;
        set_metadata(dir.as_fd(), entry)?;
        if was_hidden {
            set_opaque(dir.as_fd())?;
        }
        let mut dir_path = path.to_vec();
        dir_path.push(target.name.to_vec());
        self.defer_mtime(dir_path, entry.mtime);
        Ok(())
    }

    fn create_file(
        &mut self,
        path: &[Vec<u8>],
        target: Target<'_>,
        entry: &Entry,
        offset: u64,
        body: &mut dyn Read,
    ) -> Result<()> {
        let Target { parent, name, .. } = target;
        let mut candidate = self
            .dedup_sources
            .find_link_candidate(path, parent, name, entry);
        if let Some(candidate) = &mut candidate
            && candidate.matches(body)?
            && candidate.link(parent, name)
        {
            self.size += entry.size;
            return Ok(());
        }
        let sources = &self.dedup_sources;
        let reflink = sources.find_reflink_source(path, name, entry);
        let file = if reflink.is_none()
            && let Some(file) = sources.link_staged(parent, name, entry, offset)
        {
            while body.read(&mut self.buffer)? > 0 {}
            self.size += entry.size;
            Arc::new(file)
        } else {
            let file = Arc::new(target.create_file()?);
            self.writeback.wrote(&file, 0)?;
            if let Some(candidate) = candidate {
                self.size += candidate.write_consumed(&mut self.writeback.writer(&file))?;
            } else if let Some(source) = reflink {
                self.size += source.write_file(&file, body, &mut self.writeback)?;
            }
            while let count @ 1.. = body.read(&mut self.buffer)? {
                let bytes = self.buffer.get(..count).unwrap_or_default();
                self.writeback.writer(&file).write_all(bytes)?;
                self.size += count as u64;
            }
            file
        };
        set_metadata(file.as_fd(), entry)?;
        Ok(rustix::fs::futimens(&file, &entry.mtime.into())?)
    }

    /// It shares nothing with other layers, because a comparison would have to read its holes.
    fn create_sparse_file(
        &mut self,
        target: Target<'_>,
        entry: &Entry,
        body: &mut Body<'_>,
    ) -> Result<()> {
        let file = Arc::new(target.create_file()?);
        body.write_to(&file, &mut self.writeback)?;
        self.size += body.data_bytes();
        set_metadata(file.as_fd(), entry)?;
        Ok(rustix::fs::futimens(&file, &entry.mtime.into())?)
    }

    fn create_hard_link(&self, target: Target<'_>, entry: &Entry) -> Result<()> {
        let display = String::from_utf8_lossy(&entry.link).into_owned();
        let invalid =
            |reason: &str| Error::invalid(format!("invalid hardlink to {display:?}: {reason}"));
        let mut path = normalize_name(&entry.link).map_err(|e| invalid(&e.message))?;
        let Some(name) = path.pop() else {
            return Err(invalid("it is the root"));
        };
        let parent = self
            .root
            .open_dir(&path)
            .map_err(|e| invalid(&errno_message(e)))?;
        let source = layer_target(parent.as_fd(), &name);
        if source.is_dir() {
            return Err(invalid("it is a directory"));
        }
        target.create_hard_link(source).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => invalid("no such file in this layer"),
            // Not caused by the archive, for example a full disk.
            _ => e.into(),
        })
    }

    fn defer_mtime(&mut self, path: PathComponents, mtime: Time) {
        let bytes = path
            .iter()
            .map(|name| name.len() + size_of::<Vec<u8>>())
            .sum::<usize>();
        if self.deferred_bytes + bytes <= DEFERRED_BYTES_MAX {
            self.deferred_bytes += bytes;
            self.deferred.push((path, mtime));
        }
    }
}

/// Returns a target in a layer, where a later entry replaces any earlier one.
fn layer_target<'a>(parent: BorrowedFd<'a>, name: &'a [u8]) -> Target<'a> {
    Target {
        parent,
        name,
        overwrite: Overwrite::Anything,
    }
}

fn access(entry: &Entry) -> Access {
    Access {
        owner: Some((entry.uid, entry.gid)),
        mode: entry.mode,
    }
}

/// Hides the content that the lower layers have in this directory.
fn set_opaque(dir: BorrowedFd<'_>) -> Result<()> {
    Ok(rustix::fs::fsetxattr(
        dir,
        OPAQUE_XATTR,
        b"y",
        XattrFlags::empty(),
    )?)
}

fn check_whiteout_name(name: &[u8]) -> Result<()> {
    match name {
        b"" | b"." | b".." => Err(Error::invalid("a whiteout without a name to hide")),
        _ => Ok(()),
    }
}

/// Hides the name in the lower layers. An entry of that name in this layer stays, because a
/// whiteout applies only to lower layers, regardless of entry order.
fn create_whiteout(target: Target<'_>) -> Result<()> {
    let Target { parent, name, .. } = target;
    match rustix::fs::mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), 0) {
        Err(Errno::EXIST) if target.is_dir() => set_opaque(target.open_dir()?.as_fd()),
        Err(Errno::EXIST) => Ok(()),
        result => Ok(result?),
    }
}

/// Sets the owner, mode and xattrs of an open file or directory. The xattrs are set last, because
/// changing the owner clears capabilities.
fn set_metadata(fd: BorrowedFd<'_>, entry: &Entry) -> Result<()> {
    access(entry).apply(fd)?;
    set_xattrs(fd, entry).map_err(|(name, errno)| {
        let name = String::from_utf8_lossy(name);
        Error::from(errno).within(format_args!("extended attribute {name}"))
    })
}

/// Sets the allowed xattrs of an open file or directory. An error has the name of the one that failed.
pub(super) fn set_xattrs<'a>(
    fd: BorrowedFd<'_>,
    entry: &'a Entry,
) -> std::result::Result<(), (&'a [u8], Errno)> {
    for Xattr { name, value } in &entry.xattrs {
        if !is_allowed_xattr(name) {
            continue;
        }
        match rustix::fs::fsetxattr(fd, name.as_slice(), value, XattrFlags::empty()) {
            // The file system does not support this xattr. Docker ignores that too.
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(Errno::PERM) if name.starts_with(b"user.") => {}
            Err(errno) => return Err((name, errno)),
        }
    }
    Ok(())
}

/// Returns true for capabilities, ACLs and `user.` xattrs other than overlayfs's own. `trusted.` is
/// excluded, because an archive could redirect overlayfs to other files. Other `security.` xattrs
/// are excluded, because security labels are up to the host.
pub(super) fn is_allowed_xattr(name: &[u8]) -> bool {
    let is_user_xattr = name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
    let allowed: [&[u8]; 3] = [
        b"security.capability",
        b"system.posix_acl_access",
        b"system.posix_acl_default",
    ];
    (is_user_xattr || allowed.contains(&name)) && !name.contains(&0)
}

fn errno_message(e: Errno) -> String {
    Error::from(e).message
}

/// Builds the error for an unusable parent directory. It blames the archive, except for disk and
/// resource errors.
fn parent_error(path: &[Vec<u8>], e: Errno) -> Error {
    let display = String::from_utf8_lossy(&join_components(path)).into_owned();
    let kind = match e {
        Errno::NOSPC | Errno::IO | Errno::ROFS | Errno::DQUOT | Errno::MFILE => {
            error::Kind::Internal
        }
        _ => error::Kind::Invalid,
    };
    Error {
        kind,
        message: format!("its directory {display:?}: {}", errno_message(e)),
    }
}
