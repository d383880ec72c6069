//! Fuzzes the tar reader. It must not panic, its three modes must agree, and each entry that it
//! accepts must read back unchanged from the writer.
//!
//! A mutated header would fail its checksum, so each block with the magic of a header gets a new one.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_tree::{Entry, Format, Kind, TarReader, TarWriter};
use std::io::{self, Cursor, Read};

/// A sparse file may be of any size. Only this much of its content is read.
const CONTENT_BYTES_MAX: u64 = 64 << 10;

fuzz_target!(|bytes: &[u8]| {
    let mut archive = bytes.to_vec();
    for block in archive.as_chunks_mut::<512>().0 {
        if block[257..].starts_with(b"ustar") {
            let mut header = tar::Header::from_byte_slice(block).clone();
            header.set_cksum();
            *block = *header.as_bytes();
        }
    }
    let lenient = read(TarReader::new(&archive[..])).ok();
    assert!(read(TarReader::seeking(Cursor::new(&archive))).ok() == lenient);
    if let Ok(strict) = read(TarReader::strict(&archive[..])) {
        assert!(Some(strict) == lenient);
    }
    check_data(&archive, lenient.as_deref().unwrap_or_default());
    for (entry, content) in lenient.unwrap_or_default() {
        if can_be_written(&entry) {
            let mut written = Vec::new();
            let mut tar = TarWriter::new(&mut written, Format::Pax);
            tar.append(&entry, &content[..]).expect("it is written");
            tar.finish().expect("it is written");
            let again = read(TarReader::strict(&written[..])).expect("it reads back");
            assert_eq!(again, [(entry, content)]);
        }
    }
});

/// Returns each entry with the start of its content.
fn read(mut tar: TarReader<impl Read>) -> io::Result<Vec<(Entry, Vec<u8>)>> {
    let mut all = Vec::new();
    while let Some(mut member) = tar.next_member()? {
        let mut content = Vec::new();
        let mut start = member.body.by_ref().take(CONTENT_BYTES_MAX);
        start.read_to_end(&mut content)?;
        assert_eq!(
            content.len() as u64,
            member.entry.size.min(CONTENT_BYTES_MAX)
        );
        all.push((member.entry.clone(), content));
        drop(member.resolve_acls());
    }
    Ok(all)
}

/// Checks that the data of each entry, without its holes, makes the same content.
fn check_data(archive: &[u8], entries: &[(Entry, Vec<u8>)]) {
    let mut tar = TarReader::new(archive);
    for (entry, content) in entries {
        let mut member = tar
            .next_member()
            .ok()
            .flatten()
            .expect("it was read before");
        let mut rebuilt = vec![0; content.len()];
        let visited = member.body.for_each_data(|offset, bytes| {
            assert!(offset + bytes.len() as u64 <= entry.size);
            let place = rebuilt
                .iter_mut()
                .skip(offset.min(CONTENT_BYTES_MAX) as usize);
            place.zip(bytes).for_each(|(to, from)| *to = *from);
            Ok(())
        });
        visited.expect("it was read before");
        assert!(rebuilt == *content);
    }
}

/// A header's fields end at a zero byte, and hold seven octal digits of a device's numbers.
fn can_be_written(entry: &Entry) -> bool {
    let device = entry.device.unwrap_or_default();
    entry.size <= CONTENT_BYTES_MAX
        && !matches!(entry.kind, Kind::Other(_))
        && !entry.path.contains(&0)
        && !entry.link.contains(&0)
        && device.major.max(device.minor) < 1 << 21
}
