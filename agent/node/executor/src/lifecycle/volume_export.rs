//! Exports one instant of a volume. While a container writes to it, the archive is made from a recording, by the
//! client if that has a place for it. Otherwise it comes straight from the volume, which needs no space on any disk.
//!
//! Invariant: the archive gets its end only once the instant is confirmed.

use super::Executor;
use super::freeze::{Frozen, can_write};
use super::volume_recording::{data_output, send};
use crate::container::record::Status;
use crate::fs::pack::ChunkWriter;
use crate::volumes::transfer::{ScratchFile, append_tree, data_bytes};
use skep_backend::{ExportItem, ExportRequest, ExportStream};
use skep_backup::unpack::recording_to_tar;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_tree::{Format, TarWriter};
use smol::channel::{Sender, bounded};
use smol::future::block_on;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::cell::Cell;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum concurrent exports and imports. Each has a thread and some buffers.
const TRANSFERS_MAX: usize = 8;
/// The items that are produced ahead of the client.
pub(super) const ITEMS_AHEAD: usize = 2;
/// Minimum interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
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
    request: ExportRequest,
    items: Sender<Result<ExportItem>>,
}

impl Executor {
    /// Streams a volume as a tar, or as a recording.
    pub async fn export_volume(&self, name: &str, request: ExportRequest) -> Result<ExportStream> {
        let permit = transfer_permit()?;
        let volumes = self.inner.mounts.volumes.clone();
        let owned = name.to_owned();
        let (items, stream) = bounded(ITEMS_AHEAD);
        let export = Export {
            executor: self.clone(),
            names: [name.to_owned()],
            root: unblock(move || volumes.export_source(&owned)).await?,
            request,
            items,
        };
        unblock(move || {
            let done = export.run().map_err(|error| match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::ReadOnlyFilesystem => Error::internal(
                    "the node's disk takes no temporary copy: export to a file on another disk with -o, or pause the volume's containers",
                ),
                _ => error.into(),
            });
            drop(permit);
            // The client may be gone.
            let _ = send(&export.items, done.map(|paused| ExportItem::Done { paused }));
        })
        .detach();
        Ok(Box::pin(stream))
    }
}

impl Export {
    /// Returns the longest pause. Blocks.
    fn run(&self) -> io::Result<Duration> {
        self.report("Listing the files", 0, 0)?;
        let total = data_bytes(&self.root)?;
        let frozen = (!self.has_writers()).then(|| self.freeze()).transpose()?;
        match frozen.filter(|frozen| frozen.deadline().is_none()) {
            Some(frozen) => self.send_idle(frozen, total).map(|()| Duration::ZERO),
            None if self.request.takes_recording => self.send_recording(total),
            None => self.send_spooled(total),
        }
    }

    fn has_writers(&self) -> bool {
        let trees = self.executor.volume_trees(&self.names);
        let containers = self.executor.inner.containers.all();
        containers.iter().any(|container| {
            can_write(container, &trees) && container.lock().state.status != Status::Paused
        })
    }

    /// Passes a part of the archive on as it is, so that one which is cut short never ends between two entries.
    fn send_part(&self, part: &[u8]) -> io::Result<()> {
        send(&self.items, Ok(ExportItem::Data(part.to_vec())))
    }

    fn send_idle(&self, frozen: Frozen, total: u64) -> io::Result<()> {
        self.report("Sending", 0, total)?;
        let send = |part: &[u8]| self.send_part(part);
        let mut tar = TarWriter::new(ChunkWriter { send: &send }, Format::Pax);
        let written = append_tree(&mut tar, &self.root);
        if !block_on(frozen.thaw()) {
            return Err(io::Error::other(DISTURBED));
        }
        written?;
        tar.finish().map(drop)
    }

    fn send_recording(&self, total: u64) -> io::Result<Duration> {
        self.report("Sending", 0, total)?;
        send(&self.items, Ok(ExportItem::Recording))?;
        self.record(&data_output(&self.items))
    }

    /// Makes the archive on this node, for a client that writes to a pipe.
    fn send_spooled(&self, total: u64) -> io::Result<Duration> {
        let spool = ScratchFile::create(self.executor.inner.mounts.volumes.scratch()?)?;
        let (mut reader, writer) = io::pipe()?;
        std::thread::scope(|scope| {
            let recorder = scope.spawn(move || {
                let copied = Cell::new(0);
                let reported = Cell::new(Instant::now());
                let paused = self.record(&|bytes| {
                    copied.update(|copied| copied + bytes.len() as u64);
                    if reported.get().elapsed() >= REPORT_INTERVAL {
                        reported.set(Instant::now());
                        self.report("Copying on the node", copied.get(), total)?;
                    }
                    (&writer).write_all(bytes)
                })?;
                self.report("Sending", 0, total).map(|()| paused)
            });
            let send = |part: &[u8]| self.send_part(part);
            let written = recording_to_tar(&mut reader, spool, ChunkWriter { send: &send });
            drop(reader);
            let recorded = recorder
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            // The failure of either ends the other, and a full disk is the cause of a broken pipe.
            match written {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(error),
                written => recorded.and_then(|paused| written.map(|()| paused)),
            }
        })
    }

    fn record(&self, output: &dyn Fn(&[u8]) -> io::Result<()>) -> io::Result<Duration> {
        let recorded = self
            .executor
            .record_for_export(&self.names, self.request.max_pause, output);
        recorded.map_err(|error| io::Error::other(error.message))
    }

    fn freeze(&self) -> io::Result<Frozen> {
        self.report("Waiting for the volume's writers", 0, 0)?;
        block_on(
            self.executor
                .freeze_volumes(&self.names, self.request.max_pause),
        )
        .map_err(io::Error::other)
    }

    fn report(&self, status: &'static str, current: u64, total: u64) -> io::Result<()> {
        let progress = ExportItem::Progress {
            status,
            current,
            total,
        };
        send(&self.items, Ok(progress))
    }
}
