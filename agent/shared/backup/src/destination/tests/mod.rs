//! Tests the retention and the choice by tables, and reads what 0.5.0 has written.

#[cfg(target_os = "linux")]
mod nights;

use super::*;
use skep_bundle::passphrase::Passphrase;
use skep_model::identity::{DataCopy, DataIdentity};
use skep_model::nightly::Keep;
use skep_model::{SECOND, WallTime};
use skep_tree::TarReader;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

const PHRASE: &str = "correct horse";

/// Returns the version of one day. Each word of `data` is a title with the digit of its origin, or
/// with `?` for no identity, or with `-` for no files. The word `!` makes it incomplete.
fn version(number: u64, day: i64, data: &str) -> Version {
    let words = data.split_whitespace().filter(|word| *word != "!");
    let parse = |word: &str| {
        let (title, kind) = word.split_at(word.len() - 1);
        let marks = 0..number as u32;
        let identity = kind.parse().ok().map(DataIdentity::new);
        Data {
            title: title.to_owned(),
            board: String::new(),
            copy: DataCopy {
                has_files: kind != "-",
                identity: identity.map(|new| marks.fold(new, DataIdentity::marked)),
            },
            ..Data::default()
        }
    };
    Version {
        number,
        time: WallTime(day * 86_400 * SECOND),
        is_complete: !data.contains('!'),
        data: words.map(parse).collect(),
        ..Version::default()
    }
}

#[test]
fn retention_thins_out_versions_but_keeps_the_last_of_any_data() {
    type Day = fn(u64) -> i64;
    type Has = fn(u64) -> &'static str;
    type Case = (&'static str, Day, Has, &'static [u64], &'static [u64]);
    const USUAL: [u64; 4] = [59, 83, 89, 90];
    let daily: Day = |night| night as i64;
    let jumps: Day = |night| if night == 99 { 90_000 } else { night as i64 };
    let same: Has = |_| "db1";
    let cases: [Case; 11] = [
        ("daily", daily, same, &USUAL, &[]),
        ("a clock that stands", |_| 0, same, &[], &[]),
        ("a clock that jumps once", jumps, same, &[89, 90], &[]),
        (
            "removed",
            daily,
            |night| if night > 20 { "db1" } else { "db1 old2" },
            &USUAL,
            &[20],
        ),
        (
            "emptied",
            daily,
            |night| if night > 20 { "db-" } else { "db1" },
            &USUAL,
            &[20],
        ),
        (
            "made anew",
            daily,
            |night| if night > 20 { "db2" } else { "db1" },
            &USUAL,
            &[20],
        ),
        (
            "renamed",
            daily,
            |night| if night > 20 { "new1" } else { "db1" },
            &USUAL,
            &[],
        ),
        (
            "no identity",
            daily,
            |night| if night > 20 { "db?" } else { "db? old?" },
            &USUAL,
            &[20],
        ),
        (
            "gets one",
            daily,
            |night| if night > 20 { "db1" } else { "db?" },
            &USUAL,
            &[],
        ),
        (
            "one bad night",
            daily,
            |night| if night == 20 { "! db1" } else { "db1" },
            &USUAL,
            &[],
        ),
        (
            "a dead board",
            daily,
            |night| if night > 3 { "! db1" } else { "db1 far2" },
            &USUAL,
            &[1, 2, 3],
        ),
    ];
    for (case, day, has, by_time, by_data) in cases {
        let mut versions = Vec::new();
        for night in 1..=100 {
            versions.push(version(night, day(night), has(night)));
            let kept = retention::kept(&versions, Keep::DEFAULT);
            versions.retain(|version| kept.contains(&version.number));
        }
        let mut expected: BTreeSet<u64> = (94..=100).collect();
        expected.extend(by_time.iter().chain(by_data));
        assert_eq!(
            retention::kept(&versions, Keep::DEFAULT),
            expected,
            "{case}"
        );
    }
}

#[test]
fn the_last_versions_before_a_directory_has_shrunk_stay_and_are_named() {
    /// Returns a night's size, and the night after which the directory was last found empty.
    type Life = fn(u64) -> (u64, u32);
    let cases: [(&str, Life, &[u64]); 5] = [
        ("grows", |night| (night, 0), &[]),
        ("wiped", |night| (if night > 5 { 6 } else { 900 }, 0), &[5]),
        (
            "grows back",
            |night| (if night == 6 { 6 } else { 900 }, 0),
            &[],
        ),
        (
            "wiped and refilled",
            |night| (900, if night > 5 { 5 } else { 0 }),
            &[5],
        ),
        ("a queue", |night| (900, night as u32 - 1), &[]),
    ];
    for (case, life, by_size) in cases {
        let mut index = Index::default();
        for night in 1..=30 {
            let (bytes, emptied_at) = life(night);
            let before = (0..emptied_at).fold(DataIdentity::new(1), DataIdentity::marked);
            let marks = emptied_at..night as u32;
            let mut new = version(night, 0, "db1");
            new.data[0].bytes = Some(bytes);
            new.data[0].copy.identity = Some(marks.fold(before.emptied(), DataIdentity::marked));
            index.versions.push(new);
            let kept = retention::kept(&index.versions, Keep::DEFAULT);
            index
                .versions
                .retain(|version| kept.contains(&version.number));
        }
        let expected: BTreeSet<u64> = (24..=30).chain(by_size.iter().copied()).collect();
        assert_eq!(
            retention::kept(&index.versions, Keep::DEFAULT),
            expected,
            "{case}"
        );
        let named = index.shrunk_in(index.versions.last().unwrap());
        let named = named.get("db").map(|version| version.number);
        let fuller = if case == "a queue" {
            Some(29)
        } else {
            by_size.first().copied()
        };
        assert_eq!(named, fuller, "{case}");
    }
}

#[test]
fn the_newest_backup_is_taken_only_if_it_continues_the_others() {
    for (series, expected) in [
        ("db1, db1", Some(2)),
        ("db1, ! db1", Some(1)),
        ("! db1", None),
        ("db1 old2, db1", Some(2)),
        ("db?, db1", Some(2)),
        ("db1, db?", Some(2)),
        ("db1, db-", None),
        ("db?, db-", None),
        ("db1, db2, db2", None),
        (
            "db1 db.before-restore-12, db1, db1 db.before-restore-13",
            Some(3),
        ),
        ("db1 | db2", None),
        ("db1 | ", None),
        ("db? | db?", None),
        ("db1 old2 | db1", None),
        ("db1 file? | db1 file?", Some(2)),
    ] {
        let mut numbers = 1..;
        let mut parse = |text: &str| Index {
            versions: text
                .split(',')
                .zip(&mut numbers)
                .map(|(data, number)| version(number, 0, data))
                .collect(),
            ..Index::default()
        };
        let all: Vec<Index> = series.split('|').map(&mut parse).collect();
        let chosen = choice::newest(&all.iter().collect::<Vec<_>>());
        let number = chosen.ok().map(|(_, version)| version.number);
        assert_eq!(number, expected, "{series}");
    }
}

#[test]
fn a_sites_new_card_takes_what_the_site_has_last_run_with() {
    let series = |versions: Vec<Version>| Index {
        versions,
        ..Index::default()
    };
    for (case, first, second, expected) in [
        (
            "only empty nights",
            version(1, 1, ""),
            version(2, 2, "db-"),
            None,
        ),
        (
            "a card that never ran",
            version(1, 1, "db1"),
            version(2, 2, ""),
            Some(1),
        ),
        (
            "a restored card without a clock",
            version(1, 9, "db1"),
            version(2, 0, "db1"),
            Some(2),
        ),
        (
            "a card on a bench",
            version(1, 9, "db1"),
            version(2, 2, "db2"),
            Some(1),
        ),
        (
            "a dead board",
            version(1, 1, "db1"),
            version(2, 2, "! db1"),
            Some(2),
        ),
    ] {
        let all = [&series(vec![first]), &series(vec![second])];
        let number = choice::last_with_data(&all).map(|(_, version)| version.number);
        assert_eq!(number, expected, "{case}");
    }
}

#[test]
fn no_backup_is_taken_from_a_series_to_which_a_clone_writes() {
    let mut clone = version(2, 0, "db1");
    clone.number = 3;
    clone.data[0].board = "clone".into();
    clone.data[0].copy.identity = Some(DataIdentity::new(1).marked(0).marked(77));
    let index = Index {
        versions: vec![version(1, 0, "db1"), version(2, 0, "db1"), clone],
        ..Index::default()
    };
    assert!(choice::newest(&[&index]).unwrap_err().contains("cloned"));
}

#[test]
fn the_owner_chooses_what_stays_and_many_runs_on_one_day_push_no_day_out() {
    let mut index = Index::default();
    let mut kept = BTreeSet::new();
    for (number, day) in (1..).zip((1..=1_200).chain([1_200; 20])) {
        index.add(version(number, day, "db1"));
        kept = retention::kept(&index.versions, "daily=3,yearly=3".parse().unwrap());
        index.expire(|version| !kept.contains(&version.number));
    }
    assert_eq!(kept, [729, 1_094, 1_198, 1_199, 1_220].into());
}

#[test]
fn what_the_owner_has_accepted_leaves_no_doubt_about_the_newest_backup() {
    let mut index = Index::default();
    let mut add = |number, accepted, data| {
        index.add(Version {
            accepted,
            ..version(number, 0, data)
        });
        choice::newest(&[&index]).is_ok()
    };
    assert!(add(1, 0, "db1"));
    assert!(!add(2, 0, "db2"));
    assert!(add(3, 2, "db2"));
    assert!(add(4, 0, "db2"), "a new card has forgotten it");
    assert!(!add(5, 2, "db3"));
}

#[test]
fn a_volume_without_files_has_shrunk() {
    let index = Index {
        versions: vec![version(1, 0, "db1"), version(2, 0, "db-")],
        ..Index::default()
    };
    assert_eq!(index.shrunk_in(&index.versions[1])["db"].number, 1);
}

fn find(files: Arc<dyn Files>) -> io::Result<Found> {
    Found::read(files, &Passphrase::new(PHRASE.as_bytes()))
}

#[test]
fn a_directory_serves_only_the_files_of_backups() {
    let directory = Directory::new(Path::new("nowhere"));
    for name in [
        "index",
        "1/",
        "1/..",
        "../index",
        "1/a/b",
        "/1/index",
        "1/restic/../../a",
        "1/restic//a",
        "1/restics/a",
    ] {
        assert!(directory.has(name).is_err(), "{name}");
    }
}

fn assert_is_the_night_of_format_1(series: &Series) {
    let stored = &series.index().versions[0];
    assert!(io::read_to_string(series.read_stream(stored)).unwrap() == "day1".repeat(1_000));
    let mut images = TarReader::strict(series.read_images(stored));
    let mut names = Vec::new();
    while let Some(member) = images.next_member().unwrap() {
        names.push(String::from_utf8(member.entry.path).unwrap());
    }
    assert_eq!(names, ["base", "shared", "day1", "index.json"]);
    assert_eq!(series.index().fleet, "own");
    assert!(stored.is_complete);
    let mut expected = version(1, 0, "db1").data;
    expected[0].was_continued = series.index().versions.len() > 1;
    assert_eq!(stored.data, expected);
}

#[test]
fn reads_format_1() {
    let directory = Directory::new(&skep_compat::path("format1/destination"));
    assert_is_the_night_of_format_1(&find(Arc::new(directory)).unwrap().series[0]);
}
