//! One pass: compares a volume with what its replica has, and puts the differences.
//!
//! An inode keeps its ID when it is renamed. An unknown inode takes the ID that its name had, so a
//! replaced file, an import and a new primary send only differences.

use super::diff::{self, Deferred};
use super::stamps::{self, Stamps};
use super::{sender::Sender, volume::Volume};
use crate::blocks::{CHUNK, CHUNK_BYTES, FILE_BYTES_MAX, HOLE, UNKNOWN};
use crate::manifest::{Id, Origin, ROOT, Record, State};
use crate::walk::{Entry, walk};
use crate::wire::Change;
use crate::witness::Version;
use crate::{Check, DamagedFile, attributes::Attributes, disk, index::IdSet};
use rustix::fs::{CWD, FileType, OFlags};
use skep_tree::Inode;
use std::{fs::File, io, os::unix::ffi::OsStrExt, time::Instant};

/// The most damaged paths that a round reports.
const DAMAGED_MAX: usize = 20;
/// A smaller file is read faster than it is cloned.
const CLONE_BYTES_MIN: u64 = 1 << 20;
/// The most clones of a volume in a pause. Each holds a descriptor.
const CLONES_MAX: usize = 128;
/// This much of a file that keeps changing is read again, to estimate the time for all of it.
const SAMPLE_BYTES: u64 = 16 << 20;

struct Pass<'p, 'v, 's> {
    volume: &'p mut Volume<'v>,
    sender: &'p mut Sender<'s>,
    check: Check,
    stamps: Stamps,
    seen: IdSet,
    surviving: Option<IdSet>,
    next_free: Id,
    buffer: Vec<u8>,
}

/// Makes a pass. `is_last` says that no writer runs.
pub(super) fn run(
    volume: &mut Volume,
    sender: &mut Sender,
    check: Check,
    is_last: bool,
) -> io::Result<()> {
    let data = volume.source.data.clone();
    let stamps = Stamps::new(volume.source)?;
    volume.outcome.files = 0;
    volume.outcome.bytes = 0;
    volume.outcome.damaged.clear();
    volume.unsettled.clear();
    volume.stamp_sum = Some(0);
    volume
        .index
        .links
        .values_mut()
        .for_each(|link| link.is_seen = false);
    let seen = IdSet::default();
    let buffer = vec![0; CHUNK];
    let mut pass = Pass {
        volume,
        sender,
        check,
        stamps,
        seen,
        surviving: None,
        next_free: ROOT + 1,
        buffer,
    };
    let is_complete = walk(&data, &mut |entry| pass.visit(entry))?;
    pass.sender.cost.is_disturbed |= !is_complete;
    pass.finish(is_last)
}

impl Pass<'_, '_, '_> {
    fn visit(&mut self, entry: &Entry) -> io::Result<Option<Id>> {
        self.sender.tick()?;
        if !self.volume.source.selection.has(entry.path) {
            return Ok(None);
        }
        self.sender.cost.files += 1;
        let name = entry.name.as_os_str().as_bytes();
        let key = entry
            .parent
            .map(|parent| self.volume.index.link_key(parent, name));
        let linked = key
            .and_then(|key| self.volume.index.links.get_mut(&key))
            .map(|link| {
                link.is_seen = true;
                link.child
            });
        let id = self.identify(entry, linked)?;
        let is_usable = if self.seen.contains(id) {
            // A directory is met twice only if it moved.
            entry.file_type() != FileType::Directory
        } else {
            self.update(entry, id)?
        };
        if !is_usable {
            self.sender.cost.is_disturbed = true;
            return Ok(None);
        }
        if self.seen.insert(id) && id != ROOT {
            self.volume.outcome.files += 1;
            self.volume.outcome.bytes += entry.size();
        }
        self.volume.stamp_sum =
            stamps::add(self.volume.stamp_sum, self.volume.index.get(id).state.stamp);
        if let Some(parent) = entry.parent.filter(|_| linked != Some(id)) {
            self.volume.record(
                self.sender,
                Record::Link {
                    parent,
                    name: name.to_vec(),
                    child: id,
                },
            )?;
        }
        Ok(Some(id))
    }

    fn identify(&mut self, entry: &Entry, linked: Option<Id>) -> io::Result<Id> {
        if entry.parent.is_none() {
            return Ok(ROOT);
        }
        let index = &self.volume.index;
        let fits = |id: &Id| *id != ROOT && index.get(*id).kind == Some(entry.file_type());
        if let Some(id) = self.volume.find(entry.identity).filter(fits) {
            return Ok(id);
        }
        if let Some(id) = linked.filter(fits).filter(|id| !self.seen.contains(*id)) {
            // A large file that was renamed, such as a rotated log, is worth a search.
            if index.get(id).state.size > CHUNK_BYTES && self.surviving.is_none() {
                self.surviving = Some(self.volume.surviving(self.sender)?);
            }
            if !self.surviving.as_ref().is_some_and(|ids| ids.contains(id)) {
                return Ok(id);
            }
        }
        while !index.get(self.next_free).is_free() {
            self.next_free += 1;
        }
        Ok(self.next_free)
    }

    /// Brings an inode up to date. Returns false if that must wait for the next pass.
    fn update(&mut self, entry: &Entry, id: Id) -> io::Result<bool> {
        let old = self.volume.index.get(id);
        let stamp = self.stamps.of(entry);
        let looks_unchanged = stamp != 0 && stamp == old.state.stamp;
        let is_file = entry.file_type() == FileType::RegularFile;
        let version = is_file.then(|| self.volume.witnesses.version(&entry.stat));
        if let Some(version) = version.filter(|_| looks_unchanged) {
            // An older version of skep has stamped files without a witness.
            self.volume.witnesses.add(version, old.state.content);
        }
        let mut is_done = true;
        if looks_unchanged && self.check == Check::Timestamps {
            self.volume.bind(id, entry.identity);
        } else {
            let start = Instant::now();
            let result = self.copy(entry, id, stamp);
            self.sender.cost.copying += start.elapsed();
            is_done = result?;
        }
        if let Some(version) = version.filter(|version| self.volume.witnesses.is_damaged(*version))
            && self.volume.outcome.damaged.len() < DAMAGED_MAX
        {
            let file = DamagedFile {
                path: entry.path.display().to_string(),
                is_intact_on_replica: self.replica_has(id, version),
            };
            self.volume.outcome.damaged.push(file);
        }
        Ok(is_done)
    }

    /// Returns true if the replica's file has the content that was witnessed in this version.
    fn replica_has(&self, id: Id, version: Version) -> bool {
        let inode = self.volume.index.get(id);
        inode.origin == Origin::Primary
            && self.volume.witnesses.matches(version, inode.state.content) == Some(true)
    }

    fn copy_attributes(&mut self, entry: &Entry, inode: &Inode, id: Id) -> io::Result<()> {
        let old = self.volume.index.get(id);
        let mut attributes = Attributes::read(inode, &entry.stat)?;
        // A backup has the identity in its index. As an attribute, it would fail the extraction by an
        // earlier version in a container, which may not set it.
        if self.volume.source.basis.is_some() && !self.volume.source.is_export {
            attributes.drop_identity();
        }
        if old.is_free() || self.volume.index.hash_attributes(&attributes)? != old.attributes {
            self.volume
                .record(self.sender, Record::Attributes(id, attributes))?;
        }
        Ok(())
    }

    fn copy(&mut self, entry: &Entry, id: Id, stamp: u64) -> io::Result<bool> {
        let old = self.volume.index.get(id);
        let Some(inode) = entry.pin()? else {
            return Ok(false);
        };
        self.copy_attributes(entry, &inode, id)?;
        self.volume.bind(id, entry.identity);
        let state = State {
            identity: entry.identity,
            stamp,
            size: entry.size(),
            content: HOLE,
        };
        if old.state.identity != entry.identity && !old.is_free() {
            self.volume.restamped.insert(id);
        }
        if entry.file_type() != FileType::RegularFile {
            return self.volume.set_state(self.sender, id, state).map(|()| true);
        }
        disk::ensure(state.size <= FILE_BYTES_MAX, "it exceeds 16 TiB; remove it")?;
        if self.volume.source.is_export && inode.is_sparse() {
            self.volume.put(self.sender, Change::Sparse(id), &[])?;
        }
        let basis = self.volume.source.basis.as_ref();
        if old.is_free()
            && stamp != 0
            && basis.is_some_and(|basis| basis.stamps.binary_search(&stamp).is_ok())
        {
            let state = State {
                content: UNKNOWN,
                ..state
            };
            return self.volume.set_state(self.sender, id, state).map(|()| true);
        }
        if old.is_free() && state.size > CHUNK_BYTES {
            // With its identity on the replica, an interrupted copy can resume.
            self.volume.set_state(
                self.sender,
                id,
                State {
                    stamp: 0,
                    size: 0,
                    ..state
                },
            )?;
        }
        // A frozen process cannot give up its lease.
        let flags = if self.sender.is_paused() {
            OFlags::NONBLOCK
        } else {
            OFlags::RDONLY
        };
        let file = match disk::open_at(CWD, &inode.path(), flags) {
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(false),
            other => other?,
        };
        let version = self.volume.witnesses.version(&entry.stat);
        if old.state.size == state.size
            && self.replica_has(id, version)
            && self.check_unwritten(&file, entry, id, version)?
        {
            let content = old.state.content;
            self.volume
                .set_state(self.sender, id, State { content, ..state })?;
            return Ok(true);
        }
        let cost = &mut self.sender.cost;
        cost.bytes = cost.bytes.saturating_add(state.size);
        if state.size > cost.largest.0 {
            cost.largest = (state.size, entry.path.to_owned());
        }
        if !self.read(&file, id, state)? {
            return Ok(false);
        }
        let repaired = &mut self.volume.outcome.repaired;
        if old.origin == Origin::Damage && repaired.len() < DAMAGED_MAX {
            repaired.push(entry.path.display().to_string());
        }
        let is_paused = self.sender.is_paused();
        if is_paused || stamp == 0 {
            self.volume.unsettled.add(entry, id, version);
        }
        if is_paused {
            // No freeze stops a process of the host. What it changed during the read is no instant.
            self.sender.cost.is_disturbed |= !has_same_ctime(&file, entry)?;
            return Ok(true);
        }
        if !has_same_ctime(&file, entry)? {
            self.note_restless(&file, entry)?;
            return Ok(true);
        }
        let content = self.volume.index.get(id).state.content;
        match self.volume.witnesses.matches(version, content) {
            // This replica lacked the file, and a damaged copy is better than none.
            Some(is_intact) => self.volume.witnesses.set_damaged(version, !is_intact),
            None if stamp != 0 => self.volume.witnesses.add(version, content),
            None => {}
        }
        Ok(true)
    }

    /// Returns true if nothing has written to a file whose witnessed content the replica has. It
    /// reads the file only to notice damage, so none of it reaches the replica.
    fn check_unwritten(
        &mut self,
        file: &File,
        entry: &Entry,
        id: Id,
        version: Version,
    ) -> io::Result<bool> {
        if self.sender.is_paused() {
            return Ok(true);
        }
        let start = Instant::now();
        if self.check == Check::Contents {
            // The page cache may still have what the disk has lost.
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
        let index = &self.volume.index;
        let hashed = diff::hash(
            index.hasher,
            self.sender,
            file,
            entry.size(),
            &mut self.buffer,
        );
        self.sender.cost.avoidable += start.elapsed();
        let is_damaged = match hashed {
            // A bad sector.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => true,
            hashed => hashed? != index.get(id).state.content,
        };
        let is_unwritten = has_same_ctime(file, entry)?;
        if is_unwritten {
            self.volume.witnesses.set_damaged(version, is_damaged);
        }
        Ok(is_unwritten)
    }

    /// Estimates the time that a pause would need for a file that was written while it was read.
    fn note_restless(&mut self, file: &File, entry: &Entry) -> io::Result<()> {
        let size = entry.size();
        if size < 2 * SAMPLE_BYTES || self.stamps.expects_reflinks() {
            return Ok(());
        }
        // The file's start is the first part to have left the page cache.
        let start = Instant::now();
        let hasher = self.volume.index.hasher;
        diff::hash(hasher, self.sender, file, SAMPLE_BYTES, &mut self.buffer)?;
        self.sender.cost.avoidable += start.elapsed();
        let stored = size.min(entry.stat.stx_blocks.saturating_mul(512));
        let restless = &mut self.sender.cost.restless;
        restless.reading += start.elapsed().mul_f64(stored as f64 / SAMPLE_BYTES as f64);
        restless.bytes = restless.bytes.saturating_add(stored);
        if stored > restless.largest_bytes {
            restless.largest_bytes = stored;
            entry.path.clone_into(&mut restless.largest);
        }
        Ok(())
    }

    fn read(&mut self, file: &File, id: Id, mut state: State) -> io::Result<bool> {
        let is_worth_cloning = state.size >= CLONE_BYTES_MIN && self.stamps.expects_reflinks();
        let start = Instant::now();
        let avoidable = self.sender.cost.avoidable;
        if self.sender.is_paused() {
            // A pause does not wait for writeback, and without that the stamp proves nothing.
            state.stamp = 0;
            if is_worth_cloning && self.volume.deferred.len() < CLONES_MAX {
                let clone = disk::temporary(&self.volume.source.state)?;
                if rustix::fs::ioctl_ficlone(&clone, file).is_ok() {
                    self.volume.deferred.push(Deferred::Clone(id, state, clone));
                    self.volume.stamp_sum = None;
                    return Ok(true);
                }
            }
        } else if state.stamp != 0 || is_worth_cloning {
            // Cloning waits for dirty pages, so it gains from this too.
            match self.stamps.write_back(file) {
                // The pages stay dirty, so the stamp proves nothing, and the pause reads the file again.
                Err(_) if self.volume.source.basis.is_some() => state.stamp = 0,
                written => written?,
            }
            self.sender.cost.avoidable += start.elapsed();
        }
        let is_done = diff::run(self.volume, self.sender, file, id, state, &mut self.buffer)?;
        if is_worth_cloning {
            self.sender.cost.avoidable = avoidable + start.elapsed();
        }
        Ok(is_done)
    }

    /// Removes what the pass did not find, and sends the new stamps of a changed volume.
    fn finish(self, is_last: bool) -> io::Result<()> {
        let Self {
            volume,
            sender,
            seen,
            ..
        } = self;
        let gone = volume.index.links.iter().filter(|(_, link)| !link.is_seen);
        for key in gone.map(|(key, _)| *key).collect::<Vec<_>>() {
            volume.record(sender, Record::Unlink(key))?;
        }
        // While writers run, a pass can miss a file that is being moved.
        let is_certain = is_last && !sender.cost.is_disturbed;
        for id in volume.index.ids().filter(|id| !seen.contains(*id)) {
            let inode = volume.index.get(id);
            if inode.kind.is_some() && (is_certain || !(inode.is_committed || is_last)) {
                volume.remove(sender, id)?;
            }
        }
        if volume.is_changed {
            let restamped = std::mem::take(&mut volume.restamped);
            for id in volume.index.ids().filter(|id| restamped.contains(*id)) {
                let inode = volume.index.get(id);
                if inode.origin == Origin::Primary {
                    volume.record(sender, Record::State(id, inode.state, Origin::Primary))?;
                }
            }
        }
        Ok(())
    }
}

fn has_same_ctime(file: &File, entry: &Entry) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let now = file.metadata()?;
    let then = entry.stat.stx_ctime;
    Ok((now.ctime(), now.ctime_nsec()) == (then.tv_sec, then.tv_nsec.into()))
}
