//! Broken streams, damaged files and invalid messages.

use super::{disks::run, *};
use crate::attributes::Attributes;
use crate::manifest::{Origin, Record, State};
use crate::wire::{Change, Request};

#[test]
#[ignore = "needs root"]
fn a_stream_cut_at_any_byte_commits_all_or_nothing() {
    cut_stream(1);
}

#[test]
#[ignore = "needs root"]
fn a_cut_stream_commits_all_or_nothing() {
    cut_stream(11);
}

fn cut_stream(step: usize) {
    let mut pair = Pair::new();
    pair.sync();
    let mut old = pair.copies();
    for limit in (0..).step_by(step) {
        NAMES
            .iter()
            .for_each(|name| patch(&pair.path(name).join("file"), 0, 8));
        let new = originals(&pair.primary);
        pair.cut_after = Some(limit);
        if pair.round().is_ok() {
            return pair.assert_holds(&new);
        }
        assert!([&old, &new].contains(&&pair.copies()), "cut after {limit}");
        pair.sync();
        old = new;
    }
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_first_copy_resumes() {
    for restarts in [false, true] {
        let mut pair = Pair::new();
        patch(&pair.path("a/large"), 0, 6 * MB);
        (0..40).for_each(|number| patch(&pair.path(&format!("a/{number}")), 0, MB / 10));
        for _ in 0..3 {
            pair.cut_after = Some(3 * MB);
            assert_fails(pair.round(), "connection");
            if restarts {
                pair.restart(EPOCH);
            }
            assert_eq!(pair.store.list()["a"], None);
            assert_fails(
                pair.store.build_tree("a", &pair.path("built")),
                "no complete copy",
            );
        }
        // 1 of the 10 MB is left. Each cut loses up to a chunk of 256 KiB, and a file of which only
        // one chunk has arrived starts again. With the records, that can exceed 2 MB.
        let sent = pair.sync().sent;
        assert!(sent < 2 * MB + MB / 4, "{sent} bytes");
    }
}

#[test]
#[ignore = "needs root"]
fn a_check_of_contents_finds_and_repairs_damage() {
    let mut pair = Pair::new();
    for (name, size) in [
        ("cut", 2 * MB),
        ("gone", 10),
        ("intact", 30),
        ("large", MB),
        ("small", 20),
    ] {
        patch(&pair.path("a").join(name), 0, size);
    }
    age();
    pair.sync();
    patch(&pair.stored(MB), 5000, 8);
    patch(&pair.stored(20), 0, 8);
    fs::remove_file(pair.stored(10)).unwrap();
    disk::open_rw(&pair.stored(2 * MB))
        .unwrap()
        .set_len(2 * MB - 5000)
        .unwrap();
    pair.check = Check::Contents;
    let mut outcome = pair.sync();
    outcome.repaired.sort();
    assert_eq!(outcome.repaired, ["cut", "gone", "large", "small"]);
    assert!(outcome.sent < 20_000);
    assert!(pair.sync().repaired.is_empty());

    patch(&pair.stored(30), 30, 1);
    assert_fails(
        pair.store.build_tree("a", &pair.path("built")),
        "wrong size",
    );
    assert_eq!(pair.store.list()["a"], None);
}

#[test]
#[ignore = "needs root"]
fn a_damaged_replica_fails_alone_and_is_rebuilt() {
    let mut pair = Pair::new();
    assert!(!pair.replica.exists());
    patch(&pair.path("a/db"), 0, MB);
    pair.sync();
    for script in [
        "rm -r a",
        "rm -r a/files",
        "rm a/files/*",
        "rm a/manifest-*",
        "echo >>a/head",
        "truncate -s 50 a/manifest-0",
        "echo rotten | dd of=a/manifest-0 bs=1 seek=40 conv=notrunc",
    ] {
        run(&pair.replica, script);
        pair.store = Store::open(&pair.replica).unwrap();
        let list = pair.store.list();
        assert!(
            list.get("a").is_none_or(Option::is_none) && list["b"].is_some(),
            "{script}"
        );
        pair.sync();
        assert!(pair.store.list()["a"].is_some());
    }
    run(&pair.replica, "rm -r a");
    pair.sync();
}

#[test]
#[ignore = "needs root"]
fn the_primary_does_not_trust_its_caches() {
    let mut pair = Pair::new();
    patch(&pair.path("a/db"), 0, MB);
    pair.sync();
    run(&pair.primary, "cp -a state/a old && cp a/db db");
    for script in [
        "cp -a old/hashes state/a",
        "cp old/manifest state/a",
        "rm -r state/a/hashes state/a/manifest",
    ] {
        patch(&pair.path("a/db"), 0, 8);
        pair.sync();
        run(&pair.primary, &format!("cp db a/db && {script}"));
        assert!(pair.sync().sent < 6000);
    }
}

/// Plays back bytes, and discards the answers.
struct Script<'a> {
    bytes: &'a [u8],
}

impl Read for Script<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.bytes.read(bytes)
    }
}

impl Write for Script<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn create(id: u32, mode: u16) -> Change {
    let mut attributes = Attributes::default();
    attributes.mode = mode;
    Change::Record(Record::Attributes(id, attributes))
}

fn link(parent: u32, name: &str, child: u32) -> Change {
    Change::Record(Record::Link {
        parent,
        name: name.into(),
        child,
    })
}

/// Encodes a round with one file, and one more change.
fn script(version: u32, name: &str, extra: Change) -> Vec<u8> {
    let state = |id, size| {
        Change::Record(Record::State(
            id,
            State {
                size,
                ..State::default()
            },
            Origin::Primary,
        ))
    };
    let changes = [
        create(0, 0o40700),
        state(0, 0),
        create(1, 0o100600),
        Change::Write { id: 1, offset: 0 },
        state(1, 1),
        link(0, "file", 1),
        extra,
    ];
    let mut requests = vec![
        Request::Version(version),
        Request::Hello(vec![(name.into(), EPOCH)]),
    ];
    requests.extend(changes.map(|change| Request::Change(0, change)));
    requests.push(Request::Commit {
        rounds: vec![Some(1)],
        wall_nanos: 0,
    });
    let mut bytes = Vec::new();
    for request in requests {
        wire::encode(&mut bytes, &request, b"x").unwrap();
    }
    bytes
}

#[test]
#[ignore = "needs root"]
fn invalid_messages_are_refused() {
    let pair = Pair::new();
    let play = |bytes: &[u8]| {
        pair.store
            .list()
            .keys()
            .for_each(|name| pair.store.remove(name).unwrap());
        pair.store
            .receive_round(&mut Script { bytes }, &|_, _| Ok(()))?;
        pair.store.build_tree("a", &pair.path("b/built"))
    };
    assert_fails(
        play(&script(2, "a", link(0, "x", 1))),
        "upgrade the older node",
    );
    assert_fails(play(&script(1, "../a", link(0, "x", 1))), "is invalid");
    assert_fails(play(&[0xff; 8]), "too long");
    for (change, text) in [
        (link(0, "../x", 1), "name is invalid"),
        (link(0, "..", 1), "name is invalid"),
        (link(0, "cycle", 0), "complete tree"),
        (link(0, "dangling", u32::MAX), "complete tree"),
        (link(1, "below a file", 1), "outside its tree"),
        (create(1, 0o120777), "wrong type"),
        (create(u32::MAX, 0o100600), "at most"),
        (Change::Write { id: 0, offset: 0 }, "no file"),
        (
            Change::Write {
                id: 1,
                offset: u64::MAX,
            },
            "invalid range",
        ),
        (
            Change::Punch {
                id: 1,
                offset: 0,
                blocks: 255,
            },
            "invalid range",
        ),
    ] {
        assert_fails(play(&script(1, "a", change)), text);
    }
    let valid = script(1, "a", link(0, "second", 1));
    let mut random = Random { state: 0 };
    for place in 0..valid.len() {
        let mut bytes = valid.clone();
        bytes[place] ^= 1 << random.below(8);
        drop(play(&bytes));
    }
    play(&valid).unwrap();
    assert_eq!(fs::read(pair.path("b/built/second")).unwrap(), b"x");
    assert_eq!(fs::read_dir(pair.path("b")).unwrap().count(), 1);
}
