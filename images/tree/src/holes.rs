//! Finds the data of a sparse file.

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
        Err(error) => Err(error.into()),
    }
}

/// Takes all of `range` for data.
#[cfg(not(target_os = "linux"))]
pub fn next_data(_file: &File, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
    Ok((!range.is_empty()).then_some(range))
}
