//! The reader with malformed archives, and the bytes that the writer must keep.

use crate::*;
use std::io::{Cursor, Read};
use tar::{EntryType, Header};

fn block(kind: u8, name: &str, body: &[u8]) -> Vec<u8> {
    let entry = Entry {
        kind: Kind::Other(kind),
        ..Entry::file(name, body.len() as u64)
    };
    let mut bytes = [&Format::Layer.headers(&entry).unwrap(), body].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

/// Returns an entry with PAX records, which are given as `KEY=VALUE` between spaces.
fn with_records(records: &str, kind: u8, body: &[u8]) -> Vec<u8> {
    let records = records.split(' ').flat_map(|record| {
        let (key, value) = record.split_once('=').unwrap();
        pax::record(key.as_bytes(), value.as_bytes())
    });
    [
        block(b'x', "x", &records.collect::<Vec<_>>()),
        block(kind, "f", body),
    ]
    .concat()
}

fn with_map(size: u64, map: &str, data: &[u8]) -> Vec<u8> {
    let mut body = map.as_bytes().to_vec();
    body.resize(512, 0);
    body.extend(data);
    let records = format!("GNU.sparse.major=1 GNU.sparse.realsize={size}");
    with_records(&records, b'0', &body)
}

fn contents(mut tar: TarReader<impl Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut all = Vec::new();
    while let Some(mut member) = tar.next_member()? {
        let mut content = Vec::new();
        member.body.read_to_end(&mut content)?;
        all.push(content);
    }
    Ok(all)
}

#[test]
fn a_sparse_file_reads_with_zeros_for_its_holes() {
    for tar in [
        with_map(8, "3\n1\n2\n4\n0\n5\n1\n", b"abc"),
        with_records("GNU.sparse.size=8 GNU.sparse.map=1,2,5,1", b'0', b"abc"),
    ] {
        let tar = [tar, block(b'0', "next", b"z")].concat();
        let read = contents(TarReader::new(&tar[..])).unwrap();
        assert_eq!(read, [&b"\0ab\0\0c\0\0"[..], b"z"]);
    }
}

#[test]
fn a_hole_of_any_size_takes_no_time() {
    let offset = 1_u64 << 62;
    let tar = with_map(offset + 9, &format!("1\n{offset}\n1\n"), b"a");
    let mut tar = TarReader::new(&tar[..]);
    let mut body = tar.next_member().unwrap().unwrap().body;
    let mut parts = Vec::new();
    let visited = body.for_each_data(|offset, bytes| {
        parts.push((offset, bytes.to_vec()));
        Ok(())
    });
    visited.unwrap();
    assert_eq!(parts, [(offset, b"a".to_vec())]);
}

#[test]
fn malformed_archives_are_refused() {
    const MAP: &str = "map of a sparse file";
    let max = u64::MAX;
    let mut gnu = Header::new_gnu();
    gnu.set_entry_type(EntryType::GNUSparse);
    gnu.as_gnu_mut().unwrap().set_real_size(1);
    gnu.as_gnu_mut().unwrap().set_is_extended(true);
    gnu.set_cksum();
    let mut more = tar::GnuExtSparseHeader::new();
    more.set_is_extended(true);
    let endless_map = [gnu.as_bytes(), &more.as_bytes().repeat(20_000)[..]].concat();
    let many = format!(
        "GNU.sparse.size=0 GNU.sparse.map={}0,0",
        "0,0,".repeat(EXTENTS_MAX)
    );
    for (tar, error) in [
        (with_map(9, "2\n0\n2\n1\n2\n", b"abcd"), MAP),
        (with_map(9, "2\n5\n1\n0\n1\n", b"ab"), MAP),
        (with_map(9, "1\n8\n2\n", b"ab"), MAP),
        (with_map(9, "1\n0\n1\n", b"ab"), MAP),
        (with_map(9, "1\n0\n3\n", b"ab"), MAP),
        (with_map(9, "1\n-1\n1\n", b"a"), MAP),
        (with_map(9, "2\n0\n1\n", b"a"), MAP),
        (with_map(9, &format!("1\n{max}\n1\n"), b"a"), MAP),
        (with_map(max, "0\n", b""), MAP),
        (with_map(9, &format!("{max}\n"), b""), "holes"),
        (with_records(&many, b'0', b""), "holes"),
        (with_records("GNU.sparse.major=2", b'0', b""), MAP),
        (with_records("GNU.sparse.map=0,1", b'0', b"a"), MAP),
        (
            with_records("GNU.sparse.size=1 GNU.sparse.map=0", b'0', b""),
            MAP,
        ),
        (with_records("GNU.sparse.size=1", b'5', b""), MAP),
        (with_records(&format!("size={max}"), b'0', b""), "too large"),
        (with_records("size=x", b'0', b""), "size is not a number"),
        (with_records("size=1", b'2', b""), "without a body"),
        (with_records("uid=4294967296", b'0', b""), "32 bits"),
        (
            [block(b'x', "x", b"9 a=b\n"), block(b'0', "f", b"")].concat(),
            "PAX record",
        ),
        (block(b'g', "g", b"").repeat(10_000), "headers of one entry"),
        (endless_map, "headers of one entry"),
        (block(b'L', "l", b"name"), "truncated"),
        (block(b'0', "f", b"abc")[..513].to_vec(), "truncated"),
        (
            [block(b'0', "f", b""), vec![1; 512]].concat(),
            "at byte 512",
        ),
    ] {
        let actual = contents(TarReader::new(&tar[..])).unwrap_err().to_string();
        assert!(actual.contains(error), "{actual:?} lacks {error:?}");
    }
}

#[test]
fn only_a_strict_reader_needs_the_end() {
    let file = block(b'0', "f", b"a");
    let whole = [&file[..], &[0; 1024]].concat();
    for (tar, error) in [
        (Vec::new(), "truncated"),
        (vec![0; 1024], "no entries"),
        (file.clone(), "truncated"),
        (whole[..whole.len() - 512].to_vec(), "truncated"),
        (whole.repeat(2), "data follows its end"),
    ] {
        contents(TarReader::new(&tar[..])).unwrap();
        let actual = contents(TarReader::strict(&tar[..]))
            .unwrap_err()
            .to_string();
        assert!(actual.contains(error), "{actual:?} lacks {error:?}");
    }
    assert_eq!(contents(TarReader::strict(&whole[..])).unwrap(), [b"a"]);
}

#[test]
fn seeking_notices_a_truncated_body() {
    let tar = block(b'0', "f", &[7; 2048]);
    for (length, is_whole) in [(tar.len(), true), (tar.len() - 512, false)] {
        let mut reader = TarReader::seeking(Cursor::new(&tar[..length]));
        assert_eq!(reader.next_member().unwrap().unwrap().data_offset, 512);
        assert_eq!(reader.next_member().is_ok(), is_whole);
    }
}

fn written(format: Format, entry: &Entry) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut tar = TarWriter::new(&mut bytes, format);
    tar.append(entry, io::repeat(7)).unwrap();
    assert_eq!(tar.finish().unwrap(), bytes.len() as u64);
    bytes
}

fn filled(mut header: Header, entry: &Entry) -> Header {
    header.as_old_mut().linkflag = [entry.kind.flag().unwrap()];
    header.set_size(entry.size);
    header.set_mode(entry.mode);
    header.set_uid(entry.uid.into());
    header.set_gid(entry.gid.into());
    header
}

/// Released versions wrote these with the tar crate's builder, and digests name the results.
#[test]
fn bundles_project_files_and_layers_keep_their_bytes() {
    let long = "n".repeat(150);
    let content = |entry: &Entry| io::repeat(7).take(entry.size);

    let blob = Entry {
        kind: Kind::Other(0),
        ..Entry::file("blobs/sha256/0", 300_001)
    };
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = filled(Header::new_ustar(), &blob);
    tar.append_data(&mut header, blob.os_path(), content(&blob))
        .unwrap();
    assert!(written(Format::Ustar, &blob) == tar.into_inner().unwrap());

    for target in ["./a//b/", &long] {
        let link = Entry {
            kind: Kind::Symlink,
            link: target.into(),
            uid: 3_000_000,
            ..Entry::file(long.as_str(), 0)
        };
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = filled(Header::new_gnu(), &link);
        tar.append_link(&mut header, &long, target).unwrap();
        assert!(written(Format::Gnu, &link) == tar.into_inner().unwrap());
    }

    let file = Entry {
        xattrs: vec![Xattr {
            name: b"user.5%".to_vec(),
            value: b"\n\0".to_vec(),
        }],
        ..Entry::file(long.as_str(), 513)
    };
    let mut tar = tar::Builder::new(Vec::new());
    let records = [
        ("SCHILY.xattr.user.5%", &b"\n\0"[..]),
        ("path", long.as_bytes()),
    ];
    tar.append_pax_extensions(records).unwrap();
    let mut header = filled(Header::new_gnu(), &file);
    header.as_old_mut().name.fill(b'n');
    header.set_cksum();
    tar.append(&header, content(&file)).unwrap();
    assert!(written(Format::Layer, &file) == tar.into_inner().unwrap());
}

#[test]
fn a_pax_archive_that_is_cut_after_any_write_is_seen_to_be_truncated() {
    #[derive(Default)]
    struct Writes {
        bytes: Vec<u8>,
        ends: Vec<usize>,
    }
    impl io::Write for Writes {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.bytes.extend(bytes);
            self.ends.push(self.bytes.len());
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut writes = Writes::default();
    let mut tar = TarWriter::new(&mut writes, Format::Pax);
    let chunk = BUFFER_BYTES as u64;
    for size in [chunk - 1536, 3 * chunk, 1].into_iter().chain([0; 200]) {
        tar.append(&Entry::file("f", size), io::repeat(7)).unwrap();
    }
    tar.finish().unwrap();
    writes.ends.pop();
    assert!(writes.ends.len() > 5);
    for end in writes.ends {
        assert!(
            contents(TarReader::new(&writes.bytes[..end])).is_err(),
            "{end}"
        );
    }
}
