//! The content of one entry of a tar that is being read.
//!
//! Invariant: reading gives the file's content, with zeros for its holes. The encoding of a sparse
//! file never reaches a caller.

use crate::BUFFER_BYTES;
use std::io::{self, Read};
use std::ops::Range;

pub struct Body<'a> {
    input: &'a mut dyn Read,
    /// The ranges of the file that the archive stores, in order.
    extents: Vec<Range<u64>>,
    /// The index of the first extent that was not read to its end.
    next: usize,
    /// The offset in the file of the next byte.
    position: u64,
    size: u64,
    is_sparse: bool,
}

impl<'a> Body<'a> {
    /// `sparse_extents` is `None` for a file that is stored whole.
    pub(crate) fn new(
        input: &'a mut dyn Read,
        size: u64,
        sparse_extents: Option<Vec<Range<u64>>>,
    ) -> Self {
        Self {
            input,
            is_sparse: sparse_extents.is_some(),
            extents: sparse_extents.unwrap_or_else(|| std::iter::once(0..size).collect()),
            next: 0,
            position: 0,
            size,
        }
    }

    /// Returns true if the archive has a map of the file's holes, so that its bytes there differ
    /// from its content.
    pub fn is_sparse(&self) -> bool {
        self.is_sparse
    }

    /// Returns the file's length without its holes.
    pub fn data_bytes(&self) -> u64 {
        let lengths = self.extents.iter().map(|extent| extent.end - extent.start);
        lengths.sum()
    }

    /// Passes the rest of the data to `visit`, each part with its offset in the file. Holes take no
    /// time.
    pub fn for_each_data(
        &mut self,
        mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut buffer = Vec::new();
        while let Some(extent) = self.rest_of_extent() {
            let length = (extent.end - extent.start).min(BUFFER_BYTES as u64) as usize;
            buffer.resize(length, 0);
            self.position = extent.start;
            self.read_exact(&mut buffer)?;
            visit(extent.start, &buffer)?;
        }
        self.position = self.size;
        Ok(())
    }

    /// Writes the whole content to an empty file, and leaves its holes unallocated.
    #[cfg(target_os = "linux")]
    pub fn write_to(
        &mut self,
        file: &std::sync::Arc<std::fs::File>,
        writeback: &mut crate::Writeback,
    ) -> io::Result<()> {
        use std::os::unix::fs::FileExt;
        // First, so that a length beyond the file system's limit fails before any write.
        if self.is_sparse {
            file.set_len(self.size)?;
        }
        writeback.wrote(file, 0)?;
        self.for_each_data(|offset, bytes| {
            file.write_all_at(bytes, offset)?;
            writeback.wrote(file, bytes.len())
        })
    }

    /// Returns the next range of data that was not read yet. It is never empty.
    fn rest_of_extent(&mut self) -> Option<Range<u64>> {
        loop {
            let extent = self.extents.get(self.next)?;
            let rest = extent.start.max(self.position)..extent.end;
            if !rest.is_empty() {
                return Some(rest);
            }
            self.next += 1;
        }
    }
}

impl Read for Body<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let data = self.rest_of_extent().unwrap_or(self.size..self.size);
        let is_hole = self.position < data.start;
        let end = if is_hole { data.start } else { data.end };
        let mut count = (end - self.position).min(buffer.len() as u64) as usize;
        if is_hole {
            buffer[..count].fill(0);
        } else if count > 0 {
            count = self.input.read(&mut buffer[..count])?;
            if count == 0 {
                return Err(truncated());
            }
        }
        self.position += count as u64;
        Ok(count)
    }
}

pub(crate) fn truncated() -> io::Error {
    let message = "unexpected EOF: the archive is truncated";
    io::Error::new(io::ErrorKind::UnexpectedEof, message)
}
