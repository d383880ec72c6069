//! Reads and writes local files, with error messages in Go's format.

use crate::exit::{CliResult, Exit};
use crate::sys;
use crate::{draft, stdcopy};
pub use skep_base::files::sync_tree;
pub use skep_units::error_text;
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::num::NonZeroU64;
use std::path::Path;

/// Bytes of a download after which the client starts their writeback.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// Opens a file for reading.
pub fn open(path: &str) -> CliResult<File> {
    File::open(path).map_err(|e| Exit::failure(format!("open {path}: {}", error_text(&e))))
}

/// Reads up to `limit` bytes from a file, or from standard input for `-`.
pub fn read(path: &str, limit: u64) -> CliResult<Vec<u8>> {
    let from: Box<dyn Read> = match path {
        "-" => Box::new(io::stdin()),
        path => Box::new(open(path)?),
    };
    let mut bytes = Vec::new();
    let read = from.take(limit).read_to_end(&mut bytes);
    read.map_err(|e| Exit::failure(format!("read {path}: {}", error_text(&e))))?;
    Ok(bytes)
}

/// Like [`read`], for text that any editor may have saved. Refuses more than `limit` bytes.
pub fn read_text(path: &str, limit: u64) -> CliResult<String> {
    let name = if path == "-" { "standard input" } else { path };
    let bytes = read(path, limit + 1)?;
    if bytes.len() as u64 > limit {
        return Err(format!("{name} has more than {limit} bytes: is it the right file?").into());
    }
    skep_units::text::decode(&bytes).map_err(|error| format!("{name}: {error}").into())
}

/// Copies a download to a file, or to standard output if `output` is empty. The file is created
/// atomically.
pub fn write_to(from: &mut impl io::Read, output: &str) -> CliResult {
    if output.is_empty() {
        // Not through `Stdout`, which splits each write at its last newline.
        let mut stdout = sys::unbuffered(io::stdout())?;
        return Ok(stdcopy::copy(from, &mut stdout)?);
    }
    draft::write_with(Path::new(output), |file| {
        loop {
            let start = file.stream_position()?;
            stdcopy::copy(&mut from.by_ref().take(WRITEBACK_BYTES), file)?;
            let length = NonZeroU64::new(file.stream_position()? - start);
            if length.is_none() {
                return Ok(());
            }
            // This starts the writes without waiting, so that little is left for the final fsync.
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(*file, start, length, rustix::fs::Advice::DontNeed);
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_neither_repaired_nor_cut() {
        let path = std::env::temp_dir().join(format!("skep-text-{}", std::process::id()));
        let name = path.to_str().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            read_text(name, 5).map_err(|exit| exit.message)
        };
        assert_eq!(read(b"12345").unwrap(), "12345");
        assert!(read(b"123456").unwrap_err().contains("more than 5 bytes"));
        let refusal = format!("{name}: line 1 is not UTF-8: save the file as UTF-8");
        assert_eq!(read(b"K\xfcche"), Err(refusal));
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn writes_a_download_of_any_length() {
        let path = std::env::temp_dir().join(format!("skep-download-{}", std::process::id()));
        let bytes = b"1234567".repeat(WRITEBACK_BYTES as usize / 3);
        for length in [0, WRITEBACK_BYTES as usize, bytes.len()] {
            assert!(write_to(&mut &bytes[..length], path.to_str().unwrap()).is_ok());
            assert!(std::fs::read(&path).unwrap() == bytes[..length]);
        }
        std::fs::remove_file(path).unwrap();
    }
}
