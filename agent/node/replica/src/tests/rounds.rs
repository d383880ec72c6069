//! What rounds copy, what that costs, and whose rounds are refused.

use super::{disks::run, *};
use std::cell::RefCell;
use std::os::unix::fs::MetadataExt;

/// Changes the volumes before, during and after each round, and makes half of the rounds fail.
fn random_rounds(seed: u64, rounds: u32) {
    let mut pair = Pair::new();
    let mut random = Random { state: seed };
    let mut epoch = EPOCH;
    pair.sync();
    let dir = pair.primary.clone();
    let mut committed = pair.copies();
    for round in 0..rounds {
        println!("seed {seed}, round {round}");
        random.mutate(&dir, 20);
        let frozen = RefCell::new(originals(&dir));
        let before = pair.store.list();
        let [mut early, mut late] = [(); 2].map(|()| Random {
            state: random.below(u64::MAX),
        });
        let mut writers = Writers {
            before_freeze: Box::new(|| {
                early.mutate(&dir, 8);
                frozen.replace(originals(&dir));
            }),
            after_thaw: Box::new(|| late.mutate(&dir, 4)),
            ..Writers::default()
        };
        let choice = random.below(12);
        match choice {
            0..=2 => pair.cut_after = Some(random.below(4000 << (4 * choice))),
            3 | 4 => writers.allowed = Some(Duration::from_micros(random.below(4000))),
            5 => writers.holds = false,
            6 => writers.allowed = None,
            7 => age(),
            _ => {}
        }
        pair.check = if choice == 8 {
            Check::Contents
        } else {
            Check::Timestamps
        };
        let result = pair.round_with(writers);
        match &result {
            Ok(outcome) => assert!(
                outcome
                    .volumes
                    .iter()
                    .all(|volume| volume.damaged.is_empty() && volume.repaired.is_empty())
            ),
            Err(error) => assert!(
                choice <= 5
                    && error
                        .to_string()
                        .contains(if choice <= 2 { "connection" } else { "pause" }),
                "{error}"
            ),
        }
        if result.is_ok() || pair.store.list() != before {
            committed = frozen.take();
        }
        if random.below(4) == 0 {
            epoch.number += random.below(2);
            pair.restart(epoch);
        }
        pair.assert_holds(&committed);
    }
}

#[test]
#[ignore = "needs root"]
fn a_copy_equals_the_frozen_source() {
    (0..3).for_each(|seed| random_rounds(seed, 40));
}

#[test]
#[ignore = "needs root"]
fn thousands_of_copies_equal_the_frozen_source() {
    (100..120).for_each(|seed| random_rounds(seed, 100));
}

#[test]
#[ignore = "needs root"]
fn passes_tolerate_a_concurrent_writer() {
    let mut pair = Pair::new();
    let dir = pair.primary.clone();
    for seed in 0..30 {
        let must_stop = AtomicBool::new(false);
        patch(&dir.join(format!("a/{seed}")), 0, 1);
        std::thread::scope(|scope| {
            let mut writer = Some(scope.spawn(|| {
                let mut random = Random { state: seed };
                (0..300)
                    .take_while(|_| !must_stop.load(Relaxed))
                    .for_each(|_| random.mutate(&dir, 2));
            }));
            let before_freeze = Box::new(|| {
                must_stop.store(true, Relaxed);
                writer.take().unwrap().join().unwrap();
            });
            pair.round_with(Writers {
                before_freeze,
                ..Writers::default()
            })
            .unwrap();
        });
        pair.assert_holds(&originals(&dir));
    }
}

#[test]
#[ignore = "needs root"]
fn a_directory_that_becomes_a_link_is_not_followed() {
    let pair = Pair::new();
    fs::create_dir(pair.path("a/dir")).unwrap();
    patch(&pair.path("b/outside"), 0, 1);
    let is_complete = walk::walk(&pair.path("a"), &mut |entry| {
        assert_ne!(entry.name, Path::new("outside"));
        if entry.parent.is_some() {
            run(&pair.primary, "rmdir a/dir && ln -s ../b a/dir");
            assert!(entry.pin()?.is_none());
        }
        Ok(Some(0))
    });
    assert!(!is_complete.unwrap());
}

#[test]
#[ignore = "needs root"]
fn only_differences_are_sent() {
    let mut pair = Pair::new();
    patch(&pair.path("a/db"), 0, 20 * MB);
    (0..300).for_each(|number| patch(&pair.path(&format!("a/{number}")), 0, 1000));
    age();
    let first = pair.sync();
    assert_eq!(
        (first.round, first.files, first.bytes),
        (1, 301, 20 * MB + 300_000)
    );
    assert!(first.written < 23 * MB, "{first:?}");

    (0..100).for_each(|page| patch(&pair.path("a/db"), page * 50 * 4096, 100));
    let second = pair.sync();
    assert!(
        second.sent < 102 * 4096 && second.written < 210 * 4096 + 8 * disk::SYNC_BYTES,
        "{second:?}"
    );
    assert_eq!(pair.store.list()["b"].unwrap().round, 1);
    for (script, limit) in [
        ("echo >>a/7", 3000),
        ("mkdir a/z && mv a/db a/z/old && echo >a/db", 3000),
        ("ln a/z/old a/second", 3000),
        ("cp -a a import && rm -r a && mv import a", 100_000),
    ] {
        run(&pair.primary, script);
        pair.sync();
        assert!(
            pair.trace.traffic.load(Relaxed) < limit,
            "{script}: {:?}",
            pair.trace.traffic
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_move_reverses_the_direction_without_copying() {
    let mut old = Pair::new();
    let mut new = Pair::new();
    let epoch = Epoch { number: 2, ..EPOCH };
    (0..10).for_each(|seed| Random { state: seed }.mutate(&old.primary, 40));
    patch(&old.path("a/db"), 0, 4 * MB);
    old.sync();
    let tree = old.copies();
    let inode = old.path("a/db").metadata().unwrap().ino();
    for name in NAMES {
        old.store.build_tree(name, &new.path(name)).unwrap();
        old.store.remove(name).unwrap();
        assert!(!old.store.list().contains_key(name));
        for _ in 0..2 {
            old.store.take_tree(name, &old.path(name), epoch).unwrap();
            crate::disk::remove_tree(&old.path(name)).unwrap();
        }
    }
    assert_eq!(originals(&new.primary), tree);
    new.replica = old.replica.clone();
    new.restart(epoch);
    new.assert_holds(&tree);
    assert_eq!(new.stored(4 * MB).metadata().unwrap().ino(), inode);
    patch(&new.path("a/db"), MB, 1);
    let outcome = new.sync();
    assert!(
        outcome.sent < 20_000 && outcome.damaged.is_empty(),
        "{outcome:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn only_the_current_primary_can_overwrite() {
    let mut pair = Pair::new();
    pair.sync();
    run(&pair.primary, "cp -a state image && echo >a/new");
    pair.sync();
    let tree = pair.copies();
    run(&pair.primary, "rm a/new");
    pair.refuses_after_freeze = true;
    assert_fails(pair.round(), "not the primary");
    pair.refuses_after_freeze = false;
    for (script, epoch, text) in [
        (
            ":",
            Epoch {
                volume: 8,
                number: 9,
                id: 1,
            },
            "another volume",
        ),
        (":", Epoch { number: 0, ..EPOCH }, "a later epoch"),
        (":", Epoch { id: 2, ..EPOCH }, "the same number"),
        ("rm -r state", EPOCH, "newer than the primary"),
        ("mv image state", EPOCH, "newer than the primary"),
    ] {
        run(&pair.primary, script);
        pair.restart(epoch);
        assert_fails(pair.round(), text);
        pair.assert_holds(&tree);
    }
    pair.restart(Epoch { number: 2, ..EPOCH });
    assert_eq!(pair.sync().round, 1);
}

#[test]
#[ignore = "needs root"]
fn deep_trees_huge_holes_and_mount_points() {
    let mut pair = Pair::new();
    let descend = |top: &Path, create: bool| {
        (0..3000).fold(File::open(top).unwrap(), |dir, _| {
            let next = disk::path_of(&dir).join("level");
            if create {
                fs::create_dir(&next).unwrap();
            }
            File::open(next).unwrap()
        })
    };
    fs::write(
        disk::path_of(&descend(&pair.path("a"), true)).join("leaf"),
        "deep",
    )
    .unwrap();
    run(
        &pair.primary,
        "mkdir a/mount && mount -t tmpfs none a/mount && echo >a/mount/foreign",
    );
    let built = pair.path("built");
    for offset in [1 << 40, 1 << 39] {
        disk::open_rw(&pair.path("a/sparse"))
            .unwrap()
            .write_all_at(b"x", offset)
            .unwrap();
        pair.round().unwrap();
        assert!(pair.trace.progress.read.load(Relaxed) < 64 * MB);
        pair.store.build_tree("a", &built).unwrap();
        let file = File::open(built.join("sparse")).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        assert!(byte == *b"x" && file.metadata().unwrap().blocks() < 100);
    }
    assert_eq!(
        fs::read(disk::path_of(&descend(&built, false)).join("leaf")).unwrap(),
        b"deep"
    );
    assert_eq!(fs::read_dir(built.join("mount")).unwrap().count(), 0);
}
