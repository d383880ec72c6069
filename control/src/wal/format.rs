//! The on-disk format of a log: framing, checksums, and recovery from a torn tail. No I/O.
//!
//! ```text
//! file  = frame* zeros            preallocated in zero-filled segments
//! frame = magic crc len 0 seq payload padding to 8 bytes
//!         u32   u32 u32 u32 u64   all little endian
//! ```
//! The checksum covers everything except the magic and itself. The first frame of a file has
//! a random `seq` and later frames count up from it, so that bytes inside a payload cannot
//! be mistaken for a frame.
//!
//! Invariant: each write is one frame, and a log has at most one write in flight. So a crash
//! can tear only the last frame. Any other invalid data is corruption, which is reported and
//! never skipped.

pub use skep_model::OldLogPolicy;
use std::fmt;

/// The file grows by this many zero bytes at a time, so that a write changes no metadata. A commit
/// then needs one flush instead of two, and a measured 5 kB of flash writes instead of 17 kB.
pub const SEGMENT_BYTES: u64 = 1 << 20;

/// Maximum payload size, which also bounds the memory that a corrupt length can claim. Ten times
/// the size of a snapshot with 100,000 assignments.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 20;

const MAGIC: u32 = u32::from_le_bytes(*b"skp1");
const HEADER_BYTES: usize = 24;
const ALIGN: usize = 8;

/// One of the two logs of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Log {
    /// `DATA/consensus/log`: the replicated log and its snapshot.
    Consensus,
    /// `DATA/node/log`: this node's last assignments and cluster info, and its task attempts.
    Node,
}

impl fmt::Display for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Consensus => "consensus log",
            Self::Node => "node log",
        })
    }
}

/// One write to stable storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Write `bytes` at `offset` and sync the data. The file is extended beforehand by
    /// [`SEGMENT_BYTES`] of zeros, so it reads as zeros after the last write.
    At {
        log: Log,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Replace the entire file atomically, so that a crash leaves the old or the new one. If
    /// `bytes` is empty, the file must end up empty or absent.
    Replace {
        log: Log,
        bytes: Vec<u8>,
        older: OldLogPolicy,
    },
}

/// A log is damaged beyond a torn tail. Continuing with the readable part loses acknowledged
/// writes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{log} is damaged at byte {offset}: {reason}")]
pub struct Corrupt {
    pub log: Log,
    pub offset: usize,
    pub reason: String,
}

/// A log is intact but encrypted with another key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {log} was encrypted with another key than this node's")]
pub struct WrongKey {
    pub log: Log,
}

/// The reason why a log cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
    #[error(transparent)]
    WrongKey(#[from] WrongKey),
}

impl Unreadable {
    /// Returns the affected log.
    pub fn log(&self) -> Log {
        match self {
            Self::Corrupt(error) => error.log,
            Self::WrongKey(error) => error.log,
        }
    }
}

/// The write position of a log: the next frame's offset and sequence number.
#[derive(Clone, Debug)]
pub struct Journal {
    log: Log,
    seq: u64,
    offset: u64,
    /// The log's size after the last replacement, which estimates its compacted size. For a
    /// recovered log, this is the size of its first frame. Otherwise a log that is reopened before
    /// it quadruples would grow forever.
    compacted_len: u64,
}

/// The result of reading a log file.
#[derive(Debug)]
pub struct Recovery<'a> {
    pub journal: Journal,
    /// The first frame's sequence number. Later frames count up from it.
    pub first_seq: u64,
    /// Every payload, oldest first.
    pub payloads: Vec<&'a [u8]>,
    /// The tail was torn. The file must be rewritten from `payloads` before anything is appended.
    pub is_torn: bool,
}

impl Journal {
    /// Creates an empty log. Its first write must be a [`Journal::replace`].
    pub fn new(log: Log) -> Self {
        Self {
            log,
            seq: 0,
            offset: 0,
            compacted_len: 0,
        }
    }

    /// Parses a log file.
    ///
    /// # Errors
    /// Fails if the first frame, or any frame other than the last, is invalid.
    pub fn recover(log: Log, file: &[u8]) -> Result<Recovery<'_>, Corrupt> {
        let (recovery, damage) = Self::recover_begin(log, file);
        damage.map_or(Ok(recovery), Err)
    }

    /// Like `recover`, but tolerates corruption: returns the frames before it, as if the rest were
    /// a torn tail, together with the error.
    pub fn recover_begin(log: Log, file: &[u8]) -> (Recovery<'_>, Option<Corrupt>) {
        let mut recovery = Recovery {
            journal: Self::new(log),
            first_seq: 0,
            payloads: Vec::new(),
            is_torn: false,
        };
        let mut at = 0;
        while let Some(frame) = Frame::read(file, at) {
            if at > 0 && frame.seq != recovery.journal.seq {
                break;
            }
            if at == 0 {
                recovery.first_seq = frame.seq;
                recovery.journal.compacted_len = frame.end as u64;
            }
            recovery.payloads.push(frame.payload);
            at = frame.end;
            recovery.journal.seq = frame.seq.wrapping_add(1);
            recovery.journal.offset = at as u64;
        }
        let rest = file.get(at..).unwrap_or(&[]);
        if rest.iter().all(|byte| *byte == 0) {
            return (recovery, None);
        }
        recovery.is_torn = true;
        let reason = if at == 0 {
            // The first frame is written by an atomic replacement, so it cannot be torn.
            "the file does not begin with a whole frame"
        } else if has_later_frame(file, at, recovery.journal.seq) {
            "a frame does not read, but later ones do"
        } else {
            return (recovery, None);
        };
        let damage = Corrupt {
            log,
            offset: at,
            reason: reason.to_owned(),
        };
        (recovery, Some(damage))
    }

    /// Returns the sequence number of the next frame from [`Journal::append`].
    pub fn next_seq(&self) -> u64 {
        self.seq
    }

    /// Returns the write that appends `payload`.
    pub fn append(&mut self, payload: &[u8]) -> Write {
        assert!(
            self.offset > 0,
            "a log must be initialized with a replacement before appending"
        );
        let bytes = encode_frame(self.seq, payload);
        let offset = self.offset;
        self.seq = self.seq.wrapping_add(1);
        self.offset += bytes.len() as u64;
        Write::At {
            log: self.log,
            offset,
            bytes,
        }
    }

    /// Returns the write that replaces the log with `payloads`. `first_seq` must be random.
    pub fn replace(&mut self, first_seq: u64, payloads: &[&[u8]]) -> Write {
        self.seq = first_seq;
        let mut bytes = Vec::new();
        for payload in payloads {
            bytes.extend_from_slice(&encode_frame(self.seq, payload));
            self.seq = self.seq.wrapping_add(1);
        }
        self.offset = bytes.len() as u64;
        self.compacted_len = self.offset;
        Write::Replace {
            log: self.log,
            bytes,
            older: OldLogPolicy::Stay,
        }
    }

    /// Returns the write that empties the log.
    pub fn erase(&mut self) -> Write {
        *self = Self::new(self.log);
        Write::Replace {
            log: self.log,
            bytes: Vec::new(),
            older: OldLogPolicy::Go,
        }
    }

    /// Returns true if nothing was written yet or the log was erased.
    pub fn is_empty(&self) -> bool {
        self.offset == 0
    }

    /// Returns the number of bytes in use.
    pub fn len(&self) -> u64 {
        self.offset
    }

    /// Returns true if the log exceeds both `floor_bytes` and several times its compacted size.
    pub fn is_bloated(&self, floor_bytes: u64) -> bool {
        /// Compaction rewrites everything once. At a factor of four, it adds a third to the bytes
        /// written.
        const BLOAT_FACTOR: u64 = 4;
        self.offset > floor_bytes && self.offset > self.compacted_len.saturating_mul(BLOAT_FACTOR)
    }
}

struct Frame<'a> {
    seq: u64,
    payload: &'a [u8],
    /// The offset of the next frame.
    end: usize,
}

impl<'a> Frame<'a> {
    fn read(file: &'a [u8], at: usize) -> Option<Self> {
        let header = file.get(at..at.checked_add(HEADER_BYTES)?)?;
        if read_u32(header, 0)? != MAGIC {
            return None;
        }
        let len = read_u32(header, 8)? as usize;
        if len > PAYLOAD_BYTES_MAX {
            return None;
        }
        let start = at + HEADER_BYTES;
        let payload = file.get(start..start.checked_add(len)?)?;
        let end = (start + len).next_multiple_of(ALIGN);
        let padding = file.get(start + len..end)?;
        if padding.iter().any(|byte| *byte != 0) {
            return None;
        }
        let checksum = crc32c::crc32c_append(crc32c::crc32c(header.get(8..)?), payload);
        (checksum == read_u32(header, 4)?).then_some(Self {
            seq: u64::from_le_bytes(header.get(16..24)?.try_into().ok()?),
            payload,
            end,
        })
    }
}

fn encode_frame(seq: u64, payload: &[u8]) -> Vec<u8> {
    assert!(
        payload.len() <= PAYLOAD_BYTES_MAX,
        "journal payload too large"
    );
    let size = (HEADER_BYTES + payload.len()).next_multiple_of(ALIGN);
    let mut bytes = Vec::with_capacity(size);
    bytes.extend_from_slice(&MAGIC.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&seq.to_le_bytes());
    bytes.extend_from_slice(payload);
    let checksum = crc32c::crc32c(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    bytes.resize(size, 0);
    bytes
}

/// Returns true if a valid frame with a sequence number above `seq` starts after `at`.
fn has_later_frame(file: &[u8], at: usize, seq: u64) -> bool {
    let mut next = at + ALIGN;
    while next + HEADER_BYTES <= file.len() {
        if let Some(frame) = Frame::read(file, next) {
            let ahead = frame.seq.wrapping_sub(seq);
            // Every frame is at least one header long.
            if ahead > 0 && ahead <= (file.len() / HEADER_BYTES) as u64 {
                return true;
            }
        }
        next += ALIGN;
    }
    false
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    let four = bytes.get(at..at + 4)?;
    Some(u32::from_le_bytes(four.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTOR: usize = 512;

    /// Applies a write to an in-memory file.
    fn apply_write(file: &mut Vec<u8>, write: &Write) {
        match write {
            Write::At { offset, bytes, .. } => {
                let start = *offset as usize;
                let end = *offset as usize + bytes.len();
                if file.len() < end {
                    file.resize(end.next_multiple_of(4096), 0);
                }
                file[start..end].copy_from_slice(bytes);
            }
            Write::Replace { bytes, .. } => file.clone_from(bytes),
        }
    }

    /// Returns a file with `count` payloads of increasing size, the payloads, and their end
    /// offsets.
    fn sample(count: usize) -> (Vec<u8>, Vec<Vec<u8>>, Vec<usize>) {
        let mut journal = Journal::new(Log::Node);
        let mut file = Vec::new();
        let mut payloads = Vec::new();
        let mut ends = Vec::new();
        for number in 0..count {
            let payload: Vec<u8> = (0..number * 217)
                .map(|at| (at * 31 + number) as u8)
                .collect();
            let write = if journal.is_empty() {
                journal.replace(77, &[&payload])
            } else {
                journal.append(&payload)
            };
            apply_write(&mut file, &write);
            payloads.push(payload);
            ends.push(journal.len() as usize);
        }
        file.resize(file.len().next_multiple_of(4096) + 4096, 0);
        (file, payloads, ends)
    }

    #[test]
    fn written_payloads_are_recovered() {
        let (file, payloads, ends) = sample(9);
        let recovery = Journal::recover(Log::Node, &file).unwrap();
        assert_eq!(recovery.payloads, payloads);
        assert!(!recovery.is_torn);
        assert_eq!(recovery.journal.len() as usize, ends[8]);
        assert!(
            Journal::recover(Log::Node, &[])
                .unwrap()
                .payloads
                .is_empty()
        );
    }

    #[test]
    fn a_recovered_log_still_detects_bloat() {
        let (file, ..) = sample(9);
        let recovery = Journal::recover(Log::Node, &file).unwrap();
        assert!(recovery.journal.is_bloated(0));
        let (file, ..) = sample(1);
        let recovery = Journal::recover(Log::Node, &file).unwrap();
        assert!(!recovery.journal.is_bloated(0));
    }

    #[test]
    fn every_prefix_recovers_to_whole_frames() {
        let (file, payloads, ends) = sample(7);
        for cut in ends[0]..=ends[6] {
            let mut torn = file.clone();
            torn[cut..].fill(0);
            let recovery = Journal::recover(Log::Node, &torn).unwrap();
            let read = recovery.payloads.len();
            assert_eq!(recovery.payloads, payloads[..read], "cut at {cut}");
            let complete = ends.iter().filter(|end| **end <= cut).count();
            assert!(read >= complete, "lost an acknowledged frame at {cut}");
        }
    }

    #[test]
    fn every_torn_sector_of_the_last_write_is_noticed() {
        let (file, payloads, ends) = sample(9);
        let last = ends[7];
        for sector in last / SECTOR..=ends[8] / SECTOR {
            let mut torn = file.clone();
            let start = (sector * SECTOR).max(last);
            torn[start..((sector + 1) * SECTOR).min(ends[8])].fill(0);
            let recovery = Journal::recover(Log::Node, &torn).unwrap();
            assert!(recovery.is_torn || start == ends[8], "sector {sector}");
            assert_eq!(recovery.payloads[..8], payloads[..8]);
        }
    }

    #[test]
    fn a_flipped_bit_before_the_last_frame_is_reported() {
        let (file, payloads, ends) = sample(7);
        for byte in 0..ends[5] {
            let mut flipped = file.clone();
            flipped[byte] ^= 1 << (byte % 8);
            let outcome = Journal::recover(Log::Node, &flipped);
            assert!(outcome.is_err(), "byte {byte} went unnoticed");
        }
        for byte in ends[5]..ends[6] {
            let mut flipped = file.clone();
            flipped[byte] ^= 0x40;
            let recovery = Journal::recover(Log::Node, &flipped).unwrap();
            assert_eq!(recovery.payloads, payloads[..6]);
            assert!(recovery.is_torn);
        }
    }

    #[test]
    fn a_frame_inside_a_payload_is_not_taken_for_a_frame() {
        let inner = encode_frame(12, b"posing");
        let mut journal = Journal::new(Log::Consensus);
        let mut file = Vec::new();
        apply_write(&mut file, &journal.replace(1 << 40, &[b"first"]));
        let complete = journal.len() as usize;
        apply_write(&mut file, &journal.append(&inner));
        file[complete] ^= 1;
        let recovery = Journal::recover(Log::Consensus, &file).unwrap();
        assert!(recovery.is_torn);
        assert_eq!(recovery.payloads, [b"first"]);
    }

    #[test]
    fn recovery_never_panics_on_random_corruption() {
        let (file, ..) = sample(5);
        let mut word = 9usize;
        let mut below = |bound: usize| {
            word = word.wrapping_mul(0x5851_f42d).wrapping_add(0x1405_7b7e);
            (word >> 8) % bound
        };
        for _ in 0..2000 {
            let mut corrupted = file.clone();
            for _ in 0..1 + below(8) {
                let at = below(corrupted.len());
                corrupted[at] = below(256) as u8;
            }
            corrupted.truncate(below(corrupted.len()));
            let _ = Journal::recover(Log::Node, &corrupted);
        }
    }
}
