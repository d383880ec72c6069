//! Notices a disk that neither completes writes nor fails them. It writes nothing itself.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A card that is busy with its own housekeeping answers well within this time.
pub(super) const HANG_LIMIT: Duration = Duration::from_secs(60);

/// Watches the disk of one directory.
pub(super) struct WriteProbe {
    dir: PathBuf,
    /// The device's count of completed writes, and since when others have waited without a change.
    waiting: Option<(u64, Instant)>,
}

impl WriteProbe {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, waiting: None }
    }

    /// Returns since when the device has had writes and completed none. Blocks for as long as the
    /// file system admits no writer.
    pub(super) fn look(&mut self) -> Option<Instant> {
        // The kernel asks the file system for write access before it looks for the name.
        let _ = std::fs::remove_file(self.dir.join(".probe-that-never-exists"));
        let completed = completed_while_waiting(&self.dir);
        self.waiting = completed.map(|completed| match self.waiting {
            Some((before, since)) if before == completed => (completed, since),
            _ => (completed, Instant::now()),
        });
        self.waiting.map(|(_, since)| since)
    }
}

/// Returns the count of completed writes of a directory's device, if it has writes in flight.
fn completed_while_waiting(dir: &Path) -> Option<u64> {
    /// The places of the writes in the kernel's `inflight` and `stat`.
    const IN_FLIGHT: usize = 1;
    const COMPLETED: usize = 4;
    let device = dir.metadata().ok()?.dev();
    let device = format!(
        "/sys/dev/block/{}:{}",
        libc::major(device),
        libc::minor(device)
    );
    let field = |file: &str, place: usize| {
        let text = std::fs::read_to_string(format!("{device}/{file}")).ok()?;
        text.split_whitespace().nth(place)?.parse::<u64>().ok()
    };
    field("inflight", IN_FLIGHT).filter(|writes| *writes > 0)?;
    field("stat", COMPLETED)
}
