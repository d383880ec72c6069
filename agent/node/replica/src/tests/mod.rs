//! A primary and a replica, joined by a socket pair. These tests need root.

mod damage;
mod disks;
mod faults;
mod pauses;
mod points;
mod rounds;
mod trees;

pub(crate) use disks::before_write;

use crate::*;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::{fs::FileExt, net::UnixStream};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use trees::{Random, Tree, describe};

const EPOCH: Epoch = Epoch {
    volume: 7,
    number: 1,
    id: 1,
};
const NAMES: [&str; 2] = ["a", "b"];
const MB: u64 = 1 << 20;
/// Longer than a tick of the kernel's clock, and short enough for stamps to matter in a test.
const RECENT: Duration = Duration::from_millis(30);

/// Waits until stamps vouch for all that has been written.
fn age() {
    std::thread::sleep(RECENT * 2);
}

/// Writes random bytes into a file, which it creates if necessary.
fn patch(path: &Path, offset: u64, length: u64) {
    let bytes = Random {
        state: disk::random().unwrap(),
    }
    .bytes(length);
    disk::open_rw(path)
        .unwrap()
        .write_all_at(&bytes, offset)
        .unwrap();
}

#[track_caller]
fn assert_fails<T, E: ToString>(result: Result<T, E>, text: &str) {
    let error = result.err().expect("an error").to_string();
    assert!(error.contains(text), "{error}");
}

/// The containers of a round.
struct Writers<'a> {
    before_freeze: Box<dyn FnMut() + 'a>,
    after_thaw: Box<dyn FnMut() + 'a>,
    allowed: Option<Duration>,
    holds: bool,
}

impl Default for Writers<'_> {
    fn default() -> Self {
        Self {
            before_freeze: Box::new(|| ()),
            after_thaw: Box::new(|| ()),
            allowed: Some(Duration::from_secs(60)),
            holds: true,
        }
    }
}

/// What a round did.
#[derive(Default)]
struct Trace {
    progress: Progress,
    is_frozen: AtomicBool,
    freezes: AtomicU64,
    read_in_pause: AtomicU64,
    /// In both directions.
    traffic: AtomicU64,
}

struct Freezer<'a, 'w> {
    writers: Writers<'w>,
    trace: &'a Trace,
    read_before_freeze: u64,
}

impl Pause for Freezer<'_, '_> {
    fn limit(&self) -> Option<Duration> {
        self.writers.allowed
    }

    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        (self.writers.before_freeze)();
        self.trace.freezes.fetch_add(1, Relaxed);
        self.trace
            .is_frozen
            .store(self.writers.allowed.is_some(), Relaxed);
        self.read_before_freeze = self.trace.progress.read.load(Relaxed);
        Ok(self.writers.allowed.map(|allowed| Instant::now() + allowed))
    }

    fn thaw(&mut self) -> bool {
        self.trace.read_in_pause.fetch_add(
            self.trace.progress.read.load(Relaxed) - self.read_before_freeze,
            Relaxed,
        );
        self.trace.is_frozen.store(false, Relaxed);
        (self.writers.after_thaw)();
        self.writers.holds
    }
}

/// The primary's end of a stream that breaks after `limit` bytes.
struct Cable<'a> {
    socket: UnixStream,
    trace: &'a Trace,
    limit: u64,
}

impl Cable<'_> {
    fn pass(
        &self,
        wanted: usize,
        call: impl FnOnce(&UnixStream, usize) -> io::Result<usize>,
    ) -> io::Result<usize> {
        assert!(
            !self.trace.is_frozen.load(Relaxed),
            "network I/O in a pause"
        );
        let count = match (self.limit - self.trace.traffic.load(Relaxed)).min(wanted as u64) {
            0 => return Err(io::ErrorKind::ConnectionReset.into()),
            count => call(&self.socket, count as usize)?,
        };
        self.trace.traffic.fetch_add(count as u64, Relaxed);
        Ok(count)
    }
}

impl Read for Cable<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.pass(bytes.len(), |mut socket, count| {
            socket.read(&mut bytes[..count])
        })
    }
}

impl Write for Cable<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pass(bytes.len(), |mut socket, count| {
            socket.write(&bytes[..count])
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Two nodes with the volumes `a` and `b`.
struct Pair {
    primary: PathBuf,
    replica: PathBuf,
    sources: Vec<Source>,
    store: Store,
    trace: Trace,
    check: Check,
    /// Applies to the next round only.
    cut_after: Option<u64>,
    refuses_after_freeze: bool,
    _scratch: disks::Disk,
}

impl Pair {
    /// Both nodes share an ext4 disk.
    fn new() -> Self {
        Self::on(None, None)
    }

    fn on(primary: Option<&Path>, replica: Option<&Path>) -> Self {
        let scratch = disks::Disk::new("mkfs.ext4 -b 4096", 512);
        let primary = primary.unwrap_or(&scratch.path).join("primary");
        let replica = replica.unwrap_or(&scratch.path).join("replica");
        NAMES
            .iter()
            .for_each(|name| fs::create_dir_all(primary.join(name)).unwrap());
        let mut pair = Self {
            store: Store::open(&replica).unwrap(),
            primary,
            replica,
            sources: Vec::new(),
            trace: Trace::default(),
            check: Check::Timestamps,
            cut_after: None,
            refuses_after_freeze: false,
            _scratch: scratch,
        };
        pair.restart(EPOCH);
        pair
    }

    fn path(&self, path: &str) -> PathBuf {
        self.primary.join(path)
    }

    /// Restarts both agents.
    fn restart(&mut self, epoch: Epoch) {
        let source = |name| {
            Source::new(
                name,
                &self.path(name),
                &self.path("state").join(name),
                epoch,
            )
            .with_witnesses(&self.path("state").join(format!("{name}.witnesses")))
        };
        self.sources = NAMES.map(source).into();
        self.sources
            .iter_mut()
            .for_each(|source| source.recent = RECENT);
        self.store = Store::open(&self.replica).unwrap();
    }

    fn round_with(&mut self, writers: Writers) -> Result<Outcome, RoundError> {
        self.trace = Trace::default();
        let (socket, mut other) = UnixStream::pair().unwrap();
        let store = &self.store;
        let trace = &self.trace;
        let refuses = self.refuses_after_freeze;
        let admit = move |_: &str, _| {
            if refuses && trace.freezes.load(Relaxed) > 0 {
                Err("not the primary".to_owned())
            } else {
                Ok(())
            }
        };
        std::thread::scope(|scope| {
            let receiver = scope.spawn(move || store.receive_round(&mut other, &admit));
            let mut cable = Cable {
                socket,
                trace,
                limit: self.cut_after.take().unwrap_or(u64::MAX),
            };
            let sent = send_round(
                &mut self.sources,
                &mut cable,
                &mut Freezer {
                    writers,
                    trace,
                    read_before_freeze: 0,
                },
                self.check,
                &trace.progress,
            );
            drop(cable);
            let received = receiver.join().unwrap();
            assert!(!trace.is_frozen.load(Relaxed));
            sent.inspect(|outcome| assert!(received.unwrap().instant <= outcome.instant))
        })
    }

    fn round(&mut self) -> Result<Outcome, RoundError> {
        self.round_with(Writers::default())
    }

    /// Runs a round, compares the copies, and returns the outcome of `a`.
    #[track_caller]
    fn sync(&mut self) -> VolumeOutcome {
        let mut outcome = self.round().unwrap();
        self.assert_holds(&originals(&self.primary));
        outcome.volumes.remove(0)
    }

    fn copies(&self) -> Tree {
        let built = self.replica.with_file_name("built");
        NAMES
            .iter()
            .for_each(|name| self.store.build_tree(name, &built.join(name)).unwrap());
        let copies = originals(&built);
        crate::disk::remove_tree(&built).unwrap();
        copies
    }

    #[track_caller]
    fn assert_holds(&self, expected: &Tree) {
        let copies = self.copies();
        let differences: Vec<_> = copies.symmetric_difference(expected).collect();
        assert!(differences.is_empty(), "{differences:#?}");
    }

    /// Returns the replica's file of `a` that has this size.
    fn stored(&self, size: u64) -> PathBuf {
        let mut files = fs::read_dir(self.replica.join("a/files"))
            .unwrap()
            .flatten();
        files
            .find(|file| file.metadata().unwrap().len() == size)
            .unwrap()
            .path()
    }
}

fn originals(dir: &Path) -> Tree {
    NAMES.iter().flat_map(|name| describe(dir, name)).collect()
}
