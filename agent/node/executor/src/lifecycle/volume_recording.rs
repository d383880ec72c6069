//! Streams one instant of several volumes for a backup. The data goes out while the containers
//! run, and only the last changes are read in a pause, so the node keeps no copy.

use super::Executor;
use super::freeze::Frozen;
use super::volume_export::{ITEMS_AHEAD, STALL_TIMEOUT, transfer_permit};
use crate::fs::pack::ChunkWriter;
use crate::volumes::restore_staging::{LEDGERS, RestoreStaging};
use skep_backend::{ExportItem, ExportStream};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_replica::{Epoch, Pause, RoundError, Source, record_round};
use smol::channel::{Sender, bounded};
use smol::future::block_on;
use std::io::{self, BufWriter, Write as _};
use std::time::{Duration, Instant};

/// The most bytes in one item of the stream.
const ITEM_BYTES: usize = 128 << 10;
/// A recording is replayed only into an empty store, so any epoch will do.
const EPOCH: Epoch = Epoch {
    volume: 1,
    number: 1,
    id: 1,
};

struct Writers<'a> {
    executor: &'a Executor,
    names: &'a [String],
    limit: Duration,
    frozen: Option<Frozen>,
}

impl Pause for Writers<'_> {
    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        let frozen = block_on(self.executor.freeze_volumes(self.names, self.limit));
        let frozen = frozen.map_err(|error| io::Error::other(error.message))?;
        Ok(self.frozen.insert(frozen).deadline())
    }

    fn thaw(&mut self) -> bool {
        let frozen = self.frozen.take();
        frozen.is_some_and(|frozen| block_on(frozen.thaw()))
    }
}

impl Executor {
    /// Streams a recording of the volumes. No pause of their containers exceeds `max_pause`.
    pub async fn record_volumes(
        &self,
        names: Vec<String>,
        max_pause: Duration,
    ) -> Result<ExportStream> {
        let permit = transfer_permit()?;
        let executor = self.clone();
        let (items, stream) = bounded(ITEMS_AHEAD);
        unblock(move || {
            let done = executor.record(&names, max_pause, &items);
            drop(permit);
            // The client may be gone.
            let _ = send(&items, done.map(|paused| ExportItem::Done { paused }));
        })
        .detach();
        Ok(Box::pin(stream))
    }

    /// Returns the place where a restore turns recordings into volumes.
    pub fn restore_staging(&self) -> RestoreStaging {
        RestoreStaging::new(self.inner.mounts.volumes.clone(), self.primaries())
    }

    /// Returns the longest pause. Blocks.
    fn record(
        &self,
        names: &[String],
        max_pause: Duration,
        items: &Sender<Result<ExportItem>>,
    ) -> Result<Duration> {
        let volumes = &self.inner.mounts.volumes;
        let scratch = volumes.scratch().map_err(|error| {
            Error::internal(format!(
                "the node cannot store the list of the files: {error}: repair its disk, or stop the containers and use `skep volume export`"
            ))
        })?;
        let mut sources = Vec::new();
        for name in names {
            let data = volumes.export_source(name)?;
            sources.push(Source::new(name, &data, &scratch.path(name), EPOCH));
        }
        let ledgers = scratch.path(LEDGERS);
        if volumes.copy_ledgers(names, &ledgers)? {
            let state = scratch.path("+state");
            sources.push(Source::new(LEDGERS, &ledgers, &state, EPOCH));
        }
        let send_data = |bytes: Vec<u8>| {
            let mut parts = bytes.chunks(ITEM_BYTES);
            parts.try_for_each(|part| send(items, Ok(ExportItem::Data(part.to_vec()))))
        };
        let mut output = BufWriter::with_capacity(ITEM_BYTES, ChunkWriter { send: &send_data });
        let mut writers = Writers {
            executor: self,
            names,
            limit: max_pause,
            frozen: None,
        };
        let outcome = match record_round(&mut sources, &mut output, &mut writers) {
            Ok(outcome) => outcome,
            Err(RoundError::PauseTooShort { needed, .. }) => {
                return Err(Error::conflict(format!(
                    "reading the files that keep changing needs a pause of about {needed:.1?}: raise --max-pause, which is {max_pause:?}, or stop the containers"
                )));
            }
            Err(error) => return Err(Error::internal(error.to_string())),
        };
        output.flush()?;
        Ok(outcome.paused)
    }
}

fn send(items: &Sender<Result<ExportItem>>, item: Result<ExportItem>) -> io::Result<()> {
    match block_on(with_timeout(STALL_TIMEOUT, items.send(item))) {
        Some(Ok(())) => Ok(()),
        _ => Err(io::Error::other("the client has stopped reading")),
    }
}
