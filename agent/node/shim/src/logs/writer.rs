//! Splits container output into lines and appends them to the log files. Runs in the shim.

use super::compression::is_compressed;
use super::format::{LINE_BYTES_MAX, encode};
use super::json_file::JsonFile;
use super::remote::Sender;
use super::tail::valid_length;
use super::{LOG_DIR, LogAddress, LogFormat, Options, file_numbers};
use rustix::event::PollFlags;
use std::fs::File;
use std::io::Write;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

/// Appends to the log files in a task's directory.
pub(crate) struct Writer {
    dir: PathBuf,
    max_size: u64,
    max_file: u64,
    /// `None` until the first record, so a container without output causes no disk writes.
    file: Option<File>,
    number: u64,
    size: u64,
    /// The unterminated lines of stdout and stderr.
    partial_lines: [Vec<u8>; 2],
    /// Records of one call, to be written at once.
    records: Vec<u8>,
    /// The sender for a log server, if one is configured.
    remote: Option<Sender>,
    json: Option<JsonFile>,
}

impl Writer {
    /// Opens the log to append after the last complete record. Returns `None` if output is neither
    /// stored nor forwarded.
    pub(crate) fn open(task_dir: &Path, options: &Options) -> std::io::Result<Option<Self>> {
        let stores_nothing = options.max_size == 0 || options.max_file == 0;
        if stores_nothing && options.remote.is_none() {
            return Ok(None);
        }
        let dir = task_dir.join(LOG_DIR);
        let last = file_numbers(&dir).last().copied();
        let mut number = last.unwrap_or(0);
        let mut file = match last {
            Some(_) => Some(open(&dir, number)?),
            None => None,
        };
        if file.as_ref().is_some_and(is_compressed) {
            // The newer file was lost, and a compressed file cannot be appended to.
            number += 1;
            file = Some(open(&dir, number)?);
        }
        let size = match &file {
            Some(file) => truncate_torn_tail(file)?,
            None => 0,
        };
        let json =
            options
                .remote
                .as_ref()
                .and_then(|remote| match (&remote.address, &remote.format) {
                    (LogAddress::File(path), LogFormat::Json(attributes)) => {
                        Some(JsonFile::new(path, attributes.clone(), options))
                    }
                    _ => None,
                });
        Ok(Some(Self {
            dir,
            max_size: if stores_nothing { 0 } else { options.max_size },
            max_file: u64::from(options.max_file),
            file,
            number,
            size,
            partial_lines: [Vec::new(), Vec::new()],
            records: Vec::new(),
            remote: options
                .remote
                .as_ref()
                .filter(|_| json.is_none())
                .map(Sender::new),
            json,
        }))
    }

    /// Processes output that was read at `time` (Unix time in nanoseconds). Writes all complete
    /// lines in one call and buffers the rest.
    pub(crate) fn write(&mut self, stderr: bool, time: i64, data: &[u8]) -> std::io::Result<()> {
        let mut rest = data;
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let (line, after) = rest.split_at(end);
            self.push_line(stderr, time, line);
            rest = after.get(1..).unwrap_or_default();
        }
        self.buffer_partial(stderr, time, rest);
        self.flush()
    }

    /// Writes the remaining unterminated lines when the output has ended.
    pub(crate) fn finish(&mut self, time: i64) -> std::io::Result<()> {
        for (at, buffered) in std::mem::take(&mut self.partial_lines)
            .into_iter()
            .enumerate()
        {
            if !buffered.is_empty() {
                self.push_record(time, at == 1, false, &buffered);
            }
        }
        self.flush()
    }

    fn push_line(&mut self, stderr: bool, time: i64, line: &[u8]) {
        let [out, err] = &mut self.partial_lines;
        let buffered = if stderr { err } else { out };
        if buffered.is_empty() && line.len() <= LINE_BYTES_MAX {
            self.push_record(time, stderr, false, line);
            return;
        }
        buffered.extend(line);
        let full_line = std::mem::take(buffered);
        let mut fragments = full_line.chunks(LINE_BYTES_MAX).peekable();
        while let Some(fragment) = fragments.next() {
            self.push_record(time, stderr, fragments.peek().is_some(), fragment);
        }
    }

    fn buffer_partial(&mut self, stderr: bool, time: i64, rest: &[u8]) {
        let at = usize::from(stderr);
        self.partial_lines[at].extend(rest);
        while self.partial_lines[at].len() >= LINE_BYTES_MAX {
            let fragment: Vec<u8> = self.partial_lines[at].drain(..LINE_BYTES_MAX).collect();
            self.push_record(time, stderr, true, &fragment);
        }
        if self.partial_lines[at].is_empty() {
            self.partial_lines[at].shrink_to(0);
        }
    }

    fn push_record(&mut self, time: i64, stderr: bool, partial: bool, data: &[u8]) {
        if self.max_size > 0 {
            encode(&mut self.records, time, stderr, partial, data);
        }
        if let Some(remote) = &mut self.remote {
            remote.push(time, stderr, partial, data);
        }
        if let Some(json) = &mut self.json {
            json.push(time, stderr, partial, data);
        }
    }

    /// Returns whether the container must block until the log server catches up.
    pub(crate) fn is_full(&self) -> bool {
        self.remote.as_ref().is_some_and(Sender::is_full)
    }
    /// Returns whether unsent data is queued for the log server.
    pub(crate) fn has_pending(&self) -> bool {
        self.remote.as_ref().is_some_and(Sender::has_pending)
    }
    /// Returns the socket and the poll events that sending is waiting for.
    pub(crate) fn poll_interest(&self) -> Option<(BorrowedFd<'_>, PollFlags)> {
        self.remote.as_ref().and_then(Sender::poll_interest)
    }
    /// Resumes sending to the log server.
    pub(crate) fn flush_remote(&mut self) {
        if let Some(remote) = &mut self.remote {
            remote.flush();
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        // The JSON file has no pending lines either: only the `json-file` driver has one, and that
        // driver always stores records.
        if self.records.is_empty() {
            return Ok(());
        }
        let mut records = std::mem::take(&mut self.records);
        let written = self.append(&records);
        // Drop the records even on failure, or a persistent disk error would exhaust memory.
        records.clear();
        records.shrink_to(LINE_BYTES_MAX);
        self.records = records;
        written.and(self.json.as_mut().map_or(Ok(()), JsonFile::flush))
    }

    fn append(&mut self, records: &[u8]) -> std::io::Result<()> {
        let overflows = |size: u64| size > 0 && size + records.len() as u64 > self.max_size;
        if let Some(file) = self.file.as_ref().filter(|_| overflows(self.size)) {
            // A user may have truncated it.
            self.size = file.metadata()?.len();
            if overflows(self.size) {
                self.rotate()?;
            }
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                std::fs::create_dir_all(&self.dir)?;
                none.insert(open(&self.dir, self.number)?)
            }
        };
        let written = file.write_all(records);
        self.size += records.len() as u64;
        if written.is_err() {
            // A torn record (disk full) would hide all later records.
            self.size = truncate_torn_tail(file)?;
        }
        written
    }

    /// Rotates the log: starts the next file and deletes the oldest.
    fn rotate(&mut self) -> std::io::Result<()> {
        let next = self.number + 1;
        self.file = Some(open(&self.dir, next)?);
        self.number = next;
        self.size = 0;
        for old in file_numbers(&self.dir) {
            if old + self.max_file <= next {
                std::fs::remove_file(self.dir.join(super::file_name(old)))?;
            }
        }
        Ok(())
    }
}

fn open(dir: &Path, number: u64) -> std::io::Result<File> {
    File::options()
        .create(true)
        .read(true)
        .append(true)
        .open(dir.join(super::file_name(number)))
}

/// Truncates a torn record at the end of the file. Returns the new size.
fn truncate_torn_tail(file: &File) -> std::io::Result<u64> {
    let size = valid_length(file);
    file.set_len(size)?;
    Ok(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritable_records_are_dropped_instead_of_buffered() {
        let dir = std::env::temp_dir().join(format!("skep-logs-lost-{}", std::process::id()));
        let options = Options {
            max_size: 100,
            ..Options::default()
        };
        let mut log = Writer::open(&dir, &options).unwrap().unwrap();
        log.write(false, 1, b"first\n").unwrap();
        // Make creating the next log file fail, as on a disk that has become read-only.
        std::fs::remove_dir_all(&dir).unwrap();
        for _ in 0..100 {
            assert!(log.write(false, 2, &[b'x'; 99]).is_ok());
            assert!(log.write(false, 2, b"\n").is_err());
            assert!(log.records.is_empty());
        }
    }
}
