//! A volume's files as a tar archive, in both directions. All calls block.
//!
//! | module | job |
//! |---|---|
//! | `entries` | measures a tree, and writes its archive |
//! | `unpack` | builds the tree of an untrusted archive |
//! | `placement` | puts those files where the volume's mounts look for them |
//! | `scratch`, `list` | temporary directories beside the volumes, and lists in them |
//! | `memory` | a temporary directory that needs no disk |

mod entries;
mod list;
pub(crate) mod memory;
mod placement;
mod scratch;
mod unpack;

pub(crate) use entries::{append_tree, data_bytes};
pub(crate) use scratch::{Scratch, ScratchFile, check_room, room_of};

use super::{DATA, Volumes, check_name};
use crate::identity;
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The directory in a [`Scratch`] that has the layout of a volume's.
pub(super) const STAGED: &str = "volume";
/// Maximum directory depth, as for an image layer.
const DEPTH_MAX: usize = 256;

impl Scratch {
    /// Returns the directory that `stage` has filled.
    pub(crate) fn staged_data(&self) -> PathBuf {
        self.path(STAGED).join(DATA)
    }
}

impl Volumes {
    pub(crate) fn scratch(&self) -> io::Result<Scratch> {
        self.check_disk()
            .map_err(|error| io::Error::other(error.message))?;
        Scratch::create(&self.root)
    }

    /// Returns true if the volumes' disk can clone a file, and has `bytes` to spare.
    pub(crate) fn can_clone(&self, bytes: u64) -> bool {
        let disk = fs::File::open(&self.root).and_then(skep_tree::ctime::FileSystem::of);
        disk.is_ok_and(|disk| disk.may_have_reflinks()) && check_room(&self.root, bytes).is_ok()
    }

    /// Returns the directory with a volume's files.
    pub(crate) fn export_source(&self, name: &str) -> Result<PathBuf> {
        if self.get(name)?.options.is_empty() {
            return Ok(self.path(name));
        }
        let bound = self.bound_directory(name).map(|dir| resolve_symlinks(&dir));
        let bound = bound.filter(|dir| !self.root.starts_with(dir));
        let bound = bound.ok_or_else(|| mounts_other_storage(name))?;
        if let Some(disk) = Mounts::read().missing_mount(&bound) {
            return Err(Error::conflict(format!(
                "the disk of volume {name} is not mounted at {}: mount it",
                disk.display()
            )));
        }
        Ok(bound)
    }

    /// Fails if an import must not replace the volume's files, whoever uses them.
    pub(crate) fn check_replaceable(&self, name: &str, force: bool) -> Result<()> {
        check_name(name)?;
        if self
            .get(name)
            .is_ok_and(|volume| !volume.options.is_empty())
        {
            return Err(mounts_other_storage(name));
        }
        match fs::read_dir(self.path(name)).map(|mut all| all.next().is_some()) {
            Ok(true) if !force => Err(Error::conflict(format!(
                "volume {name} has files, which the import would delete: add --force, or choose another name"
            ))),
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(disk::io_error("read", &self.path(name), &e))
            }
            _ => Ok(()),
        }
    }

    /// Unpacks an archive, which may be compressed, and makes its files durable.
    pub(crate) fn stage(&self, archive: impl Read) -> io::Result<Scratch> {
        let mut scratch = self.scratch()?;
        let data = scratch.staged_data();
        fs::create_dir_all(&data)?;
        // Opened first, because `syncfs` reports the write errors since then.
        let root = File::open(&data)?;
        unpack::unpack(&mut skep_images::decompress(archive)?, &root, &mut scratch)?;
        rustix::fs::syncfs(&root)?;
        Ok(scratch)
    }

    /// Takes the identity from the files for the volume `name`, if they are a copy of another volume.
    /// The two go separate ways, so neither may pass for the other.
    pub(crate) fn separate_copy(&self, name: &str, staged: &Path) -> Result<()> {
        let Some(imported) = identity::read(staged) else {
            return Ok(());
        };
        let has_origin = |name: &str| {
            identity::read(&self.path(name)).is_some_and(|own| own.origin() == imported.origin())
        };
        // A volume that mounts a file server is left alone, because that may hang.
        let mut others = self.list().into_iter();
        let is_copy = !has_origin(name)
            && others.any(|other| other.options.is_empty() && has_origin(&other.name));
        if is_copy {
            identity::remove(staged).map_err(|error| disk::io_error("write", staged, &error))?;
        }
        Ok(())
    }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

fn too_deep() -> io::Error {
    invalid(format!("more than {DEPTH_MAX} directories deep"))
}

fn mounts_other_storage(name: &str) -> Error {
    Error::invalid(format!(
        "volume {name} mounts the storage that its driver options name: run tar there"
    ))
}
