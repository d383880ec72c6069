//! Streams one instant of several volumes for a backup. The data goes out while the containers
//! run, and only the last changes are read in a pause, so the node keeps no copy.

use super::Executor;
use super::freeze::Frozen;
use super::volume_export::{ITEMS_AHEAD, STALL_TIMEOUT, transfer_permit};
use crate::fs::pack::ChunkWriter;
use skep_backend::{ExportItem, ExportStream};
use skep_backup::unpack::LEDGERS;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_control::model::backup::{BoundPath, name_of_path};
use skep_replica::{Epoch, Pause, RoundError, Selection, Source, record_round};
use smol::channel::{Sender, bounded};
use smol::future::block_on;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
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
    paths: Vec<PathBuf>,
    limit: Duration,
    frozen: Option<Frozen>,
}

impl Pause for Writers<'_> {
    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        let frozen = block_on(
            self.executor
                .freeze_with_paths(self.names, &self.paths, self.limit),
        );
        let frozen = frozen.map_err(|error| io::Error::other(error.message))?;
        Ok(self.frozen.insert(frozen).deadline())
    }

    fn thaw(&mut self) -> bool {
        let frozen = self.frozen.take();
        frozen.is_some_and(|frozen| block_on(frozen.thaw()))
    }
}

impl Executor {
    /// Streams a recording of the volumes and paths. No pause of their containers exceeds `max_pause`.
    pub async fn record_volumes(
        &self,
        names: Vec<String>,
        paths: Vec<BoundPath>,
        max_pause: Duration,
    ) -> Result<ExportStream> {
        let permit = transfer_permit()?;
        let executor = self.clone();
        let (items, stream) = bounded(ITEMS_AHEAD);
        unblock(move || {
            let done = executor.record(&names, &paths, max_pause, &items);
            drop(permit);
            // The client may be gone.
            let _ = send(&items, done.map(|paused| ExportItem::Done { paused }));
        })
        .detach();
        Ok(Box::pin(stream))
    }

    fn path_source(&self, bound: &BoundPath, scratch: &Path) -> Result<Source> {
        let no_data = || Error::invalid(format!("{} is no data of an application", bound.path));
        let mut root = self.resolve_data_path(&bound.path)?.ok_or_else(no_data)?;
        let mut selection = Selection {
            only: None,
            without: bound.without.iter().map(PathBuf::from).collect(),
        };
        if bound.is_file {
            selection.only = Some(root.file_name().ok_or_else(no_data)?.into());
            root.pop();
        }
        let name = name_of_path(&bound.path);
        let state = scratch.join(format!("+{name}"));
        Ok(Source::new(&name, &root, &state, EPOCH).with_selection(selection))
    }

    /// Returns the longest pause. Blocks.
    fn record(
        &self,
        names: &[String],
        paths: &[BoundPath],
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
        for bound in paths {
            sources.push(self.path_source(bound, &scratch.path(""))?);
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
            paths: paths
                .iter()
                .map(|bound| PathBuf::from(&bound.path))
                .collect(),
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
