//! Records that no other node can restore, which are therefore stored twice: as `NAME` and
//! `NAME.copy`. Reading one repairs either file from the other. Calls block on the disk.
//!
//! Invariant: `NAME` decides unless it is damaged, because it is written first.

use crate::damage;
use crate::disk::{self, Durability};
use crate::error::Result;
use serde::{Serialize, de::DeserializeOwned};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Returns the path of a record's copy.
pub fn copy_path(path: &Path) -> PathBuf {
    path.with_extension("copy")
}

/// Writes a record durably, and then its copy.
pub fn write<T: Serialize>(path: &Path, record: &T) -> Result<()> {
    let bytes = disk::encode(record)?;
    disk::write(path, &bytes, Durability::Synced)?;
    damage::resolve(path, "it was written anew");
    write_copy(&copy_path(path), &bytes);
    Ok(())
}

fn write_copy(copy: &Path, bytes: &[u8]) {
    match disk::write(copy, bytes, Durability::Synced) {
        Ok(()) => damage::resolve(copy, "it was copied again"),
        Err(error) => {
            log::warn!("{error}; the agent's next start makes this copy");
            // An outdated copy is worse than none.
            let _ = fs::remove_file(copy);
        }
    }
}

/// Reads a record. Returns `None` if it does not exist.
///
/// # Errors
/// Neither file can be read. The caller reports that, with what follows from it.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let copy = copy_path(path);
    match disk::read_with_bytes(path) {
        Ok(None) => {
            let _ = fs::remove_file(copy);
            Ok(None)
        }
        Ok(Some((record, bytes))) => {
            match disk::read_with_bytes::<T>(&copy) {
                Ok(Some((_, copied))) if copied == bytes => return Ok(Some(record)),
                Ok(_) => {}
                Err(_) => damage::report(&copy, "the original is intact"),
            }
            write_copy(&copy, &bytes);
            Ok(Some(record))
        }
        Err(error) => restore(path).map(Some).ok_or(error),
    }
}

/// Like [`read`], for a record that must exist: a missing file is restored too.
pub fn read_required<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    if path.exists() {
        read(path)
    } else {
        Ok(restore(path))
    }
}

/// Like [`read`], for a record that the node can run without. Reports its loss with `remedy`.
pub fn read_or_report<T: DeserializeOwned>(path: &Path, remedy: &str) -> Option<T> {
    read(path).unwrap_or_else(|error| {
        log::error!("{error}");
        damage::report(path, remedy);
        None
    })
}

fn restore<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let (record, bytes) = disk::read_with_bytes(&copy_path(path)).ok()??;
    match disk::write(path, &bytes, Durability::Synced) {
        Ok(()) => damage::repaired(path, "it was restored from its copy"),
        Err(error) => damage::report(path, format_args!("its copy is used instead: {error}")),
    }
    Some(record)
}

/// Removes a record and its copy durably, if they exist.
pub fn remove(path: &Path) -> Result<()> {
    for file in [&copy_path(path), path] {
        let removed = fs::remove_file(file);
        match removed.and_then(|()| file.parent().map_or(Ok(()), disk::sync_dir)) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                return Err(disk::io_error("remove", file, &e));
            }
            _ => damage::forget(file),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_original_decides_unless_it_is_damaged() {
        let dir = std::env::temp_dir().join(format!("skep-mirror-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("makes");
        let files = [dir.join("record"), dir.join("record.copy")];
        let record = |number: u8| disk::encode(&number).ok();
        let damaged = || Some(Vec::new());
        for (contents, expected) in [
            ([record(1), record(2)], Some(Some(1))),
            ([record(1), None], Some(Some(1))),
            ([record(1), damaged()], Some(Some(1))),
            ([damaged(), record(2)], Some(Some(2))),
            ([None, record(2)], Some(None)),
            ([damaged(), damaged()], None),
            ([damaged(), None], None),
        ] {
            remove(&files[0]).expect("removes");
            for (file, bytes) in files.iter().zip(&contents) {
                bytes
                    .iter()
                    .for_each(|it| fs::write(file, it).expect("writes"));
            }
            assert_eq!(read::<u8>(&files[0]).ok(), expected, "{contents:?}");
            for file in files.iter().filter(|_| expected.is_some()) {
                assert_eq!(disk::read_record(file).ok(), expected, "{contents:?}");
            }
        }
        let _ = fs::remove_dir_all(&dir);
    }
}
