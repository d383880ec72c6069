//! Exports one instant of a volume. While a container writes to it, the archive comes from a
//! snapshot. Otherwise it comes straight from the volume, which needs no space on the disk.
//!
//! Invariants: nothing waits for the client during a freeze. The archive gets its end only once
//! the instant is confirmed.

use super::Executor;
use super::freeze::{Frozen, can_write};
use crate::container::record::Status;
use crate::fs::pack::ChunkWriter;
use crate::volumes::transfer::{Snapshot, append_tree};
use skep_backend::{ExportItem, ExportStream};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Kind, Result};
use skep_base::threads::unblock;
use skep_tree::{Format, TarWriter};
use smol::channel::{Sender, bounded};
use smol::future::block_on;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum concurrent exports and imports. Each has a thread and some buffers.
const TRANSFERS_MAX: usize = 8;
/// The items that are produced ahead of the client.
pub(super) const ITEMS_AHEAD: usize = 2;
/// A client that reads nothing for this long loses its export, and the snapshot is removed.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum freezes for one export.
const FREEZES_MAX: usize = 3;
/// Minimum interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for asking a shim whether it can freeze.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const DISTURBED: &str =
    "a container started or stopped, or something else wrote to it meanwhile: try again";

pub(super) fn transfer_permit() -> Result<SemaphoreGuard<'static>> {
    static TRANSFERS: Semaphore = Semaphore::new(TRANSFERS_MAX);
    TRANSFERS.try_acquire().ok_or_else(|| {
        Error::conflict(format!(
            "the node already runs {TRANSFERS_MAX} exports and imports: try again later"
        ))
    })
}

struct Export {
    executor: Executor,
    names: [String; 1],
    root: PathBuf,
    max_pause: Duration,
    items: Sender<Result<ExportItem>>,
}

impl Executor {
    /// Streams a volume as a tar. No pause of its containers is longer than `max_pause`.
    pub async fn export_volume(&self, name: &str, max_pause: Duration) -> Result<ExportStream> {
        let permit = transfer_permit()?;
        let volumes = self.inner.mounts.volumes.clone();
        let owned = name.to_owned();
        let (items, stream) = bounded(ITEMS_AHEAD);
        let export = Export {
            executor: self.clone(),
            names: [name.to_owned()],
            root: unblock(move || volumes.export_source(&owned)).await?,
            max_pause,
            items,
        };
        unblock(move || {
            let done = export.run().map_err(|error| match error.kind() {
                io::ErrorKind::StorageFull => Error::internal(
                    "the node has no space for a temporary copy: free some, or pause or stop the volume's containers, and then it needs none",
                ),
                io::ErrorKind::ReadOnlyFilesystem => Error::internal(
                    "the node's disk is read-only, and takes no temporary copy: pause or stop the volume's containers, and then it needs none",
                ),
                _ => error.into(),
            });
            drop(permit);
            // The client may be gone.
            let _ = export.send(done.map(|paused| ExportItem::Done { paused }));
        })
        .detach();
        Ok(Box::pin(stream))
    }
}

impl Export {
    /// Returns the longest pause. Blocks.
    fn run(&self) -> io::Result<Duration> {
        self.report("Listing the files", 0, 0)?;
        let total = Snapshot::estimate(&self.root)?;
        let frozen = (!self.has_writers()?).then(|| self.freeze()).transpose()?;
        let send = |chunk: &[u8]| self.send(Ok(ExportItem::Data(chunk.to_vec())));
        let mut tar = TarWriter::new(ChunkWriter { send: &send }, Format::Pax);
        let mut paused = Duration::ZERO;
        if let Some(frozen) = frozen.filter(|it| it.deadline().is_none()) {
            self.report("Sending", 0, total)?;
            let written = append_tree(&mut tar, &self.root);
            if !block_on(frozen.thaw()) {
                return Err(io::Error::other(DISTURBED));
            }
            written?;
        } else {
            paused = self.write_snapshot(&mut tar, total)?;
        }
        tar.finish().map(|_| paused)
    }

    /// Returns true if a container must be frozen. Fails before the copy if its shim cannot do that.
    fn has_writers(&self) -> io::Result<bool> {
        let trees = self.executor.volume_trees(&self.names);
        let mut writers = self.executor.inner.containers.all();
        writers.retain(|it| can_write(it, &trees) && it.lock().state.status != Status::Paused);
        for container in &writers {
            let Some(shim) = container.lock().shim.clone() else {
                continue;
            };
            let expired = async { shim.freeze(Instant::now()).await?.frozen().await };
            if let Some(Err(error)) = block_on(with_timeout(PROBE_TIMEOUT, expired))
                && error.kind == Kind::NotImplemented
            {
                let name = container.name();
                return Err(io::Error::other(format!(
                    "container {name}: {error}, or pause it during the export"
                )));
            }
        }
        Ok(!writers.is_empty())
    }

    fn write_snapshot(
        &self,
        tar: &mut TarWriter<ChunkWriter<'_>>,
        total: u64,
    ) -> io::Result<Duration> {
        let mut snapshot = Snapshot::new(self.executor.inner.mounts.volumes.scratch()?);
        self.prepare(&mut snapshot, "Copying on the node", total)?;
        let mut paused = Duration::ZERO;
        let mut failure = String::new();
        for _ in 0..FREEZES_MAX {
            self.prepare(&mut snapshot, "Copying the changes", 0)?;
            let frozen = match self.freeze() {
                Ok(frozen) => frozen,
                Err(error) => {
                    failure = error.to_string();
                    continue;
                }
            };
            let deadline = frozen.deadline();
            let is_late = || deadline.is_some_and(|it| it <= Instant::now());
            let listing = snapshot.capture(&self.root, &mut |_| {
                if is_late() || self.items.is_closed() {
                    Err(io::ErrorKind::TimedOut.into())
                } else {
                    Ok(())
                }
            });
            let has_lasted = block_on(frozen.thaw());
            let was_late = is_late();
            let left = deadline.map_or(self.max_pause, |it| it - Instant::now());
            paused = paused.max(self.max_pause.saturating_sub(left));
            if has_lasted && (listing.is_ok() || !was_late) {
                self.report("Sending", 0, total)?;
                return snapshot.write(listing?, tar).map(|()| paused);
            }
            failure = if was_late {
                format!(
                    "reading the files that keep changing needs a longer pause than {:?}: raise --max-pause, or stop the volume's containers",
                    self.max_pause
                )
            } else {
                DISTURBED.to_owned()
            };
        }
        Err(io::Error::other(failure))
    }

    fn prepare(&self, snapshot: &mut Snapshot, status: &'static str, total: u64) -> io::Result<()> {
        let mut current = 0;
        let mut reported = Instant::now();
        self.report(status, 0, total)?;
        snapshot.prepare(&self.root, &mut |bytes| {
            current += bytes;
            if reported.elapsed() < REPORT_INTERVAL {
                return Ok(());
            }
            reported = Instant::now();
            self.report(status, current, total)
        })
    }

    fn freeze(&self) -> io::Result<Frozen> {
        self.report("Waiting for the volume's writers", 0, 0)?;
        block_on(self.executor.freeze_volumes(&self.names, self.max_pause))
            .map_err(io::Error::other)
    }

    fn report(&self, status: &'static str, current: u64, total: u64) -> io::Result<()> {
        self.send(Ok(ExportItem::Progress {
            status,
            current,
            total,
        }))
    }

    fn send(&self, item: Result<ExportItem>) -> io::Result<()> {
        match block_on(with_timeout(STALL_TIMEOUT, self.items.send(item))) {
            Some(Ok(())) => Ok(()),
            _ => Err(io::Error::other(format!(
                "the client read nothing for {STALL_TIMEOUT:?}"
            ))),
        }
    }
}
