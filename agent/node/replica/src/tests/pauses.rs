//! Pauses that are too short, that do not hold, or that are long work for the stream.

use super::*;
use std::os::unix::fs::MetadataExt;

#[test]
#[ignore = "needs root"]
fn failed_pauses_commit_nothing_and_take_bounded_space() {
    let mut pair = Pair::new();
    let db = pair.path("a/db");
    patch(&db, 0, MB);
    pair.sync();
    let tree = pair.copies();
    for _ in 0..20 {
        patch(&db, 0, 1);
        let before_freeze = Box::new(|| patch(&db, 0, MB));
        assert_fails(
            pair.round_with(Writers {
                before_freeze,
                holds: false,
                ..Writers::default()
            }),
            "in use during every pause",
        );
    }
    pair.assert_holds(&tree);
    let sizes = trees::paths(&pair.replica)
        .into_iter()
        .map(|path| path.metadata().unwrap().blocks() * 512);
    assert!(sizes.sum::<u64>() < 2 * MB + 100_000);
    assert!(pair.path("state/a/manifest").metadata().unwrap().len() < 4000);
    assert!(pair.sync().sent < 1000);
}

#[test]
#[ignore = "needs root"]
fn a_hopeless_pause_is_reported_and_not_used() {
    let mut pair = Pair::new();
    pair.sources[0].recent = Duration::from_millis(200);
    let db = pair.path("a/db");
    patch(&db, 0, 4 * MB);
    let brief = || Writers {
        allowed: Some(Duration::ZERO),
        ..Writers::default()
    };
    assert_fails(pair.round_with(brief()), "raise max-pause");
    pair.sources[0].recent = Duration::from_secs(3600);
    assert_fails(
        pair.round_with(brief()),
        "5 MB that keep changing, above all \"db\"",
    );
    assert_eq!(
        (
            pair.trace.freezes.load(Relaxed),
            pair.trace.read_in_pause.load(Relaxed)
        ),
        (1, 0)
    );
    assert_eq!(pair.store.list()["a"], None);
    assert!(pair.sync().sent < 1000);
}

#[test]
#[ignore = "needs root"]
fn a_file_that_changes_faster_than_it_is_read_costs_one_pass() {
    let mut pair = Pair::new();
    let path = pair.path("a/db");
    patch(&path, 0, 64 * MB);
    let is_done = AtomicBool::new(false);
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                patch(&path, 0, 8);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let result = pair.round_with(Writers {
            allowed: Some(Duration::from_millis(1)),
            ..Writers::default()
        });
        is_done.store(true, Relaxed);
        result
    });
    assert_fails(
        result,
        "above all \"db\"; put an SQLite database into WAL mode",
    );
    assert!(pair.trace.progress.read.load(Relaxed) <= 80 * MB);
    assert_eq!(pair.trace.freezes.load(Relaxed), 0);
}

#[test]
#[ignore = "needs root"]
fn the_buffer_limits_only_a_real_pause() {
    let mut pair = Pair::new();
    let db = pair.path("a/db");
    for (allowed, freezes) in [(Writers::default().allowed, 2), (None, 1)] {
        patch(&db, 0, 1);
        let once = std::sync::Once::new();
        let before_freeze = Box::new(|| once.call_once(|| patch(&db, 0, 66 * MB)));
        let outcome = pair
            .round_with(Writers {
                before_freeze,
                allowed,
                ..Writers::default()
            })
            .unwrap();
        assert_eq!(pair.trace.freezes.load(Relaxed), freezes);
        assert!(outcome.volumes[0].sent < 67 * MB);
        pair.assert_holds(&originals(&pair.primary));
    }
}

#[test]
fn long_work_keeps_the_stream_alive() {
    let (mut near, mut far) = UnixStream::pair().unwrap();
    far.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut frame = [1; 8];
    wire::Wire::new(&mut near)
        .during(|| far.read_exact(&mut frame))
        .unwrap();
    assert_eq!(frame, [0; 8]);
}

#[test]
#[ignore = "needs root"]
fn a_round_locks_only_its_volumes_and_thaws_when_cancelled() {
    let mut pair = Pair::new();
    pair.sync();
    patch(&pair.path("a/file"), 0, 8);
    let store = &pair.store;
    let trace = Trace::default();
    std::thread::scope(|scope| {
        let (mut near, mut far) = UnixStream::pair().unwrap();
        scope.spawn(move || store.receive_round(&mut far, &|_, _| Ok(())).unwrap_err());
        let before_freeze = Box::new(|| {
            scope.spawn(|| store.remove("a").unwrap());
            store.remove("b").unwrap();
            assert_eq!(store.list()["a"].unwrap().round, 1);
            trace.progress.is_cancelled.store(true, Relaxed);
        });
        let pause = &mut Freezer {
            writers: Writers {
                before_freeze,
                ..Writers::default()
            },
            trace: &trace,
            read_before_freeze: 0,
        };
        assert_fails(
            send_round(
                &mut pair.sources[..1],
                &mut near,
                pause,
                Check::Timestamps,
                &trace.progress,
            ),
            "cancelled",
        );
    });
    assert!(store.list().is_empty() && !trace.is_frozen.load(Relaxed));
}
