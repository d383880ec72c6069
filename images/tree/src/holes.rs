//! Finds and copies the data of a sparse file.

use std::fs::File;
use std::io;
use std::ops::Range;

/// Returns the first range of data within `range`, and moves the file's position. It waits for a
/// buffered write in progress.
#[cfg(target_os = "linux")]
pub fn next_data(file: &File, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
    use rustix::fs::{SeekFrom, seek};
    if range.is_empty() {
        return Ok(None);
    }
    let start = seek(file, SeekFrom::Data(range.start));
    match start.and_then(|start| Ok((start, seek(file, SeekFrom::Hole(start))?))) {
        // The data may have become a hole between the two calls.
        Ok((start, end)) if start < range.end => Ok(Some(start..end.clamp(start + 1, range.end))),
        Ok(_) | Err(rustix::io::Errno::NXIO) => Ok(None),
        // The file system cannot tell.
        Err(rustix::io::Errno::INVAL) => Ok(Some(range)),
        Err(error) => Err(error.into()),
    }
}

/// Copies the first `size` bytes of `from` to an empty file, and leaves their holes unallocated.
#[cfg(target_os = "linux")]
pub fn copy_sparse(
    mut from: &File,
    to: &std::sync::Arc<File>,
    size: u64,
    writeback: &mut crate::Writeback,
) -> io::Result<()> {
    use std::io::{Read, Seek, SeekFrom};
    let mut done = 0;
    while let Some(data) = next_data(from, done..size)? {
        from.seek(SeekFrom::Start(data.start))?;
        to.as_ref().seek(SeekFrom::Start(data.start))?;
        writeback.copy(from.take(data.end - data.start), to)?;
        done = data.end;
    }
    if done < size {
        to.set_len(size)
    } else {
        Ok(())
    }
}

/// Takes all of `range` for data.
#[cfg(not(target_os = "linux"))]
pub fn next_data(_file: &File, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
    Ok((!range.is_empty()).then_some(range))
}
