//! A simulated disk. At a power cut, each unsynced write is kept, lost or torn at sector
//! boundaries.

use crate::rng::Rng;
use skep_control::wal::format::{Log, SEGMENT_BYTES, Write};

const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    consensus: Vec<u8>,
    node: Vec<u8>,
    /// Unsynced writes, oldest first, each with the sequence number of its effects.
    unsynced: Vec<(u64, Write)>,
}

impl Disk {
    pub(crate) fn write(&mut self, number: u64, writes: Vec<Write>) {
        let numbered = writes.into_iter().map(|write| (number, write));
        self.unsynced.extend(numbered);
    }

    /// Makes everything up to `number` durable.
    pub(crate) fn sync(&mut self, number: u64) {
        let (synced, rest) = std::mem::take(&mut self.unsynced)
            .into_iter()
            .partition(|(sequence, _)| *sequence <= number);
        self.unsynced = rest;
        let synced: Vec<(u64, Write)> = synced;
        for (_, write) in synced {
            self.apply(write);
        }
    }

    /// Simulates a power cut. Each log keeps its synced data and a random prefix of its unsynced
    /// writes, the last of which may be torn.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng) {
        let mut lost: Vec<Log> = Vec::new();
        for (_, write) in std::mem::take(&mut self.unsynced) {
            let log = match &write {
                Write::At { log, .. } | Write::Replace { log, .. } => *log,
            };
            if lost.contains(&log) {
                continue;
            }
            match (rng.below(3), write) {
                (0, write) => self.apply(write),
                (1, Write::At { log, offset, bytes }) => {
                    self.tear(log, offset as usize, &bytes, rng);
                    lost.push(log);
                }
                _ => lost.push(log),
            }
        }
    }

    /// Flips a random bit in one of the logs, unless that log is empty.
    pub(crate) fn flip_bit(&mut self, rng: &mut Rng) {
        let log = [Log::Consensus, Log::Node][rng.below(2) as usize];
        let file = self.file(log);
        let used = file.iter().rposition(|byte| *byte != 0);
        if let Some(last) = used {
            let at = rng.below(last as u64 + 1) as usize;
            file[at] ^= 1 << rng.below(8);
        }
    }

    /// Returns whether all writes are durable.
    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }

    pub(crate) fn files(&self) -> (Vec<u8>, Vec<u8>) {
        (self.consensus.clone(), self.node.clone())
    }

    fn file(&mut self, log: Log) -> &mut Vec<u8> {
        match log {
            Log::Consensus => &mut self.consensus,
            Log::Node => &mut self.node,
        }
    }

    fn apply(&mut self, write: Write) {
        match write {
            Write::At { log, offset, bytes } => {
                let start = offset as usize;
                let end = offset as usize + bytes.len();
                let file = self.file(log);
                if file.len() < end {
                    file.resize(end.next_multiple_of(SEGMENT_BYTES as usize / 64), 0);
                }
                file[start..end].copy_from_slice(&bytes);
            }
            Write::Replace { log, bytes, .. } => *self.file(log) = bytes,
        }
    }

    fn tear(&mut self, log: Log, offset: usize, bytes: &[u8], rng: &mut Rng) {
        let end = offset + bytes.len();
        let file = self.file(log);
        if file.len() < end {
            file.resize(end.next_multiple_of(4096), 0);
        }
        for sector in offset / SECTOR..=end / SECTOR {
            let start = (sector * SECTOR).max(offset);
            let stop = ((sector + 1) * SECTOR).min(end);
            if start < stop && rng.percent(50) {
                file[start..stop].copy_from_slice(&bytes[start - offset..stop - offset]);
            }
        }
    }
}
