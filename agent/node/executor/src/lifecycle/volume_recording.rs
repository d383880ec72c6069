//! Streams one instant of several volumes, for a backup or an export. The data goes out while the containers
//! run, and only the last changes are read in a pause, so the node keeps no copy. What it must
//! remember is in memory, so a disk that is full or read-only still gives a backup.

use super::Executor;
use super::freeze::Frozen;
use super::own_files;
use super::restore_staging::POINTS;
use super::takeover::is_being_removed;
use super::volume_export::{ITEMS_AHEAD, transfer_permit};
use crate::fs::pack::ChunkWriter;
use crate::volumes::transfer::Scratch;
use crate::volumes::transfer::memory::MemoryDirectory;
use skep_backend::{ExportItem, ExportStream};
use skep_backup::unpack::LEDGERS;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_model::backup::{BoundPath, RecordedData, RecordingBasis, name_of_path};
use skep_replica::{Epoch, Pause, RoundError, Selection, Source, record_round};
use smol::channel::{Sender, bounded};
use smol::future::block_on;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A client that reads nothing for this long loses its stream.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The attempts to freeze the containers for one pause.
const FREEZES_MAX: usize = 3;
/// The most bytes in one item of the stream.
const ITEM_BYTES: usize = 128 << 10;
/// The most memory for the hashes of blocks. It is enough for 8 GB of files that are being written.
const HASH_BYTES_MAX: u64 = 32 << 20;
/// The most memory for those, and for the changes of a pause, which end at 64 MiB.
const MEMORY_BYTES_MAX: u64 = 112 << 20;
/// A disk that can clone files takes the place of that memory if it has this much room.
const CLONING_BYTES_MIN: u64 = 1 << 30;
/// A recording is replayed only into an empty store, so any epoch will do.
pub(super) const EPOCH: Epoch = Epoch {
    volume: 1,
    number: 1,
    id: 1,
};

/// Where a recording keeps its hashes, and the changes of a pause.
enum Workspace {
    Memory(MemoryDirectory),
    Disk(Scratch),
}

impl Workspace {
    fn path(&self, name: &str) -> PathBuf {
        match self {
            Self::Memory(memory) => memory.path().join(name),
            Self::Disk(scratch) => scratch.path(name),
        }
    }

    fn source(&self, name: &str, data: &Path) -> Source {
        let source = Source::new(name, data, &self.path(&format!("state.{name}")), EPOCH);
        match self {
            Self::Memory(_) => source.with_hash_limit(HASH_BYTES_MAX),
            Self::Disk(_) => source,
        }
    }
}

pub(super) struct Writers<'a> {
    executor: &'a Executor,
    names: &'a [String],
    paths: Vec<PathBuf>,
    limit: Duration,
    frozen: Option<Frozen>,
}

impl<'a> Writers<'a> {
    pub(super) fn new(
        executor: &'a Executor,
        names: &'a [String],
        paths: impl IntoIterator<Item = &'a BoundPath>,
        limit: Duration,
    ) -> Self {
        let paths = paths.into_iter().map(|bound| PathBuf::from(&bound.path));
        Self {
            executor,
            names,
            paths: paths.collect(),
            limit,
            frozen: None,
        }
    }
}

impl Pause for Writers<'_> {
    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        let freeze = || {
            block_on(
                self.executor
                    .freeze_with_paths(self.names, &self.paths, self.limit),
            )
        };
        // A process that has waited for a slow disk usually stops at the next attempt.
        let mut frozen = freeze();
        for _ in 1..FREEZES_MAX {
            frozen = frozen.or_else(|_| freeze());
        }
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
        data: RecordedData,
        max_pause: Duration,
        basis: RecordingBasis,
    ) -> Result<ExportStream> {
        let permit = transfer_permit()?;
        let executor = self.clone();
        let (items, stream) = bounded(ITEMS_AHEAD);
        unblock(move || {
            let done = executor.record_for_backup(data, max_pause, basis, &data_output(&items));
            drop(permit);
            // The client may be gone.
            let _ = send(&items, done.map(|paused| ExportItem::Done { paused }));
        })
        .detach();
        Ok(Box::pin(stream))
    }

    fn workspace(&self) -> Result<Workspace> {
        let volumes = &self.inner.mounts.volumes;
        // A clone shortens the pause for a large file, and needs a directory on that file's disk.
        if volumes.can_clone(CLONING_BYTES_MIN)
            && let Ok(scratch) = volumes.scratch()
        {
            return Ok(Workspace::Disk(scratch));
        }
        // A kernel before 5.2 has no such memory.
        let memory = MemoryDirectory::create(MEMORY_BYTES_MAX).map(Workspace::Memory);
        let workspace = memory.or_else(|_| volumes.scratch().map(Workspace::Disk));
        workspace.map_err(|error| {
            Error::internal(format!(
                "the node cannot store the list of the files: {error}: repair its disk, or stop the containers and use `skep volume export`"
            ))
        })
    }

    /// Returns the directory that has a bound path's files, and which of its entries those are.
    pub(super) fn files_of(&self, bound: &BoundPath) -> Result<(PathBuf, Selection)> {
        let no_data = || Error::invalid(format!("{} is no data of an application", bound.path));
        let mut root = self.resolve_data_path(&bound.path)?.ok_or_else(no_data)?;
        let without = bound.without.iter().map(String::as_str).chain([POINTS]);
        let mut selection = Selection {
            only: None,
            without: without.map(PathBuf::from).collect(),
        };
        if bound.is_file {
            selection.only = Some(root.file_name().ok_or_else(no_data)?.into());
            root.pop();
        }
        Ok((root, selection))
    }

    /// Returns the longest pause. Blocks.
    fn record_for_backup(
        &self,
        data: RecordedData,
        max_pause: Duration,
        basis: RecordingBasis,
        output: &dyn Fn(&[u8]) -> io::Result<()>,
    ) -> Result<Duration> {
        let volumes = &self.inner.mounts.volumes;
        let workspace = self.workspace()?;
        let mut sources = Vec::new();
        let mut names = Vec::new();
        let mut containers = Vec::new();
        for name in data.names {
            if let Some(container) = self.container_with_files(&name) {
                let selection = own_files::selection(&container, &data.without);
                let source = workspace.source(&name, &container.upper_dir());
                sources.push(source.with_selection(selection));
                containers.push(container);
            } else {
                sources.push(workspace.source(&name, &volumes.export_source(&name)?));
                names.push(name);
            }
        }
        for bound in &data.paths {
            let (root, selection) = self.files_of(bound)?;
            sources.push(
                workspace
                    .source(&name_of_path(&bound.path), &root)
                    .with_selection(selection),
            );
        }
        let ledgers = workspace.path(LEDGERS);
        if volumes.copy_ledgers(&names, &ledgers)? {
            sources.push(workspace.source(LEDGERS, &ledgers));
        }
        let mut writers = Writers::new(self, &names, &data.paths, max_pause);
        let uppers = containers.iter().map(|container| container.upper_dir());
        writers.paths.extend(uppers);
        let paused = record(&mut sources, basis, &mut writers, output)?;
        // The recording may have only the files that the removal had not reached.
        match containers
            .iter()
            .find(|container| is_being_removed(container))
        {
            Some(removed) => Err(Error::conflict(format!(
                "container {} was removed meanwhile: try again",
                removed.name()
            ))),
            None => Ok(paused),
        }
    }

    /// Returns the longest pause. Blocks.
    pub(super) fn record_for_export(
        &self,
        names: &[String; 1],
        max_pause: Duration,
        output: &dyn Fn(&[u8]) -> io::Result<()>,
    ) -> Result<Duration> {
        let [name] = names;
        let workspace = self.workspace()?;
        let root = self.inner.mounts.volumes.export_source(name)?;
        let mut sources = [workspace.source(name, &root).for_export()];
        let mut writers = Writers::new(self, names, [], max_pause);
        record(
            &mut sources,
            RecordingBasis::default(),
            &mut writers,
            output,
        )
    }
}

/// Returns the longest pause.
fn record(
    sources: &mut [Source],
    basis: RecordingBasis,
    writers: &mut Writers<'_>,
    output: &dyn Fn(&[u8]) -> io::Result<()>,
) -> Result<Duration> {
    let mut output = BufWriter::with_capacity(ITEM_BYTES, ChunkWriter { send: output });
    let outcome = match record_round(sources, basis, &mut output, writers) {
        Ok(outcome) => outcome,
        Err(RoundError::PauseTooShort { needed, .. }) => {
            return Err(Error::conflict(format!(
                "reading the files that keep changing needs a pause of about {needed:.1?}: raise --max-pause, which is {:?}, or stop the containers",
                writers.limit
            )));
        }
        Err(error) => return Err(Error::internal(error.to_string())),
    };
    output.flush()?;
    Ok(outcome.paused)
}

/// Returns a function that sends bytes as items of a stream.
pub(super) fn data_output(items: &Sender<Result<ExportItem>>) -> impl Fn(&[u8]) -> io::Result<()> {
    |bytes| {
        let mut parts = bytes.chunks(ITEM_BYTES);
        parts.try_for_each(|part| send(items, Ok(ExportItem::Data(part.to_vec()))))
    }
}

pub(super) fn send(items: &Sender<Result<ExportItem>>, item: Result<ExportItem>) -> io::Result<()> {
    match block_on(with_timeout(STALL_TIMEOUT, items.send(item))) {
        Some(Ok(())) => Ok(()),
        _ => Err(io::Error::other("the client has stopped reading")),
    }
}
