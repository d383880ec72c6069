//! Writes a blob that arrives in order, and finds its layout on the way.
//!
//! Invariant: a header is read before any byte after it is placed.

use super::file::StagedFile;
use skep_tree::BLOCK_BYTES;
use std::{fs::File, io, os::unix::fs::FileExt, path::Path, sync::Arc};

pub(crate) struct Appender {
    file: StagedFile,
    size: u64,
    /// Where the next tar header ends. `None` after the last.
    header_end: Option<u64>,
}

impl Appender {
    /// Opens or creates the blob at `path`, and keeps at most `keep_bytes` of what it has.
    pub(crate) fn open(path: &Path, keep_bytes: u64) -> io::Result<Self> {
        Self::resume(StagedFile::open(path)?, keep_bytes)
    }

    /// Returns how many bytes `open` can keep.
    pub(crate) fn stored_bytes(path: &Path) -> u64 {
        let file = File::open(path).map(|rest| StagedFile::new(path, rest));
        file.and_then(|file| Self::resume(file, u64::MAX))
            .map_or(0, |appender| appender.size)
    }

    fn resume(file: StagedFile, keep_bytes: u64) -> io::Result<Self> {
        let mut this = Self {
            file,
            size: 0,
            header_end: Some(BLOCK_BYTES),
        };
        loop {
            let stored = this.file.stored_from(this.size);
            match stored.min(this.step_max()).min(keep_bytes - this.size) {
                0 => return Ok(this),
                count => this.advance(count)?,
            }
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn file(&self) -> &StagedFile {
        &self.file
    }

    pub(crate) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = bytes
                .len()
                .min(self.step_max().try_into().unwrap_or(usize::MAX));
            let (step, rest) = bytes.split_at(count);
            self.file.create_dir()?;
            self.file.write_all_at(step, self.size)?;
            self.advance(count as u64)?;
            bytes = rest;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<Arc<StagedFile>> {
        self.file.set_size(self.size)?;
        self.file.finish()?;
        Ok(Arc::new(self.file))
    }

    /// Returns the number of further bytes whose place is known.
    fn step_max(&self) -> u64 {
        self.header_end.map_or(u64::MAX, |end| end - self.size)
    }

    fn advance(&mut self, count: u64) -> io::Result<()> {
        self.size += count;
        if self.header_end == Some(self.size) {
            let mut header = [0; BLOCK_BYTES as usize];
            self.file
                .read_exact_at(&mut header, self.size - BLOCK_BYTES)?;
            self.header_end = self.file.layout.add_entry(&header, self.size);
        }
        Ok(())
    }
}
