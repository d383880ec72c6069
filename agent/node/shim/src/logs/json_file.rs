//! Writes a copy of a container's log in the format of Docker's `json-file` driver,
//! for shippers that tail files. Full files are renamed to `.1`, `.2` and so on.

use serde_json::json;
use skep_model::{Labels, WallTime};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

pub(super) struct JsonFile {
    path: PathBuf,
    attributes: Labels,
    max_size: u64,
    max_file: u32,
    /// Lines that are not written yet.
    pending: Vec<u8>,
}

impl JsonFile {
    pub(super) fn new(path: &Path, attributes: Labels, options: &super::Options) -> Self {
        // Tools open `LogPath` before the first line. If this fails, so does `flush`.
        let _ = open(path);
        Self {
            path: path.to_owned(),
            attributes,
            max_size: options.max_size,
            max_file: options.max_file,
            pending: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, time: i64, stderr: bool, partial: bool, data: &[u8]) {
        let text = String::from_utf8_lossy(data) + if partial { "" } else { "\n" };
        let stream = if stderr { "stderr" } else { "stdout" };
        let attributes = if self.attributes.is_empty() {
            String::new()
        } else {
            format!(r#""attrs":{},"#, json!(self.attributes))
        };
        // In Docker's order: some shippers match the line with a regular expression.
        let text = json!(text);
        let time = WallTime(time);
        let line = format!(r#"{{"log":{text},"stream":"{stream}",{attributes}"time":"{time}"}}"#);
        self.pending.extend(line.into_bytes());
        self.pending.push(b'\n');
    }

    /// Writes the pending lines. Reopens the file each time, since users may truncate or remove it.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let lines = std::mem::take(&mut self.pending);
        if lines.is_empty() {
            return Ok(());
        }
        let mut file = open(&self.path)?;
        let mut size = file.metadata()?.len();
        if size > 0 && size + lines.len() as u64 > self.max_size {
            self.rotate()?;
            file = open(&self.path)?;
            size = 0;
        }
        // Undo a partial write, which would corrupt the next line.
        file.write_all(&lines)
            .inspect_err(|_| drop(file.set_len(size)))
    }

    fn rotate(&self) -> io::Result<()> {
        let numbered = |number: u32| match number {
            0 => self.path.clone(),
            _ => self.path.with_added_extension(number.to_string()),
        };
        let kept = (1..self.max_file).take_while(|number| numbered(number - 1).exists());
        match kept.last() {
            None => fs::remove_file(&self.path),
            Some(last) => (1..=last)
                .rev()
                .try_for_each(|to| fs::rename(numbered(to - 1), numbered(to))),
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options()
        .create(true)
        .append(true)
        .mode(0o640)
        .open(path)
}
