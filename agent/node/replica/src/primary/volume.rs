//! What the primary knows of one replica during a round, and keeps for the next.
//!
//! The state directory holds `offered`, the last round that the replica was asked to commit;
//! `manifest`, a copy of the replica's; `acknowledged`, where the last committed round ends in that
//! copy; and the block hashes of each large file in `hashes/`.
//!
//! Invariant: `offered` is durable before the request. Nothing else is trusted unchecked.

use super::settle::Unsettled;
use super::{Source, diff::Deferred, sender::Sender, stamps};
use crate::blocks::CHUNK_BYTES;
use crate::disk::{self, Context, ensure};
use crate::index::{IdSet, Index};
use crate::manifest::{self, Id, Mark, Origin, Record, State};
use crate::walk::walk;
use crate::wire::{Change, Reply, Request, Summary, unexpected};
use crate::witness::Witnesses;
use crate::{Check, DamagedFile, Epoch, RoundError, VolumeOutcome, unsent};
use skep_tree::Writeback;
use std::{collections::HashMap, io, os::unix::fs::FileExt, path::PathBuf, sync::Arc};

/// What a round found equal to the manifest that ends at `mark`.
pub(super) struct Verified {
    mark: Mark,
    stamp_sum: Option<u64>,
    /// Newer stamps than the manifest's. They wait for a change, since an idle round writes nothing.
    stamps: Vec<(Id, [u8; 8])>,
    files: u64,
    bytes: u64,
    damaged: Vec<DamagedFile>,
}

pub(super) struct Volume<'a> {
    pub(super) number: u8,
    pub(super) source: &'a mut Source,
    summary: Summary,
    offered: u64,
    /// The end of the local manifest.
    mark: Mark,
    /// What the replica has once it has staged all that was put.
    pub(super) index: Index,
    pub(super) identities: HashMap<[u8; 8], Id>,
    /// The inodes whose stamp is newer than the replica's.
    pub(super) restamped: IdSet,
    pub(super) stamp_sum: Option<u64>,
    pub(super) deferred: Vec<Deferred>,
    pub(super) witnesses: Witnesses,
    pub(super) unsettled: Unsettled,
    pub(super) is_changed: bool,
    pub(super) outcome: VolumeOutcome,
}

impl<'a> Volume<'a> {
    pub(super) fn new(
        number: u8,
        source: &'a mut Source,
        summary: Summary,
    ) -> Result<Self, RoundError> {
        let offered = disk::load::<(Epoch, u64)>(&source.state.join("offered"))?;
        let offered = offered
            .filter(|(epoch, _)| *epoch == source.epoch)
            .map_or(0, |(_, round)| round);
        let position = summary
            .position
            .filter(|position| position.epoch == source.epoch);
        let round = position.map_or(0, |position| position.round);
        if round > offered {
            return Err(RoundError::PrimaryIsOlder {
                volume: source.name.clone(),
            });
        }
        source
            .verified
            .take_if(|verified| !summary.is_settled || verified.mark != summary.committed);
        Ok(Self {
            number,
            index: Index::new(source.epoch.volume),
            source,
            summary,
            offered,
            mark: Mark::default(),
            identities: HashMap::new(),
            restamped: IdSet::default(),
            stamp_sum: None,
            deferred: Vec::new(),
            witnesses: Witnesses::default(),
            unsettled: Unsettled::default(),
            is_changed: !summary.is_settled,
            outcome: VolumeOutcome {
                round,
                ..VolumeOutcome::default()
            },
        })
    }

    /// Returns whether timestamps alone show that the replica is current. This needs no index.
    pub(super) fn is_untouched(&mut self, sender: &mut Sender) -> io::Result<bool> {
        let Some(
            verified @ Verified {
                stamp_sum: Some(_), ..
            },
        ) = &self.source.verified
        else {
            return Ok(false);
        };
        let stamps = stamps::Stamps::new(self.source)?;
        let mut sum = Some(0);
        let is_complete = walk(&self.source.data, &mut |entry| {
            sender.tick()?;
            sum = stamps::add(sum, stamps.of(entry));
            Ok(sum.map(|_| 0))
        })?;
        self.outcome.files = verified.files;
        self.outcome.bytes = verified.bytes;
        self.outcome.damaged.clone_from(&verified.damaged);
        Ok(is_complete && sum == verified.stamp_sum)
    }

    /// Learns what the replica has.
    pub(super) fn load(&mut self, sender: &mut Sender, check: Check) -> io::Result<()> {
        let path = self.source.state.join("manifest");
        self.mark = sender.wire.during(|| {
            disk::create_dir(&self.source.state.join("hashes"))?;
            manifest::scan(&path, Mark::default(), u32::MAX, &mut |_, _| Ok(()))
        })?;
        if let Some(path) = &self.source.witnesses
            && stamps::Stamps::new(self.source)?.sees_all_writes()
        {
            self.witnesses = Witnesses::load(path, self.source.epoch)?;
        }
        let mut committed = self.summary.committed;
        if self.is_changed || self.mark != committed || check == Check::Contents {
            committed = self.fetch_manifest(sender, check)?;
        }
        self.index = Index::load(&path, self.source.epoch.volume, committed)?;
        let end = self.index.load_staged(&path, committed)?;
        ensure(
            end == self.mark,
            "it differs from the replica's; the next round fetches it again",
        )
        .on("use", &path)?;
        self.is_changed |= end != committed;
        for (id, stamp) in self
            .source
            .verified
            .take()
            .into_iter()
            .flat_map(|verified| verified.stamps)
        {
            if let Some(inode) = self
                .index
                .inodes
                .get_mut(id as usize)
                .filter(|inode| !inode.is_staged)
            {
                inode.state.stamp = u64::from_le_bytes(stamp);
                self.restamped.insert(id);
            }
        }
        let identities = self
            .index
            .ids()
            .map(|id| (self.index.get(id).state.identity.to_le_bytes(), id));
        self.identities = identities.collect();
        if self.summary.is_nearly_full && end != committed {
            self.release_space(sender)?;
        }
        Ok(())
    }

    /// Updates the local manifest, and returns the end of its committed part.
    fn fetch_manifest(&mut self, sender: &mut Sender, check: Check) -> io::Result<Mark> {
        let path = self.source.state.join("manifest");
        let file = Arc::new(disk::open_rw(&path)?);
        let mut writeback = Writeback::default();
        let verify = check == Check::Contents;
        let mut reply = sender.ask(&Request::Manifest {
            volume: self.number,
            have: self.mark,
            verify,
        })?;
        while let Reply::Data(offset @ ..=0xffff_ffff) = reply {
            file.write_all_at(sender.wire.data(), offset)
                .on("write", &path)?;
            writeback
                .wrote(&file, sender.wire.data().len())
                .on("write", &path)?;
            reply = sender.reply()?;
        }
        let Reply::Manifest { committed, end } = reply else {
            return Err(unexpected());
        };
        if file.metadata()?.len() > end.offset.into() {
            file.set_len(end.offset.into()).on("truncate", &path)?;
        }
        self.mark = end;
        Ok(committed)
    }

    /// Withdraws staged files that are gone. A pass does so at its end, which a full replica would
    /// never let it reach.
    fn release_space(&mut self, sender: &mut Sender) -> io::Result<()> {
        let surviving = self.surviving(sender)?;
        let is_same_epoch = self.outcome.round > 0;
        for id in self.index.ids().filter(|id| !surviving.contains(*id)) {
            let inode = self.index.get(id);
            if inode.is_file() && inode.is_staged && (is_same_epoch || !inode.is_committed) {
                self.remove(sender, id)?;
            }
        }
        Ok(())
    }

    /// Returns the inodes that are still somewhere in the tree, with at least half of their size.
    pub(super) fn surviving(&self, sender: &mut Sender) -> io::Result<IdSet> {
        let mut found = IdSet::default();
        walk(&self.source.data, &mut |entry| {
            if let Some(id) = self.find(entry.identity)
                && entry.size().max(CHUNK_BYTES) >= self.index.get(id).state.size / 2
            {
                found.insert(id);
            }
            sender.tick().map(|()| Some(0))
        })?;
        Ok(found)
    }

    pub(super) fn find(&self, identity: u64) -> Option<Id> {
        let id = self.identities.get(&identity.to_le_bytes()).copied();
        id.filter(|id| self.index.get(*id).state.identity == identity)
    }

    /// Makes an existing ID stand for another of the primary's inodes.
    pub(super) fn bind(&mut self, id: Id, identity: u64) {
        let old = self.index.get(id).state.identity;
        if old != identity && self.find(old) == Some(id) {
            self.identities.remove(&old.to_le_bytes());
        }
        self.index.inodes[id as usize].state.identity = identity;
        self.identities.insert(identity.to_le_bytes(), id);
    }

    pub(super) fn put(
        &mut self,
        sender: &mut Sender,
        change: Change,
        data: &[u8],
    ) -> io::Result<()> {
        self.is_changed = true;
        self.outcome.sent += sender.put(&Request::Change(self.number, change), data)?;
        Ok(())
    }

    pub(super) fn record(&mut self, sender: &mut Sender, record: Record) -> io::Result<()> {
        self.index.apply(&record, 0)?;
        self.put(sender, Change::Record(record), &[])
    }

    /// Notes an inode's state, and sends it if more than its stamp has changed.
    pub(super) fn set_state(
        &mut self,
        sender: &mut Sender,
        id: Id,
        state: State,
    ) -> io::Result<()> {
        let old = self.index.get(id);
        if (old.origin, old.state.size, old.state.content)
            != (Origin::Primary, state.size, state.content)
        {
            return self.record(sender, Record::State(id, state, Origin::Primary));
        }
        if old.state != state {
            self.index.inodes[id as usize].state = state;
            self.restamped.insert(id);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, sender: &mut Sender, id: Id) -> io::Result<()> {
        if self.index.get(id).state.size > CHUNK_BYTES {
            disk::remove_file(&self.hashes_path(id))?;
        }
        self.record(sender, Record::Remove(id))
    }

    pub(super) fn hashes_path(&self, id: Id) -> PathBuf {
        self.source.state.join(format!("hashes/{id}"))
    }

    /// Durably takes the next round's number, if the volume changed.
    pub(super) fn offer(&mut self) -> io::Result<Option<u64>> {
        if self.is_changed {
            self.outcome.round = self.offered + 1;
            disk::save(
                &self.source.state.join("offered"),
                &(self.source.epoch, self.outcome.round),
            )?;
        }
        Ok(self.is_changed.then_some(self.outcome.round))
    }

    /// Ends a successful round, so that the next has nothing to write if nothing changes.
    pub(super) fn remember(&mut self, sender: &mut Sender) -> io::Result<()> {
        if self.is_changed {
            let committed = self.fetch_manifest(sender, Check::Timestamps)?;
            unsent::acknowledge(&self.source.state, self.source.epoch, committed)?;
        }
        super::settle::run(self, sender)?;
        self.witnesses
            .store(&self.source.data, self.outcome.files)?;
        let restamped = self.index.ids().filter(|id| self.restamped.contains(*id));
        self.source.backoff = None;
        self.source.verified = Some(Verified {
            mark: self.mark,
            stamp_sum: self.stamp_sum,
            stamps: restamped
                .map(|id| (id, self.index.get(id).state.stamp.to_le_bytes()))
                .collect(),
            files: self.outcome.files,
            bytes: self.outcome.bytes,
            damaged: self.outcome.damaged.clone(),
        });
        Ok(())
    }
}
