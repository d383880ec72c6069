//! Stores container output in a bounded ring of files and forwards it to log servers.
//!
//! This module contains the record format, the writer (which runs in the shim), and the reader and
//! follower (which run in the agent). stdout and stderr records are stored in the order they were
//! read, each with a flag for its stream.
//!
//! Invariant: a record is one line, or a fragment of a line longer than [`LINE_BYTES_MAX`] with the
//! partial flag set, split as in Docker. A reader only sees complete records, even if a crash
//! truncated the file.
//!
//! The ring has `max_file` files of `max_size` bytes. The default is 2 files of 5 MB, so twenty
//! containers use at most 200 MB, whereas Docker's json-file driver is unbounded by default and
//! fills disks. There is no fsync: the kernel batches writes for about 30 seconds, so a verbose
//! container causes only a few large disk writes. A power failure loses at most those seconds, and
//! a crash of the agent or the shim loses nothing. If configured, the agent compresses full files.

mod compression;
mod connection;
mod format;
mod gelf;
mod json_file;
mod line;
mod message;
mod reader;
mod remote;
mod tail;
mod writer;

pub use compression::compress_logs;
pub use gelf::{Gelf, GelfFraming};
pub use message::{LogFormat, Syslog, SyslogFormat};
pub use reader::{LogFilter, Reader, follow, read, stream};
pub use remote::{LogAddress, LogForwarding};
pub(crate) use writer::Writer;

use serde::{Deserialize, Serialize};
pub use skep_base::tls::ClientTlsOptions;
use std::path::Path;

/// The name of the log directory inside a task's directory.
pub const LOG_DIR: &str = "log";

/// The default `max-size`: bytes per log file.
pub(crate) const FILE_BYTES_DEFAULT: u64 = 5_000_000;
/// The default `max-file`: number of log files.
pub(crate) const FILES_DEFAULT: u32 = 2;

/// Log retention and forwarding options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// Bytes per file. 0 stores nothing (the `none` driver).
    pub max_size: u64,
    pub max_file: u32,
    /// A log server or JSON file that gets every line, too.
    pub remote: Option<LogForwarding>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            max_size: FILE_BYTES_DEFAULT,
            max_file: FILES_DEFAULT,
            remote: None,
        }
    }
}

/// One log record. While the reader searches, its data is borrowed from the read buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<Data = Vec<u8>> {
    /// The time at which the shim read the output, as Unix time in nanoseconds.
    pub time: i64,
    pub stderr: bool,
    /// The line continues in the next record of the same stream.
    pub partial: bool,
    /// Without the newline.
    pub data: Data,
}

impl<Data> Entry<Data> {
    fn with_data<New>(&self, data: New) -> Entry<New> {
        Entry {
            time: self.time,
            stderr: self.stderr,
            partial: self.partial,
            data,
        }
    }
}

/// Returns the numbers of the log files in a directory, oldest first.
fn file_numbers(dir: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    let mut numbers: Vec<u64> = entries.filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}

fn file_name(number: u64) -> String {
    format!("{number:08}")
}
