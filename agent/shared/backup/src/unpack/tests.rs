//! Unpacks real recordings and archives, and damaged ones.

use super::recording::{Attributes, Change, Epoch, Record, Request};
use super::*;
use std::fs;

#[derive(Default)]
struct Recorder {
    bytes: Vec<u8>,
}

impl Recorder {
    fn begin() -> Self {
        let mut recorder = Self::default();
        recorder.put(&Request::Version(1), b"");
        recorder.put(
            &Request::Hello(vec![("data".into(), Epoch::default())]),
            b"",
        );
        recorder.inode(0, 0o40755, b"");
        recorder
    }

    fn put(&mut self, request: &Request, data: &[u8]) {
        let message = postcard::to_vec(request).unwrap();
        for part in [&message[..], data] {
            self.bytes.extend((part.len() as u32).to_le_bytes());
        }
        self.bytes.extend([&message[..], data].concat());
    }

    fn record(&mut self, record: Record) {
        self.put(&Request::Change(0, Change::Record(record)), b"");
    }

    fn inode(&mut self, id: u32, mode: u16, target: &[u8]) {
        let attributes = Attributes {
            mode,
            target: target.to_vec(),
            ..Attributes::default()
        };
        self.record(Record::Attributes(id, attributes));
    }

    fn content(&mut self, id: u32, data: &[u8], size: u64) {
        self.put(&Request::Change(0, Change::Write { id, offset: 0 }), data);
        self.record(Record::State {
            id,
            identity: 0,
            stamp: 0,
            size,
        });
    }

    fn link(&mut self, parent: u32, name: &str, child: u32) {
        self.record(Record::Link {
            parent,
            name: name.into(),
            child,
        });
    }

    fn finish(mut self) -> Vec<u8> {
        self.put(&Request::Commit, b"");
        self.put(&Request::Done, b"");
        self.bytes
    }
}

fn unpack(mut bytes: &[u8], dir: &Path) -> io::Result<Totals> {
    let targets = BTreeMap::from([("data".to_owned(), dir.join("data"))]);
    Ok(recording(&mut bytes, &targets, &|_, _| Ok(()))?["data"])
}

#[test]
fn the_last_pass_wins_and_no_cut_passes() {
    let mut recorder = Recorder::begin();
    for (id, name) in [(1, "kept"), (2, "gone")] {
        recorder.inode(id, 0o100644, b"");
        recorder.content(id, b"the first pass", 14);
        recorder.link(0, name, id);
    }
    recorder.content(1, b"last", 6);
    let key = Tree::new(0, None::<Spool<'_>>).key(0, b"gone");
    recorder.record(Record::Unlink(key));
    recorder.record(Record::Remove(2));
    recorder.inode(2, 0o100644, b"");
    recorder.link(0, "empty", 2);
    recorder.link(0, "second name", 1);
    let bytes = recorder.finish();
    let dir = tempfile::tempdir().unwrap();
    let totals = unpack(&bytes, dir.path()).unwrap();
    assert_eq!((totals.files, totals.bytes), (2, 6));
    let read = |name: &str| fs::read(dir.path().join("data").join(name)).ok();
    assert_eq!(read("kept").unwrap(), b"last\0\0");
    assert_eq!(read("second name"), read("kept"));
    assert_eq!(read("empty").unwrap(), b"");
    assert_eq!(read("gone"), None);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    for end in 0..bytes.len() {
        assert!(
            recording(&mut &bytes[..end], &BTreeMap::new(), &|_, _| Ok(())).is_err(),
            "{end}"
        );
    }
}

#[test]
fn no_name_leads_out_of_the_target() {
    let cases: [fn(&mut Recorder); 4] = [
        |recorder| recorder.link(0, "../outside", 1),
        |recorder| recorder.link(0, "..", 1),
        |recorder| recorder.link(0, "again", 0),
        |recorder| {
            recorder.inode(2, 0o120777, b"..");
            recorder.link(0, "up", 2);
            recorder.link(2, "outside", 1);
        },
    ];
    for (number, case) in cases.into_iter().enumerate() {
        let mut recorder = Recorder::begin();
        recorder.inode(1, 0o100644, b"");
        case(&mut recorder);
        let dir = tempfile::tempdir().unwrap();
        assert!(unpack(&recorder.finish(), dir.path()).is_err(), "{number}");
        assert!(!dir.path().join("outside").exists(), "{number}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_tree_may_be_deeper_than_a_path_is_long() {
    let mut recorder = Recorder::begin();
    for id in 1..60 {
        recorder.inode(id, 0o40755, b"");
        recorder.link(id - 1, &"d".repeat(200), id);
    }
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        unpack(&recorder.finish(), dir.path()).unwrap(),
        Totals::default()
    );
}
