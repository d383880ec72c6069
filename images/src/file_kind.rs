//! Says what a file is that a user has given in place of a tar archive.

use std::io::{self, Read};

/// A tar header, which is all that is looked at.
const START_BYTES: usize = 512;

pub(crate) fn read_start(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    reader.take(START_BYTES as u64).read_to_end(&mut start)?;
    Ok(start)
}

/// Returns a noun with its article, if `start` begins a known kind of file and no tar archive.
pub(crate) fn other_than_tar(start: &[u8]) -> Option<&'static str> {
    let contains = |text: &[u8]| start.windows(text.len()).any(|window| window == text);
    // A tar header pads its fields with zeros.
    let is_text = !start.contains(&0);
    Some(match start {
        [] => "empty",
        _ if start.starts_with(b"!<arch>\n") => "a Debian package",
        _ if start.starts_with(b"\x7fELF") || start.starts_with(b"MZ\x90") => "a program",
        _ if start.starts_with(b"skep-backup-") => "a swarm's backup",
        _ if start.get(510..) == Some(b"\x55\xaa") => "a disk image",
        _ if is_text && contains(b"SkepAccess") => "an access key",
        _ if is_text && contains(b"services:") => "a Compose file",
        _ if is_text && (contains(b"<html") || contains(b"<!DOCTYPE")) => "a web page",
        _ if is_text => "text",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_no_tar_archive_is_named() {
        let mut disk = vec![0; START_BYTES];
        disk[510..].copy_from_slice(b"\x55\xaa");
        let mut tar = b"services:/compose.yaml".to_vec();
        tar.resize(START_BYTES, 0);
        for (start, kind) in [
            (&b""[..], Some("empty")),
            (b"!<arch>\ndebian-binary", Some("a Debian package")),
            (b"\x7fELF\x02\x01\0", Some("a program")),
            (b"name: shop\nservices:\n", Some("a Compose file")),
            (b"<!DOCTYPE html>", Some("a web page")),
            (&disk, Some("a disk image")),
            (&tar, None),
        ] {
            assert_eq!(other_than_tar(start), kind);
        }
    }
}
