//! Tests of the history's file, folding and dates.

use super::*;
use skep_model::SECOND;
use skep_types::history::Witness;

/// A time in 2027, in seconds.
const TODAY: i64 = 1_800_000_000;

fn entry(kind: &str, name: &str, uptime: i64) -> Entry {
    let mut entry = Entry {
        kind: kind.into(),
        uptime,
        ..Entry::default()
    };
    entry.set("name", name);
    entry
}

fn scratch_file(name: &str) -> PathBuf {
    std::env::temp_dir().join(format!("skep-history-{name}-{}", std::process::id()))
}

fn names(path: &Path) -> Vec<String> {
    let bytes = file::read(path).unwrap();
    file::newest_first(&bytes)
        .map(|it| it.1.get("name").to_owned())
        .collect::<Vec<_>>()
}

#[test]
fn a_write_that_is_torn_at_any_byte_costs_only_its_entry() {
    let path = scratch_file("torn");
    let append = |name| file::append(&path, &[entry("task", name, 0)], Durability::Cached).unwrap();
    append("first");
    let start = file::read(&path).unwrap().len();
    append("torn");
    let whole = file::read(&path).unwrap();
    for end in start..whole.len() - 1 {
        for rest in [&b""[..], &[0; 99], b"\xff}", b"\n2 later {}"] {
            std::fs::write(&path, [&whole[..end], rest].concat()).unwrap();
            append("next");
            assert_eq!(names(&path), ["next", "first"], "{end}");
        }
    }
    std::fs::remove_file(path).unwrap();
}

#[test]
fn reads_history_version_1() {
    let line = br#"1 106b3494 {"kind":"node","action":"update","id":"x","attributes":{"name":"pi"},"witness":"managers","time":1,"clock":2,"boot":3,"uptime":4,"fold":5}"#;
    let (_, it) = file::newest_first(line).next().unwrap();
    assert_eq!(
        (&*it.kind, &*it.action, &*it.id, it.get("name")),
        ("node", "update", "x", "pi")
    );
    assert_eq!(
        (it.witness, it.time, it.clock, it.boot, it.uptime, it.fold),
        (Witness::Managers, 1, 2, 3, 4, 5)
    );
}

#[test]
fn no_flood_displaces_an_outage_or_outgrows_the_bounds() {
    let path = scratch_file("flood");
    let mut journal = Journal::default();
    let outage = |name| Entry {
        witness: Witness::Managers,
        ..entry("node", name, 0)
    };
    journal.push(outage("pi"));
    for round in 0..16 {
        for number in 0..400 {
            let name = format!("{round} {number} {}", "é".repeat(999));
            journal.push(entry("task", &name, 0));
            journal.push(entry("service", &name, 0));
            journal.push(outage("flapping"));
        }
        let entries = journal.take(0);
        assert_eq!(entries.len(), journal::QUEUE_MAX);
        file::append(&path, &entries, Durability::Cached).unwrap();
        assert!(path.metadata().unwrap().len() <= file::FILE_BYTES_MAX);
    }
    let names = names(&path);
    assert!(
        names.len() < 16 * journal::QUEUE_MAX,
        "nothing was compacted"
    );
    assert_eq!(names.last().unwrap(), "pi");
    std::fs::remove_file(path).unwrap();
}

#[test]
fn a_crash_loop_is_written_every_ten_minutes_and_then_no_more() {
    // Errors that never recur get a few new entries each half hour.
    for (errors, entries_max) in [(1, 2), (i64::MAX, 8)] {
        let mut journal = Journal::default();
        let mut written = Vec::new();
        for second in 0..3600 {
            let mut failure = entry("task", "web", second * 1000);
            failure.set("error", &(second % errors).to_string());
            journal.push(failure);
            written.extend(journal.take(second * 1000));
        }
        written.extend(journal.take(journal.due().unwrap()));
        assert!(written.len() <= entries_max + 5 && journal.due().is_none());
        let kept = written.into_iter().rev().filter(file::latest_counts());
        let counts: Vec<_> = kept
            .map(|it| it.get("repeats").parse().unwrap_or(1))
            .collect();
        assert!(counts.len() <= entries_max, "{counts:?}");
        assert_eq!(counts.iter().sum::<u32>(), 3600);
    }
}

#[test]
fn entries_keep_their_order_and_age_whatever_the_clock_showed() {
    // Each moment is a boot, an uptime and a clock. The last is the present.
    let ages = |moments: &[(u32, i64, i64)]| {
        let mut entries = moments.iter().rev().map(|&(boot, uptime, clock)| {
            let time = clock * SECOND;
            let clock = clock * SECOND;
            Entry {
                boot,
                time,
                clock,
                ..entry("task", "web", uptime * 1000)
            }
        });
        let query = HistoryQuery {
            now: TODAY * SECOND,
            since: 0,
            until: i64::MAX,
            limit: 9,
        };
        let present = entries.next().unwrap();
        let history = dating::select(entries, &present, query);
        history
            .entries
            .iter()
            .map(|it| TODAY - it.shown / SECOND)
            .collect::<Vec<_>>()
    };
    let old = TODAY - 5000;
    let stale = TODAY - 90_000;
    for (case, moments, expected) in [
        (
            "right",
            [(1, 9, old), (2, 10, TODAY - 90), (2, 100, TODAY)],
            [5000, 90],
        ),
        (
            "set late",
            [(1, 10, 10), (1, 70, old), (2, 100, TODAY)],
            [5060, 5000],
        ),
        (
            "not yet set",
            [(1, 9, old), (2, 10, 10), (2, 100, 100)],
            [5000, 90],
        ),
        (
            "never set",
            [(1, 900, 900), (2, 10, 10), (2, 100, 100)],
            [96, 90],
        ),
        (
            "restored",
            [(1, 9, stale), (2, 10, stale + 10), (2, 100, stale + 100)],
            [100, 90],
        ),
        (
            "was ahead",
            [(1, 9, TODAY + 999), (2, 10, 10), (2, 100, TODAY)],
            [96, 90],
        ),
    ] {
        assert_eq!(ages(&moments), expected, "{case}");
    }
}
