//! The routes through which a night, and a restore from a laptop, reach the backups on this board's
//! disk. The files are encrypted before they get here.
//!
//! Invariant: nothing is written below the mount point of a disk that is not mounted.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::images::blocking_io::{BodyReader, stream_writes};
use rustix::fs::StatVfs;
use skep_backend::System;
use skep_backup::destination::{Directory, FILE_BYTES_MAX, Files as _};
use skep_base::error::{Error, Result};
use skep_base::files::resolve_symlinks;
use skep_base::mount_check::Mounts;
use skep_base::threads::unblock;
use skep_types::nightly::{BackupDirectory, DIRECTORY_PATH, FILE_PATH};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// With this file in a directory, the owner allows backups there although it is on no disk.
const CONSENT_FILE: &str = ".skep-without-disk";
const READ_BYTES: usize = 256 << 10;
const TMPFS_MAGIC: i128 = 0x0102_1994;

pub(crate) fn routes<B: System>(router: &mut Router<B>) {
    router.get(DIRECTORY_PATH, describe);
    router.get(FILE_PATH, read);
    router.post(FILE_PATH, write);
    router.delete(FILE_PATH, remove);
}

/// The directory that a request names. Its methods block.
struct Place {
    path: PathBuf,
    /// The mount point at which the caller expects its disk. Empty for any.
    disk: String,
    data_dir: PathBuf,
}

impl Place {
    fn of<B: System>(call: &Call<B>) -> impl Future<Output = Result<Self>> + Send + use<B> {
        let node = call.node.clone();
        let path = PathBuf::from(call.query.text("dir"));
        let disk = call.query.text("disk").to_owned();
        async move {
            if !path.is_absolute() || path.iter().any(|part| part == "..") {
                return Err(Error::invalid(
                    "name the directory of the backups by its absolute path, without ..",
                ));
            }
            let data_dir = PathBuf::from(node.info().await.data_dir.as_str());
            let resolve = move || Self {
                path: resolve_symlinks(&path),
                disk,
                data_dir: resolve_symlinks(&data_dir),
            };
            Ok(unblock(resolve).await)
        }
    }

    fn refusal(&self, mounts: &Mounts) -> Option<String> {
        let path = self.path.display();
        let found = mounts.mount_point_of(&self.path);
        let expected = (!self.disk.is_empty()).then(|| Path::new(&self.disk));
        let missing = mounts.missing_mount(&self.path);
        if let Some(point) = missing.or(expected.filter(|point| found != Some(*point))) {
            let point = point.display();
            return Some(format!(
                "no disk is mounted at {point}: plug it in, and mount it"
            ));
        }
        if self.path.starts_with(self.data_dir.join("volumes")) {
            return Some(format!(
                "{path} is among the volumes, which the backup is to protect: name a directory on another disk"
            ));
        }
        (found.is_none() && !self.path.join(CONSENT_FILE).exists()).then(|| {
            format!(
                "{path} is on the board's own card, where a backup dies with the data: mount a disk \
                 there, and add it to /etc/fstab. To use the card anyway, create the file {path}/{CONSENT_FILE}"
            )
        })
    }

    fn warning(&self) -> Option<String> {
        let existing = self.path.ancestors().find(|path| path.exists())?;
        let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
        let path = self.path.display();
        if i128::from(rustix::fs::statfs(existing).ok()?.f_type) == TMPFS_MAGIC {
            return Some(format!(
                "{path} is in memory, so a reboot deletes the backups"
            ));
        }
        let own = [self.data_dir.clone(), self.data_dir.join("volumes")];
        let is_shared = own.iter().any(|own| device(own) == device(existing));
        is_shared
            .then(|| format!("{path} is on the same disk as the board's data, and dies with it"))
    }

    fn checked(&self) -> Result<Directory> {
        match self.refusal(&Mounts::read()) {
            Some(refusal) => Err(Error::conflict(refusal)),
            None => Ok(Directory::new(&self.path)),
        }
    }
}

fn failed(error: impl ToString) -> Error {
    Error::internal(error.to_string())
}

async fn describe<B: System>(call: Call<B>) -> Result<Reply> {
    let place = Place::of(&call).await?;
    let described = unblock(move || {
        // This look makes the system mount a disk that it mounts on demand.
        let has_backups = Directory::new(&place.path).has_backups().map_err(failed)?;
        let mounts = Mounts::read();
        let disk = mounts.mount_point_of(&place.path);
        let space = place
            .path
            .ancestors()
            .find_map(|path| rustix::fs::statvfs(path).ok());
        let bytes = |blocks: fn(&StatVfs) -> u64| {
            space
                .as_ref()
                .map_or(0, |space| blocks(space).saturating_mul(space.f_frsize))
        };
        Ok::<_, Error>(BackupDirectory {
            disk_bytes: bytes(|space| space.f_blocks),
            free_bytes: bytes(|space| space.f_bavail),
            path: place.path.display().to_string(),
            disk: disk
                .map(|disk| disk.display().to_string())
                .unwrap_or_default(),
            takes_repositories: true,
            has_backups,
            refusal: place.refusal(&mounts),
            warning: place.warning(),
        })
    });
    Ok(response::json(&described.await?))
}

async fn read<B: System>(call: Call<B>) -> Result<Reply> {
    let place = Place::of(&call).await?;
    let name = call.query.text("name").to_owned();
    let opened = unblock(move || {
        // Without its disk, a night must not conclude that there are no backups.
        let directory = match place.disk.as_str() {
            "" => Directory::new(&place.path),
            _ => place.checked()?,
        };
        directory.open(&name).map_err(failed)
    });
    let Some(mut file) = opened.await? else {
        return Ok(response::no_content());
    };
    if call.query.flag("probe") {
        return Ok(response::binary(Vec::new()));
    }
    let offset = call.query.number("offset")?.map_or(0, i64::unsigned_abs);
    let length = call
        .query
        .number("length")?
        .map_or(FILE_BYTES_MAX, i64::unsigned_abs);
    let chunks = stream_writes(move |to| {
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        let mut part = io::BufReader::with_capacity(READ_BYTES, file.take(length));
        io::copy(&mut part, to).map(drop).map_err(failed)
    });
    Ok(response::streaming("application/octet-stream", chunks))
}

async fn write<B: System>(call: Call<B>) -> Result<Reply> {
    let place = Place::of(&call).await?;
    let name = call.query.text("name").to_owned();
    let mut content = BodyReader::for_file(call.into_reader());
    let written = unblock(move || {
        let written = place
            .checked()
            .map(|directory| directory.write(&name, &mut content));
        // A client that is still sending would see a closed connection in place of the reason.
        let _ = io::copy(&mut content, &mut io::sink());
        written
    });
    match written.await? {
        Ok(()) => Ok(response::no_content()),
        // The client deletes older backups after this status, so no other error may have it.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let mut reply = response::from_error(&failed(error));
            *reply.status_mut() = hyper::StatusCode::INSUFFICIENT_STORAGE;
            Ok(reply)
        }
        Err(error) => Err(failed(error)),
    }
}

async fn remove<B: System>(call: Call<B>) -> Result<Reply> {
    let place = Place::of(&call).await?;
    let name = call.query.text("name").to_owned();
    unblock(move || place.checked()?.delete(&name).map_err(failed)).await?;
    Ok(response::no_content())
}
