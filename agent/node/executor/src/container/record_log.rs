//! An append-only log of the node's container records, in `node/containers/log`.
//!
//! A file per record would cost a block and an inode, and making it durable would take three
//! commits of the file system's journal. An entry in a preallocated log costs only its own bytes
//! and one flush. Each entry is deflated JSON without default values, about 500 bytes.
//!
//! The leader can send a task again, but only this node knows its standalone and lasting containers.
//! Their entries therefore also go to `node/containers/copy/log`, which is read if the log is damaged.
//!
//! Invariants:
//! - The last entry for a container wins.
//! - A synced entry is read back intact after a power failure, and nothing later in the file can
//!   hide it.
//! - Unsynced entries may be lost from some point in the file onwards.
//! - A container directory without a record is an orphan.

use super::record::Record;
use super::{Container, durability};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde_json::Value;
use skep_base::damage;
use skep_base::disk::Durability;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::storage::{self, Log};
use skep_control::wal::format::{self, Journal, Write};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The directories of the log and of its copy, in the data directory.
const MAIN_DIR: &str = "node/containers";
const COPY_DIR: &str = "node/containers/copy";

/// A log smaller than this many bytes is never compacted. This is one preallocation unit of the
/// file.
const COMPACT_FLOOR_BYTES: u64 = 256 << 10;

/// Maximum decompressed size of an entry, in bytes. The API accepts requests of up to 4 MiB.
const ENTRY_BYTES_MAX: u64 = 16 << 20;

pub(crate) struct RecordLog {
    data_dir: PathBuf,
    files: Mutex<Files>,
}

struct Files {
    main: LogFile,
    copy: LogFile,
}

/// What reading a file has shown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Whole,
    /// Its last entry is incomplete, which a power failure explains.
    Torn,
    Damaged,
}

struct LogFile {
    path: PathBuf,
    log: Log,
    journal: Journal,
    /// A write failed, so the file must be reread and rewritten before the next one.
    needs_rewrite: bool,
}

/// The records found at startup, by container ID.
pub(crate) type StartupRecords = BTreeMap<String, Result<Record>>;

/// The latest entry of each container, by container ID.
type Entries = BTreeMap<String, Value>;

impl RecordLog {
    /// Opens the log. Returns each container's record or its parse error, by ID.
    pub(crate) fn open(data_dir: &Path) -> Result<(Self, StartupRecords)> {
        let (files, entries) = Files::open(data_dir)?;
        let default = to_json(&Record::default())?;
        let read = |entry| {
            skep_types::from_value(&fill_defaults(entry, &default))
                .map_err(|e| Error::internal(e.to_string()))
        };
        let records = entries
            .into_iter()
            .map(|(id, entry)| (id, read(entry)))
            .collect();
        let store = Self {
            data_dir: data_dir.to_owned(),
            files: Mutex::new(files),
        };
        Ok((store, records))
    }

    /// Stores a container's record, replacing any older one.
    pub(crate) fn put(&self, record: &Record, durability: Durability) -> Result<()> {
        let entry = strip_defaults(to_json(record)?, &to_json(&Record::default())?);
        self.append(&entry, durability)
    }

    /// Replaces the container's record, first on disk and then in memory.
    pub(crate) async fn save_record(
        self: &Arc<Self>,
        container: &Arc<Container>,
        record: Record,
    ) -> Result<()> {
        let log = self.clone();
        let container = container.clone();
        skep_base::threads::unblock(move || {
            log.put(&record, durability(&record))?;
            container.lock().record = record;
            Ok(())
        })
        .await
    }

    /// Removes a container's record.
    pub(crate) fn remove(&self, id: &str, durability: Durability) -> Result<()> {
        self.append(&Value::from(id), durability)
    }

    fn append(&self, entry: &Value, durability: Durability) -> Result<()> {
        let mut files = lock(&self.files);
        // Compress under the lock, so that only one 300 kB encoder exists at a time.
        let bytes = compress(entry)?;
        let is_copied = durability == Durability::Synced;
        let rewrites_main = files.main.needs_compaction();
        if rewrites_main || is_copied && files.copy.needs_compaction() {
            let (mut fresh, entries) = Files::open(&self.data_dir)?;
            if rewrites_main || fresh.main.needs_rewrite {
                fresh.main.compact(&entries)?;
            }
            *files = fresh;
        }
        let done = files.main.append(&bytes, durability);
        done.map_err(|error| error.context("save a container's record"))?;
        if is_copied
            && !files.copy.needs_rewrite
            && let Err(error) = files.copy.append(&bytes, durability)
        {
            log::warn!("a container's record has no copy yet: {error}");
        }
        Ok(())
    }
}

impl Files {
    /// Reads both files, and repairs each from the other.
    fn open(data_dir: &Path) -> Result<(Self, Entries)> {
        let (mut main, mut entries, mut condition) = LogFile::open(&data_dir.join(MAIN_DIR))?;
        let (mut copy, copied, copy_condition) = LogFile::open(&data_dir.join(COPY_DIR))?;
        if condition != Condition::Whole || main.journal.is_empty() {
            // Either file may lack a container's removal, which also took its directory.
            let exists = |id: &str| skep_base::files::may_exist(&data_dir.join("tasks").join(id));
            if copy_condition == Condition::Whole && !copy.journal.is_empty() {
                entries.retain(|id, it| copied.contains_key(id) || exists(id) || !is_durable(it));
            }
            for (id, entry) in copied.iter().filter(|(id, _)| exists(id)) {
                if entries.insert(id.clone(), entry.clone()).as_ref() != Some(entry) {
                    condition = Condition::Damaged;
                }
            }
        }
        if condition != Condition::Whole {
            let how = format!(
                "standalone containers in its copy: {}; tasks get new containers",
                copied.len()
            );
            main.repair(&entries, condition, &how);
        }
        let durable = entries.iter().filter(|(_, entry)| is_durable(entry));
        let durable: Entries = durable.map(|(id, it)| (id.clone(), it.clone())).collect();
        if copy_condition != Condition::Whole || copied != durable || copy.needs_compaction() {
            copy.repair(&durable, copy_condition, "it was copied again");
        }
        Ok((Self { main, copy }, entries))
    }
}

/// Returns whether an entry is that of a container which must survive a power failure.
fn is_durable(entry: &Value) -> bool {
    let record = to_json(&Record::default()).map(|it| fill_defaults(entry.clone(), &it));
    let record = record
        .ok()
        .and_then(|json| skep_types::from_value(&json).ok());
    record.is_none_or(|record| durability(&record) == Durability::Synced)
}

impl LogFile {
    fn open(dir: &Path) -> Result<(Self, Entries, Condition)> {
        let (log, bytes) = Log::open(dir)?;
        let (recovery, damage) = Journal::recover_begin(format::Log::Node, &bytes);
        if let Some(damage) = &damage {
            // Unsynced entries may reach the disk in any order, so a power failure can leave a
            // later one without an earlier one. All synced entries come before both.
            log::warn!(
                "{}: ignoring the log from byte {} onward: {}",
                dir.display(),
                damage.offset,
                damage.reason
            );
        }
        let mut entries = Entries::new();
        for payload in &recovery.payloads {
            match decompress(payload) {
                Ok(Value::String(id)) => drop(entries.remove(&id)),
                Ok(entry) => {
                    let id = entry.get("id").and_then(Value::as_str).unwrap_or_default();
                    entries.insert(id.to_owned(), entry);
                }
                Err(error) => log::error!("{}: {error}", dir.display()),
            }
        }
        let condition = match (damage, recovery.is_torn) {
            (Some(_), _) => Condition::Damaged,
            (None, true) => Condition::Torn,
            (None, false) => Condition::Whole,
        };
        let file = Self {
            path: storage::log_path(dir),
            log,
            journal: recovery.journal,
            needs_rewrite: false,
        };
        Ok((file, entries, condition))
    }

    fn needs_compaction(&self) -> bool {
        self.needs_rewrite || self.journal.is_bloated(COMPACT_FLOOR_BYTES)
    }

    /// Rewrites the file, and reports it if it was damaged. `entries` stay usable if that fails.
    fn repair(&mut self, entries: &Entries, condition: Condition, how: &str) {
        match (self.compact(entries), condition) {
            (Ok(()), Condition::Damaged) => damage::repaired(&self.path, how),
            (Ok(()), Condition::Torn) => damage::repaired(&self.path, storage::TORN_HINT),
            (Ok(()), Condition::Whole) => {}
            (Err(error), Condition::Damaged) => damage::report(&self.path, error),
            (Err(error), _) => log::error!("{error}"),
        }
    }

    fn append(&mut self, payload: &[u8], durability: Durability) -> Result<()> {
        let done = self.write(payload).and_then(|()| match durability {
            Durability::Synced => self.log.sync(),
            Durability::Cached => Ok(()),
        });
        self.needs_rewrite = done.is_err();
        done
    }

    /// Rewrites the log with only the live entries.
    fn compact(&mut self, entries: &Entries) -> Result<()> {
        self.needs_rewrite = true;
        let payloads: Vec<Vec<u8>> = entries.values().map(compress).collect::<Result<_>>()?;
        let payloads: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
        let write = if payloads.is_empty() {
            self.journal.erase()
        } else {
            self.journal.replace(random_sequence()?, &payloads)
        };
        self.perform(write)?;
        self.needs_rewrite = false;
        Ok(())
    }

    fn write(&mut self, payload: &[u8]) -> Result<()> {
        let write = if self.journal.is_empty() {
            self.journal.replace(random_sequence()?, &[payload])
        } else {
            self.journal.append(payload)
        };
        self.perform(write)
    }

    fn perform(&mut self, write: Write) -> Result<()> {
        match write {
            Write::At { offset, bytes, .. } => self.log.write(offset, &bytes),
            Write::Replace { bytes, older, .. } => self.log.replace(&bytes, older),
        }
    }
}

/// Returns a random first sequence number, so that stale bytes past the end of the log cannot pass
/// as its next entry.
fn random_sequence() -> Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(std::io::Error::from)?;
    Ok(u64::from_le_bytes(bytes))
}

fn compress(entry: &Value) -> Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    serde_json::to_writer(&mut encoder, entry)
        .map_err(std::io::Error::from)
        .and_then(|()| encoder.finish())
        .map_err(|e| Error::internal(format!("record: {e}")))
}

fn decompress(payload: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_reader(DeflateDecoder::new(payload).take(ENTRY_BYTES_MAX))
}

fn to_json(record: &Record) -> Result<Value> {
    serde_json::to_value(record).map_err(|e| Error::internal(format!("record: {e}")))
}

/// Removes the fields of `to_json` that equal those in `default`. Lists are kept or removed as a
/// unit.
fn strip_defaults(value: Value, default: &Value) -> Value {
    match (value, default) {
        (Value::Object(fields), Value::Object(defaults)) => fields
            .into_iter()
            .filter_map(|(key, field)| match defaults.get(&key) {
                Some(default_field) if *default_field == field => None,
                Some(other) => {
                    let field = strip_defaults(field, other);
                    Some((key, field))
                }
                None => Some((key, field)),
            })
            .collect(),
        (value, _) => value,
    }
}

/// Reverses `strip_defaults`: adds the fields that only `default` has. This also fills in fields
/// that later versions add to records.
fn fill_defaults(value: Value, default: &Value) -> Value {
    match (value, default) {
        (Value::Object(mut fields), Value::Object(defaults)) => {
            for (key, default_field) in defaults {
                let field = match fields.remove(key) {
                    Some(field) => fill_defaults(field, default_field),
                    None => default_field.clone(),
                };
                fields.insert(key.clone(), field);
            }
            Value::Object(fields)
        }
        (value, _) => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{Argv, Empty};

    struct TempDir {
        path: PathBuf,
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }

    fn temp_dir(name: &str) -> TempDir {
        let dir_name = format!("skep-ledger-{name}-{}", std::process::id());
        let tmp = TempDir {
            path: std::env::temp_dir().join(dir_name),
        };
        let _ = std::fs::remove_dir_all(&tmp.path);
        tmp
    }

    fn record(id: &str, name: &str) -> Record {
        let mut record = Record {
            id: id.into(),
            name: name.into(),
            ..Record::default()
        };
        record.create.config.cmd = Some(Argv(vec!["sleep".into(), "1d".into()]));
        record
            .create
            .config
            .exposed_ports
            .insert("80/tcp".into(), Empty {});
        record.create.host.memory = 5;
        record.create.host.init = Some(false);
        record
    }

    fn names(records: &StartupRecords) -> Vec<String> {
        let name = |record: &Result<Record>| record.as_ref().expect("is read").name.clone();
        records.values().map(name).collect()
    }

    #[test]
    fn the_last_entry_wins_and_round_trips_completely() {
        let tmp = temp_dir("last");
        let (store, none) = RecordLog::open(&tmp.path).expect("opens");
        assert!(none.is_empty());
        for (id, name) in [("aa", "old"), ("bb", "gone"), ("aa", "new")] {
            store
                .put(&record(id, name), Durability::Cached)
                .expect("keeps");
        }
        store.remove("bb", Durability::Synced).expect("forgets");
        let (_, found) = RecordLog::open(&tmp.path).expect("opens again");
        assert_eq!(names(&found), ["new"]);
        let json = |record: &Record| serde_json::to_value(record).expect("is JSON");
        assert_eq!(
            json(found["aa"].as_ref().expect("is read")),
            json(&record("aa", "new"))
        );
    }

    #[test]
    fn compaction_bounds_the_file_size() {
        let tmp = temp_dir("small");
        let (store, _) = RecordLog::open(&tmp.path).expect("opens");
        for round in 0..2000 {
            let id = format!("{:064}", round % 3);
            store
                .put(&record(&id, &format!("n{round}")), Durability::Cached)
                .expect("keeps");
        }
        let size = std::fs::metadata(tmp.path.join(MAIN_DIR).join("log")).expect("is there");
        assert!(
            size.len() <= 2 * COMPACT_FLOOR_BYTES,
            "{} bytes",
            size.len()
        );
        let (_, found) = RecordLog::open(&tmp.path).expect("opens again");
        assert_eq!(names(&found), ["n1998", "n1999", "n1997"]);
    }

    #[test]
    fn standalone_containers_survive_damage_anywhere_in_either_file() {
        let tmp = temp_dir("copy");
        let (store, _) = RecordLog::open(&tmp.path).expect("opens");
        for (id, name) in [("aa", "old"), ("bb", "gone"), ("aa", "new"), ("cc", "last")] {
            store
                .put(&record(id, name), Durability::Synced)
                .expect("keeps");
        }
        store.remove("bb", Durability::Synced).expect("forgets");
        for id in ["aa", "cc"] {
            std::fs::create_dir_all(tmp.path.join("tasks").join(id)).expect("makes");
        }
        let length = store.files.lock().expect("locks").main.journal.len() as usize;
        let paths = [MAIN_DIR, COPY_DIR].map(|dir| storage::log_path(&tmp.path.join(dir)));
        let whole = std::fs::read(&paths[0]).expect("reads")[..length].to_vec();
        for (at, damaged) in (0..length).step_by(23).flat_map(|at| [(at, 0), (at, 1)]) {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            std::fs::write(&paths[damaged], bytes).expect("writes");
            std::fs::write(&paths[1 - damaged], &whole).expect("writes");
            let (_, found) = RecordLog::open(&tmp.path).expect("opens again");
            assert_eq!(
                names(&found),
                ["new", "last"],
                "byte {at} of file {damaged}"
            );
        }
    }

    #[test]
    fn entries_after_a_hole_are_dropped_and_earlier_ones_are_kept() {
        for (hole, kept) in [(false, 3), (true, 1)] {
            let tmp = temp_dir(&format!("hole-{hole}"));
            let (store, _) = RecordLog::open(&tmp.path).expect("opens");
            let mut ends = Vec::new();
            for id in ["aa", "bb", "cc"] {
                store
                    .put(&record(id, id), Durability::Synced)
                    .expect("keeps");
                let files = store.files.lock().expect("no test panics");
                ends.push(files.main.journal.len() as usize);
            }
            let path = tmp.path.join(MAIN_DIR).join("log");
            let mut bytes = std::fs::read(&path).expect("reads");
            if hole {
                bytes[ends[0]..ends[1]].fill(0);
            } else {
                bytes[ends[2]..ends[2] + 40].fill(7);
            }
            std::fs::write(&path, bytes).expect("writes");
            let (store, found) = RecordLog::open(&tmp.path).expect("opens again");
            assert_eq!(found.len(), kept);
            store
                .put(&record("dd", "dd"), Durability::Cached)
                .expect("goes on");
            let (_, found) = RecordLog::open(&tmp.path).expect("opens once more");
            assert_eq!(found.len(), kept + 1);
        }
    }
}
