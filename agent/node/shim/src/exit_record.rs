//! The on-disk record of a container's exit. It is written atomically and can be read after the
//! shim has exited.

use serde::{Deserialize, Serialize};
use skep_base::error::Result;
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// The record's file name in the task directory.
pub(crate) const FILE: &str = "exit";

/// The result of one run of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The exit code as in Docker: the process's own, or 128 + the fatal signal.
    pub code: i32,
    /// The fatal signal, or 0.
    pub(crate) signal: i32,
    /// The OOM killer killed a process of this container.
    pub oom_killed: bool,
    /// An error reported by the shim, such as a failed log write. Empty if there was none.
    pub error: String,
    /// Nanoseconds since the Unix epoch.
    pub started: i64,
    pub finished: i64,
    /// PID of the init process, which distinguishes runs.
    pub(crate) pid: i32,
}

impl ExitRecord {
    /// Reads the record of the last run in `task_dir`. Returns `None` while the container runs,
    /// before its first start, and after an abrupt reboot.
    pub fn read(task_dir: &Path) -> Option<Self> {
        let path = task_dir.join(FILE);
        let record = Self::decode(&std::fs::read(&path).ok()?);
        if record.is_none() {
            let _ = std::fs::remove_file(&path);
            skep_base::damage::repaired(&path, "this record of an exit code was dropped");
        }
        record
    }

    /// Decodes a record and the checksum after it, which format 1 neither writes nor reads.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (record, checksum) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        let body = bytes.strip_suffix(checksum)?;
        let is_whole = checksum.is_empty() || checksum == crc32c::crc32c(body).to_le_bytes();
        // A power loss can leave a recently written file filled with zeros.
        (is_whole && record.pid != 0).then_some(record)
    }

    /// Removes the record before a new run.
    pub fn remove(task_dir: &Path) -> Result<()> {
        match std::fs::remove_file(task_dir.join(FILE)) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e.into()),
            _ => Ok(()),
        }
    }

    /// Writes the record atomically. The caller must fsync the returned file to make it durable.
    pub(crate) fn write(&self, task_dir: &Path) -> std::io::Result<File> {
        let mut bytes = postcard::to_vec(self).map_err(std::io::Error::other)?;
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let temporary = task_dir.join("exit.new");
        let mut file = File::create(&temporary)?;
        file.write_all(&bytes)?;
        std::fs::rename(&temporary, task_dir.join(FILE))?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_can_be_removed() {
        let dir = std::env::temp_dir().join(format!("skep-record-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        assert_eq!(ExitRecord::read(&dir), None);
        let record = ExitRecord {
            code: 137,
            signal: 9,
            oom_killed: true,
            pid: 4711,
            ..ExitRecord::default()
        };
        let file = record.write(&dir).unwrap();
        assert_eq!(ExitRecord::read(&dir), Some(record));
        let bytes = file.metadata().unwrap().len();
        std::fs::write(dir.join(FILE), vec![0; bytes as usize]).unwrap();
        assert_eq!(
            ExitRecord::read(&dir),
            None,
            "a zero-filled file is not a record"
        );
        ExitRecord::remove(&dir).unwrap();
        ExitRecord::remove(&dir).unwrap();
        assert_eq!(ExitRecord::read(&dir), None);
        std::fs::remove_dir_all(&dir).unwrap();
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<ExitRecord>("shim-exit-record");
    }
}
