//! Finds the version of skep in a binary that cannot be run, as one for another architecture.

use memchr::memmem;
use skep_units::Version;
use std::io::{self, Write};

/// Every version's binary holds its HTTP `Server` header, `skep/VERSION (linux)`.
const BEFORE_VERSION: &[u8] = b"skep/";
const AFTER_VERSION: &[u8] = b" (linux)";
/// The longest such header, in bytes.
const HEADER_BYTES_MAX: usize = 64;

/// Passes a binary on to another writer, and looks for its version on the way.
pub(super) struct VersionFinder<W> {
    to: W,
    /// The end of the bytes so far, because a header may span two writes.
    window: Vec<u8>,
    pub(super) found: Option<Version>,
}

impl<W> VersionFinder<W> {
    pub(super) fn new(to: W) -> Self {
        Self {
            to,
            window: Vec::new(),
            found: None,
        }
    }
}

impl<W: Write> Write for VersionFinder<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.to.write(bytes)?;
        if self.found.is_none() {
            self.window.extend_from_slice(&bytes[..length]);
            self.found = find(&self.window);
            let searched = self.window.len().saturating_sub(HEADER_BYTES_MAX);
            self.window.drain(..searched);
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

fn find(bytes: &[u8]) -> Option<Version> {
    memmem::find_iter(bytes, AFTER_VERSION).find_map(|end| {
        let header = &bytes[end.saturating_sub(HEADER_BYTES_MAX)..end];
        let start = memmem::rfind(header, BEFORE_VERSION)? + BEFORE_VERSION.len();
        Version::parse(str::from_utf8(&header[start..]).ok()?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_is_found_wherever_the_writes_end() {
        let binary = [
            &[0; 100][..],
            b"skep/1 (linux)skep/10.2.0-rc1 (linux)Ostype",
        ]
        .concat();
        for step in 1..=binary.len() {
            let mut copy = Vec::new();
            let mut finder = VersionFinder::new(&mut copy);
            for part in binary.chunks(step) {
                finder.write_all(part).unwrap();
            }
            assert_eq!(finder.found, Version::parse("10.2.0"), "{step}");
            assert_eq!(copy, binary);
        }
    }
}
