//! Stages a primary's changes beside the committed round.
//!
//! Invariant: whenever the primary reads the manifest, each file's state describes its staged data,
//! or says that it is unknown. Nothing is synced before a commit, so after a crash or an error all
//! staged data is hashed again.

use super::data::{Reader, Writer};
use super::replica::{FSYNCS_MAX, Replica, ids_in};
use super::{compact, space::Space};
use crate::blocks::{self, BLOCK, CHUNK_BYTES, FILE_BYTES_MAX, HOLE, UNKNOWN};
use crate::disk::{self, Context, ensure};
use crate::index::{IdSet, Index};
use crate::manifest::{Appender, Id, Origin, Record, State};
use crate::wire::{Change, Wire};
use skep_tree::Writeback;
use std::{io, os::unix::fs::MetadataExt};

/// Free space is looked up each time that this much has been written.
const SPACE_CHECK_BYTES: u64 = CHUNK_BYTES;
/// The syncs of every commit: of the manifest, the head and the directories.
const COMMIT_SYNCS: usize = 6;

pub(super) struct Stage {
    pub(super) index: Index,
    pub(super) manifest: Appender,
    /// The file whose data is ahead of its state.
    current: Option<(Id, Writer)>,
    writeback: Writeback,
    pub(super) written: u64,
    /// The values of `written` at which records, and data, next need a look at the free space.
    space_checks: [u64; 2],
    /// A write failed, so the manifest may be wrong about what is staged.
    is_torn: bool,
}

impl Stage {
    pub(super) fn open(replica: &mut Replica, may_compact: bool) -> io::Result<Self> {
        let mut index = replica.index()?;
        let end = index.load_staged(&replica.manifest(), replica.head.committed)?;
        let is_whole = disk::size_of(&replica.manifest())? == Some(end.offset.into());
        replica.status.is_stage_known &= is_whole;
        if may_compact && compact::is_due(&index) && Space::of(&replica.dir)?.require(0).is_ok() {
            drop(index);
            compact::run(replica)?;
            let stage = Self::open(replica, false)?;
            return Ok(Self {
                written: stage.manifest.end.offset.into(),
                ..stage
            });
        }
        let mut stage = Self {
            index,
            manifest: Appender::open(replica.manifest(), end)?,
            current: None,
            writeback: Writeback::default(),
            written: 0,
            space_checks: [0; 2],
            is_torn: false,
        };
        if !std::mem::take(&mut replica.status.is_stage_known) {
            stage.distrust(replica)?;
        }
        Ok(stage)
    }

    fn distrust(&mut self, replica: &Replica) -> io::Result<()> {
        replica.remove_unlisted(&self.index)?;
        let mut journaled = IdSet::default();
        for id in ids_in(&replica.journals())? {
            if self.index.get(id).is_file() {
                journaled.insert(id);
            } else {
                disk::remove_file(&replica.journal(id))?
            }
        }
        for id in self.index.ids() {
            let inode = self.index.get(id);
            if inode.is_file() && (inode.is_staged || journaled.contains(id)) {
                self.forget(id)?;
            }
        }
        Ok(())
    }

    fn forget(&mut self, id: Id) -> io::Result<()> {
        let old = self.index.get(id).state;
        match old.content {
            UNKNOWN => Ok(()),
            _ => self.append(&Record::State(
                id,
                State {
                    stamp: 0,
                    content: UNKNOWN,
                    ..old
                },
                Origin::Replica,
            )),
        }
    }

    fn append(&mut self, record: &Record) -> io::Result<()> {
        let offset = self.manifest.end.offset;
        self.index.apply(record, offset)?;
        self.manifest
            .append(record)
            .inspect_err(|_| self.is_torn = true)?;
        self.written += u64::from(self.manifest.end.offset - offset);
        Ok(())
    }

    /// Hashes the small files whose data is unknown, and with `verify` all whose data is known.
    /// For a large unknown file the primary asks for block hashes.
    pub(super) fn audit(
        &mut self,
        replica: &mut Replica,
        verify: bool,
        wire: &mut Wire,
    ) -> io::Result<()> {
        for id in self.index.ids() {
            let inode = self.index.get(id);
            let old = inode.state;
            let is_known = inode.state.content != UNKNOWN;
            if !inode.is_file() || (is_known && !verify) {
                continue;
            }
            wire.keep_alive()?;
            let reader = Reader::open(&replica.file(id), &replica.journal(id))?;
            if verify || inode.is_staged {
                reader.drop_cache()?;
            }
            let mut content = UNKNOWN;
            if is_known || reader.extent <= CHUNK_BYTES {
                content = HOLE;
                let hashed = reader.hash(self.index.hasher, &mut |chunk, hashes| {
                    content = blocks::extend(content, chunk, hashes);
                    wire.keep_alive()
                });
                hashed.on("verify", &replica.file(id))?;
            }
            if content != old.content || !reader.can_have_size(old.size) {
                let origin = if inode.origin == Origin::Replica {
                    Origin::Replica
                } else {
                    Origin::Damage
                };
                self.append(&Record::State(
                    id,
                    State {
                        stamp: 0,
                        size: reader.extent,
                        content,
                        ..old
                    },
                    origin,
                ))?;
            }
        }
        self.manifest.flush()
    }

    pub(super) fn change(
        &mut self,
        replica: &mut Replica,
        change: &Change,
        data: &[u8],
    ) -> io::Result<()> {
        let takes_space = match change {
            Change::Record(Record::Attributes(id, _)) => self.index.get(*id).is_free(),
            Change::Record(_) | Change::Punch { .. } | Change::Sparse(_) => false,
            Change::Write { .. } | Change::Known { .. } => true,
        };
        let is_removal = matches!(change, Change::Record(Record::Remove(_)));
        let check = &mut self.space_checks[usize::from(takes_space)];
        if self.written >= *check && !is_removal {
            replica.store.points.make_room(2 * SPACE_CHECK_BYTES)?;
            let space = Space::of(&replica.dir)?;
            if takes_space {
                space
            } else {
                space.with_reserve()
            }
            .require(2 * SPACE_CHECK_BYTES)?;
            *check = self.written + SPACE_CHECK_BYTES;
        }
        let result = match *change {
            Change::Known { .. } | Change::Sparse(_) => Err(crate::wire::unexpected()),
            Change::Record(ref record) => self.record(replica, record),
            Change::Write { id, offset } => self.write(replica, id, offset, data.len(), Some(data)),
            Change::Punch { id, offset, blocks } => {
                self.write(replica, id, offset, usize::from(blocks) * BLOCK, None)
            }
        };
        result.inspect_err(|_| self.is_torn = true)
    }

    fn write(
        &mut self,
        replica: &mut Replica,
        id: Id,
        offset: u64,
        length: usize,
        data: Option<&[u8]>,
    ) -> io::Result<()> {
        let fits = offset < FILE_BYTES_MAX && offset % CHUNK_BYTES + length as u64 <= CHUNK_BYTES;
        ensure(
            fits && length > 0 && offset.is_multiple_of(BLOCK as u64),
            "the primary sent an invalid range",
        )?;
        let mut writer = self.writer(replica, id)?;
        match data {
            Some(data) => writer.write(offset, data, &mut self.writeback)?,
            None => writer.punch(offset, length)?,
        }
        self.written += data.map_or(BLOCK, |_| length.next_multiple_of(BLOCK)) as u64;
        self.current = Some((id, writer));
        Ok(())
    }

    /// Opens a new file, or the journal of a committed one.
    fn writer(&mut self, replica: &mut Replica, id: Id) -> io::Result<Writer> {
        if let Some((current, writer)) = self.current.take() {
            return ensure(current == id, "the primary left a file unfinished").map(|()| writer);
        }
        let inode = self.index.get(id);
        let file = replica.file(id);
        ensure(inode.is_file(), "the primary sent data for what is no file")?;
        if !inode.is_committed {
            return Writer::open(file, false);
        }
        let journal = replica.journal(id);
        if inode.origin == Origin::Primary
            && !Reader::open(&file, &journal)?.can_have_size(inode.state.size)
        {
            return Err(replica.damaged(&file));
        }
        if disk::size_of(&file)?.is_none() {
            // It was lost, and is being repaired. Until then its size gives it away.
            replica.status.is_damaged = true;
            disk::open_rw(&file)?;
        }
        disk::create_dir(&replica.journals())?;
        Writer::open(journal, true)
    }

    fn record(&mut self, replica: &mut Replica, record: &Record) -> io::Result<()> {
        match *record {
            Record::State(id, state, _) if self.index.get(id).is_file() => {
                let differs =
                    self.current.is_some() || disk::size_of(&replica.file(id))? != Some(state.size);
                if differs {
                    self.writer(replica, id)?
                        .finish(state.size.min(FILE_BYTES_MAX))?;
                }
            }
            _ if self.current.is_some() => return Err(crate::wire::unexpected()),
            Record::Remove(id) if self.index.get(id).is_file() => {
                // Its space is free only when it is closed.
                self.writeback.finish().on("write to", &replica.dir)?;
                if self.index.get(id).is_committed {
                    disk::remove_file(&replica.journal(id))?
                } else {
                    disk::remove_file(&replica.file(id))?
                }
            }
            _ => {}
        }
        self.append(record)
    }

    /// Makes all that is staged durable. Returns the space that applying it will take.
    pub(super) fn prepare(&mut self, replica: &Replica) -> io::Result<u64> {
        self.is_torn = true;
        ensure(self.current.is_none(), "the primary left a file unfinished")?;
        self.index.check_complete()?;
        self.writeback.finish().on("write to", &replica.dir)?;
        let journals = ids_in(&replica.journals())?;
        let mut growth = 0;
        let allocated = |path: std::path::PathBuf| {
            path.metadata()
                .map(|found| found.blocks() * 512)
                .on("stat", &path)
        };
        for id in &journals {
            let bytes = allocated(replica.journal(*id))?;
            self.written += bytes;
            growth += bytes.min(
                self.index
                    .get(*id)
                    .state
                    .size
                    .saturating_sub(allocated(replica.file(*id))?),
            );
        }
        self.manifest.flush()?;
        // The directory also says that the commit has files to remove.
        if self
            .index
            .inodes
            .iter()
            .any(|inode| inode.is_committed && inode.kind.is_none())
        {
            disk::create_dir(&replica.journals())?;
        }
        let new = self
            .index
            .ids()
            .filter(|id| self.index.get(*id).is_file() && !self.index.get(*id).is_committed);
        // A journal is synced, and then the file to which it is applied.
        let syncs = new.clone().count().min(FSYNCS_MAX) + 2 * journals.len().min(FSYNCS_MAX);
        self.written += (COMMIT_SYNCS + syncs) as u64 * disk::SYNC_BYTES;
        replica.sync(
            new.map(|id| replica.file(id))
                .chain(journals.iter().map(|id| replica.journal(*id))),
        )?;
        disk::if_found(disk::sync(&replica.journals()))?;
        self.manifest.sync()?;
        self.is_torn = false;
        Ok(growth)
    }

    /// Leaves what is staged to the next round.
    pub(super) fn close(mut self, replica: &mut Replica) {
        let result = self
            .current
            .take()
            .map_or(Ok(()), |(id, _)| self.forget(id));
        replica.status.is_stage_known =
            result.and_then(|()| self.manifest.flush()).is_ok() && !self.is_torn;
    }
}
