//! Hashes the names and the contents of some trees, to detect later whether they have changed. Calls block.
//!
//! A small file counts by its bytes, so a program may write it again as it was. A larger one counts by
//! its size, its inode and the time of its last write. Owners and modes do not count, because many
//! entrypoints set them at each start.

use skep_tree::{Found, Kind, Order};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// A container's start waits for the walk, which must take well below a second on a Pi.
const NAMES_MAX: usize = 20_000;
/// The largest file whose bytes are read.
const FILE_BYTES_MAX: u64 = 256 << 10;
/// The most bytes that are read of all files together. Each file counts as a block at least.
const READ_BYTES_MAX: u64 = 2 << 20;
const BLOCK_BYTES: u64 = 4 << 10;

/// It can be compared only within one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    hash: u64,
}

#[derive(Default)]
struct Reader {
    hasher: DefaultHasher,
    names: usize,
    bytes_read: u64,
}

impl Fingerprint {
    /// Returns `None` if the trees have too many names, cannot be read, or change during the walk.
    pub(crate) fn of(places: &[PathBuf]) -> Option<Self> {
        let mut reader = Reader::default();
        for place in places {
            let parent = File::open(place.parent()?).ok()?;
            let top = Path::new(place.file_name()?);
            let mut visit = |found: &Found<'_, ()>| reader.add(found).map(Some);
            if !skep_tree::walk(&parent, top, Order::Sorted, &mut visit).ok()? {
                return None;
            }
        }
        Some(Self {
            hash: reader.hasher.finish(),
        })
    }
}

impl Reader {
    fn add(&mut self, found: &Found<'_, ()>) -> io::Result<()> {
        self.names += 1;
        if self.names > NAMES_MAX {
            return Err(io::Error::other("too many files"));
        }
        found.path.hash(&mut self.hasher);
        let cost = found.size().max(BLOCK_BYTES);
        let open = || found.pin()?.ok_or(io::Error::from(io::ErrorKind::NotFound));
        match found.kind() {
            Kind::File if cost <= FILE_BYTES_MAX && self.bytes_read + cost <= READ_BYTES_MAX => {
                self.bytes_read += cost;
                let mut bytes = Vec::new();
                open()?
                    .read()?
                    .take(FILE_BYTES_MAX)
                    .read_to_end(&mut bytes)?;
                bytes.hash(&mut self.hasher);
            }
            Kind::File => {
                let written = found.stat.stx_mtime;
                (
                    found.size(),
                    found.inode_key(),
                    written.tv_sec,
                    written.tv_nsec,
                )
                    .hash(&mut self.hasher);
            }
            Kind::Symlink => open()?.link()?.hash(&mut self.hasher),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{FileExt, PermissionsExt};
    use std::time::{Duration, SystemTime};

    #[test]
    fn only_names_and_contents_change_a_fingerprint() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        fs::write(data.join("schema"), "1").unwrap();
        let large = File::create(data.join("large")).unwrap();
        large.set_len(2 * FILE_BYTES_MAX).unwrap();
        large
            .set_modified(SystemTime::now() - Duration::from_secs(60))
            .unwrap();
        let take = || Fingerprint::of(std::slice::from_ref(&data)).unwrap();
        let before = take();

        fs::write(data.join("schema"), "1").unwrap();
        fs::write(data.join("pid"), "7").unwrap();
        assert_ne!(take(), before);
        fs::remove_file(data.join("pid")).unwrap();
        large
            .set_permissions(fs::Permissions::from_mode(0o600))
            .unwrap();
        assert_eq!(take(), before);

        fs::write(data.join("schema"), "2").unwrap();
        assert_ne!(take(), before);
        fs::write(data.join("schema"), "1").unwrap();
        large.write_all_at(b"x", 5).unwrap();
        assert_ne!(take(), before);
        assert_eq!(Fingerprint::of(&[dir.path().join("missing")]), None);
    }
}
