//! The history's file. Each line is `1 CHECKSUM JSON`: the format's version, a CRC-32C, and an
//! entry. The order of the lines is that of the boots and of the events in each.
//!
//! Invariant: a torn, damaged or unknown line costs only its own entry.

use skep_base::disk::{self, Durability, io_error};
use skep_base::error::Result;
use skep_types::history::{Entry, Witness};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A file that would grow beyond this is compacted first.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;
/// What a compaction keeps of each class: about 800 entries.
const CLASS_BYTES_MAX: usize = 256 << 10;
/// What it keeps of one object, so that a flapping node or an autoscaler displaces only itself.
const OBJECT_BYTES_MAX: usize = CLASS_BYTES_MAX / 4;
/// Holds the longest entry.
const TAIL_BYTES: u64 = 32 << 10;

/// Each class has its own share of the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Outage,
    Change,
    Task,
}

impl Class {
    pub(super) fn of(entry: &Entry) -> Self {
        match entry.kind.as_str() {
            "task" | "job" | "condition" => Self::Task,
            kind if kind == super::AGENT || entry.witness == Witness::Managers => Self::Outage,
            _ => Self::Change,
        }
    }
}

fn prefix(json: &[u8]) -> String {
    format!("1 {:08x} ", crc32c::crc32c(json))
}

/// Returns the valid lines with their entries.
pub(super) fn newest_first(bytes: &[u8]) -> impl Iterator<Item = (&[u8], Entry)> {
    bytes
        .rsplit(|byte| matches!(byte, b'\n' | 0))
        .filter_map(|line| {
            let (head, json) = line.split_at(line.iter().position(|byte| *byte == b'{')?);
            let json = (head == prefix(json).as_bytes()).then_some(json)?;
            Some((line, serde_json::from_slice(json).ok()?))
        })
}

/// Returns a filter for entries, newest first, that drops the outdated counts of repeats.
pub(super) fn latest_counts() -> impl FnMut(&Entry) -> bool {
    let mut seen = BTreeSet::new();
    move |entry| entry.fold == 0 || seen.insert((entry.boot, entry.fold))
}

fn read_tail(path: &Path, length: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(length),
    ))?;
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    match read_tail(path, FILE_BYTES_MAX) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(|e| io_error("read", path, &e)),
    }
}

pub(super) fn last(path: &Path) -> Option<Entry> {
    let tail = read_tail(path, TAIL_BYTES).ok()?;
    newest_first(&tail).next().map(|it| it.1)
}

/// Appends all of `entries` or none.
pub(super) fn append(path: &Path, entries: &[Entry], durability: Durability) -> Result<()> {
    // The last write may have been torn in the middle of a line.
    let mut bytes = Vec::from_iter(entries.first().map(|_| b'\n'));
    for json in entries.iter().flat_map(serde_json::to_vec) {
        bytes.extend([prefix(&json).as_bytes(), &json, b"\n"].concat());
    }
    let length = path.metadata().map_or(0, |it| it.len());
    if length + bytes.len() as u64 > FILE_BYTES_MAX {
        let mut all = read(path)?;
        all.extend(bytes);
        return disk::write(path, &compacted(&all), Durability::Synced);
    }
    let file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path);
    let appended = file.and_then(|mut file| {
        let written = file.write_all(&bytes).and_then(|()| match durability {
            Durability::Synced => file.sync_data(),
            Durability::Cached => Ok(()),
        });
        written.inspect_err(|_| drop(file.set_len(length)))
    });
    appended.map_err(|e| io_error("write", path, &e))
}

fn compacted(bytes: &[u8]) -> Vec<u8> {
    let mut classes = [0; 3];
    let mut objects = BTreeMap::new();
    let mut kept = vec![&[][..]];
    let mut is_latest = latest_counts();
    for (line, entry) in newest_first(bytes).filter(|it| is_latest(&it.1)) {
        let class = Class::of(&entry) as usize;
        let key = format!(
            "{class} {} {} {}",
            entry.kind,
            entry.get("name"),
            entry.get("by")
        );
        let object: &mut usize = objects.entry(key).or_default();
        if *object < OBJECT_BYTES_MAX && classes[class] < CLASS_BYTES_MAX {
            *object += line.len();
            classes[class] += line.len();
            kept.push(line);
        }
    }
    kept.reverse();
    kept.join(&b'\n')
}

#[cfg(test)]
mod compat {
    use super::{Entry, newest_first, read};

    #[test]
    fn reads_version_1() {
        skep_compat::json::<Entry>("history-entry");
        let stored = read(&skep_compat::path("format1/history")).unwrap();
        let entries: Vec<_> = newest_first(&stored).map(|(_, entry)| entry).collect();
        let lines = String::from_utf8_lossy(&stored).matches("\n1 ").count();
        assert!(lines > 0, "format1/history is missing or empty");
        assert_eq!(entries.len(), lines);
    }
}
