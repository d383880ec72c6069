//! The checks of the fuzz targets `replica` and `primary`: each side of a round reads any bytes as
//! the other side's. Each check panics if an invariant is broken, and returns how far the side got,
//! so that the tests can tell that the seeds are valid.

use crate::blocks::digest;
use crate::manifest::Mark;
use crate::wire::{self, Reply, Wire};
use crate::{Check, Epoch, Pause, Progress, Source, Store, disk, send_round};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The volumes that the replica admits.
const VOLUMES: [&str; 2] = ["a", "b"];
/// The most rounds of one input. Later rounds meet committed and staged data.
const ROUNDS_MAX: usize = 4;
/// The primary's epoch. It follows that of the seeds' replicas, as after a failover.
const EPOCH: Epoch = Epoch {
    volume: 7,
    number: 2,
    id: 2,
};

/// Feeds a replica with a primary's bytes, and builds what it has committed. Returns the number of
/// rounds that succeeded.
pub fn replica_side(input: &[u8]) -> usize {
    let scratch = Scratch::new();
    let root = scratch.writable.join("store");
    let store = Store::open(&root).expect("an empty store opens");
    let admit = |name: &str, _| {
        if VOLUMES.contains(&name) {
            Ok(())
        } else {
            Err("no such volume".to_owned())
        }
    };
    let mut peer = Peer { unread: input };
    let mut succeeded = 0;
    let mut is_settled = false;
    for _ in 0..ROUNDS_MAX {
        if peer.unread.is_empty() {
            break;
        }
        is_settled = store.receive_round(&mut peer, &admit).is_ok();
        succeeded += usize::from(is_settled);
    }
    let restarted = Store::open(&root).expect("the store opens again");
    if is_settled {
        for (name, position) in store.list().into_iter().filter(|(_, at)| at.is_some()) {
            assert_eq!(
                restarted.list().get(&name),
                Some(&position),
                "a round was lost"
            );
        }
    }
    for name in VOLUMES {
        // The kernel may refuse what the primary has described, such as an extended attribute.
        let _ = restarted.build_tree(name, &scratch.writable.join(name));
    }
    scratch.assert_rest_is_untouched();
    succeeded
}

/// Feeds a primary with a replica's bytes. The first byte selects the kind of check. Returns whether
/// the round succeeded.
pub fn primary_side(input: &[u8]) -> bool {
    let Some((selector, frames)) = input.split_first() else {
        return false;
    };
    let check = if selector % 2 == 0 {
        Check::Timestamps
    } else {
        Check::Contents
    };
    let scratch = Scratch::new();
    let source = Source::new("a", &scratch.volume, &scratch.writable.join("state"), EPOCH);
    let frames = with_valid_checksums(frames);
    let mut peer = Peer { unread: &frames };
    let outcome = send_round(
        &mut [source],
        &mut peer,
        &mut NoWriters,
        check,
        &Progress::default(),
    );
    if let Ok(outcome) = &outcome {
        let files: Vec<_> = outcome.volumes.iter().map(|volume| volume.files).collect();
        assert_eq!(
            files,
            [Scratch::VOLUME_FILES],
            "the replica hid a file from the primary"
        );
    }
    scratch.assert_rest_is_untouched();
    outcome.is_ok()
}

/// Recomputes the checksums of each manifest that a replica sends whole, and of the marks that refer
/// to it. Otherwise no mutated record would reach the index. What is no frame stays as it is.
fn with_valid_checksums(input: &[u8]) -> Vec<u8> {
    let mut peer = Peer { unread: input };
    let mut output = Vec::new();
    let mut checksums = BTreeMap::new();
    loop {
        let rest = peer.unread;
        let mut wire = Wire::new(&mut peer);
        let Ok(mut reply) = wire.receive::<Reply>() else {
            output.extend_from_slice(rest);
            return output;
        };
        let mut data = wire.data().to_vec();
        match &mut reply {
            Reply::Data(0) => checksums.extend(seal_records(&mut data)),
            Reply::Manifest { committed, end } => {
                for Mark { offset, checksum } in [committed, end] {
                    *checksum = checksums.get(offset).copied().unwrap_or(*checksum);
                }
            }
            _ => {}
        }
        wire::encode(&mut output, &reply, &data).expect("a decoded reply encodes");
    }
}

/// Writes the checksum of each record of a manifest. Returns them by the offset of the record's end.
fn seal_records(manifest: &mut [u8]) -> Vec<(u32, [u8; 8])> {
    let total = manifest.len();
    let mut rest = manifest;
    let mut checksum = [0; 8];
    let mut sealed = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk_mut()
        && let Some((body, tail)) = tail.split_at_mut_checked(u32::from_le_bytes(*length) as usize)
        && let Some((stored, tail)) = tail.split_first_chunk_mut()
    {
        checksum = digest(&[&checksum, body]);
        *stored = checksum;
        sealed.push(((total - tail.len()) as u32, checksum));
        rest = tail;
    }
    sealed
}

/// The other side, which has said all that it will say and ignores what it is sent.
struct Peer<'a> {
    unread: &'a [u8],
}

impl Read for Peer<'_> {
    /// Yields one byte at a time, so that one round's buffer takes nothing of the next round.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.unread).take(1).read(buffer)
    }
}

impl Write for Peer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct NoWriters;

impl Pause for NoWriters {
    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        Ok(None)
    }

    fn thaw(&mut self) -> bool {
        true
    }
}

/// A temporary directory, in memory because a round syncs often. Only `writable` may change.
struct Scratch {
    top: PathBuf,
    writable: PathBuf,
    /// The primary's data. For the replica it is what the seeds' symbolic links point at.
    volume: PathBuf,
    before: BTreeMap<PathBuf, String>,
}

impl Scratch {
    /// The inodes in `volume`.
    const VOLUME_FILES: u64 = 4;

    fn new() -> Self {
        let random = disk::random().expect("the kernel has randomness");
        let top = PathBuf::from(format!("/dev/shm/skep-fuzz-{random:016x}"));
        let mut scratch = Self {
            writable: top.join("writable"),
            volume: top.join("volume"),
            top,
            before: BTreeMap::new(),
        };
        scratch.create().expect("/dev/shm can be written");
        scratch.before = scratch.describe_rest();
        scratch
    }

    fn create(&self) -> io::Result<()> {
        // An input may describe devices and setuid files, which no other user must reach.
        DirBuilder::new().mode(0o700).create(&self.top)?;
        fs::create_dir(&self.writable)?;
        fs::create_dir_all(self.volume.join("dir"))?;
        fs::write(self.volume.join("dir/small"), "small")?;
        fs::hard_link(self.volume.join("dir/small"), self.volume.join("hard"))?;
        std::os::unix::fs::symlink("../../volume/hard", self.volume.join("soft"))?;
        // A file of more than one chunk is compared by the hashes of its blocks.
        File::create(self.volume.join("large"))?.write_all_at(b"large", 300_000)
    }

    /// Describes all that lies outside `writable`.
    fn describe_rest(&self) -> BTreeMap<PathBuf, String> {
        let mut found = BTreeMap::new();
        let mut pending = vec![self.top.clone()];
        while let Some(path) = pending.pop() {
            if path.symlink_metadata().is_ok_and(|stat| stat.is_dir()) {
                let entries = fs::read_dir(&path).expect("a directory can be read");
                let paths = entries.map(|entry| entry.expect("an entry can be read").path());
                pending.extend(paths.filter(|path| *path != self.writable));
            }
            let description = describe(&path);
            found.insert(path, description);
        }
        found
    }

    fn assert_rest_is_untouched(&self) {
        assert_eq!(
            self.describe_rest(),
            self.before,
            "the round wrote outside its directory"
        );
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = disk::remove_tree(&self.top);
    }
}

/// The ctime alone could miss a change within one tick of the kernel's clock.
fn describe(path: &Path) -> String {
    let stat = path.symlink_metadata().expect("the file still exists");
    let content: [u8; 8] = if stat.is_file() {
        digest(&[&fs::read(path).expect("the file can be read")])
    } else {
        [0; 8]
    };
    let identity = (
        stat.ino(),
        stat.nlink(),
        stat.mode(),
        stat.uid(),
        stat.gid(),
    );
    let times = (
        stat.mtime(),
        stat.mtime_nsec(),
        stat.ctime(),
        stat.ctime_nsec(),
    );
    format!("{identity:?} {times:?} {content:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seed(name: &str) -> Vec<u8> {
        let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fuzz/seeds");
        fs::read(format!("{seeds}/{name}")).expect(name)
    }

    #[test]
    fn the_seeds_are_whole_rounds() {
        for (name, rounds) in [
            ("replica/first", 1),
            ("replica/changed", 2),
            ("replica/verified", 2),
        ] {
            assert_eq!(replica_side(&seed(name)), rounds, "{name}");
        }
        for name in ["primary/empty", "primary/failover", "primary/verified"] {
            assert!(primary_side(&seed(name)), "{name}");
        }
    }

    #[test]
    fn a_mutated_record_passes_the_manifests_checksums() {
        let mut input = seed("primary/failover");
        let name = input.windows(4).position(|bytes| bytes == b"soft");
        input[name.expect("the manifest has the link's name")] = b'l';
        assert!(primary_side(&input));
    }
}
