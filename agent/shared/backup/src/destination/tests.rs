//! Tests the retention and the choice by tables, and nights against a directory that fails.

use super::*;
use skep_bundle::passphrase::Passphrase;
use skep_model::identity::{DataCopy, DataIdentity};
use skep_model::{SECOND, WallTime};
use skep_tree::{Entry, Format, TarReader, TarWriter};
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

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
            bytes: None,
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
            let kept = retention::kept(&versions);
            versions.retain(|version| kept.contains(&version.number));
        }
        let mut expected: BTreeSet<u64> = (94..=100).collect();
        expected.extend(by_time.iter().chain(by_data));
        assert_eq!(retention::kept(&versions), expected, "{case}");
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
            let kept = retention::kept(&index.versions);
            index
                .versions
                .retain(|version| kept.contains(&version.number));
        }
        let expected: BTreeSet<u64> = (24..=30).chain(by_size.iter().copied()).collect();
        assert_eq!(retention::kept(&index.versions), expected, "{case}");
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

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Refused,
    /// The request takes effect, but its answer is lost.
    Unanswered,
    /// A write stores half of the file, and succeeds.
    Torn,
}

/// A directory whose requests with these numbers fail.
struct Failing {
    directory: Directory,
    fault: Fault,
    failing: RangeInclusive<usize>,
    requests: AtomicUsize,
}

impl Failing {
    fn serve<T>(&self, request: impl FnOnce(bool) -> io::Result<T>) -> io::Result<T> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let failure = Err(io::Error::other("it fails"));
        match self.fault {
            _ if !self.failing.contains(&number) => request(false),
            Fault::Refused => failure,
            Fault::Unanswered if number > *self.failing.start() => failure,
            Fault::Unanswered => request(false).and(failure),
            Fault::Torn => request(true),
        }
    }
}

impl Files for Failing {
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.serve(|_| self.directory.get(name))
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.serve(|_| self.directory.has(name))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.serve(|is_torn| {
            let length = bytes.len() / if is_torn { 2 } else { 1 };
            // A sync for each of these many writes would take minutes.
            let path = self.directory.root.join(name);
            fs::create_dir_all(path.parent().unwrap())?;
            fs::write(path, &bytes[..length])
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.serve(|_| self.directory.delete(name))
    }
}

fn failing(path: &Path, fault: Fault, failing: RangeInclusive<usize>) -> Arc<Failing> {
    Arc::new(Failing {
        directory: Directory::new(path),
        fault,
        failing,
        requests: AtomicUsize::new(0),
    })
}

fn working(path: &Path) -> Arc<Failing> {
    failing(path, Fault::Refused, usize::MAX..=usize::MAX)
}

fn find(files: Arc<dyn Files>) -> io::Result<Found> {
    Found::read(files, &Passphrase::new(PHRASE.as_bytes()))
}

fn archive(blob: &str) -> io::Result<io::Cursor<Vec<u8>>> {
    let mut bytes = Vec::new();
    let mut tar = TarWriter::new(&mut bytes, Format::Ustar);
    for name in ["base", blob, "index.json"] {
        tar.append(&Entry::file(name, 1), &b"x"[..])?;
    }
    tar.finish()?;
    Ok(io::Cursor::new(bytes))
}

/// Stores a version with the image `shared` and one of its own.
fn night(files: Arc<dyn Files>, fleet: &str, text: &str) -> io::Result<()> {
    let mut series = find(files)?.series_of(fleet, PHRASE, NonZeroU32::MIN)?;
    series.vault.part_bytes = 3_000;
    let mut write = || {
        series.remove_leftovers()?;
        let mut writer = series.begin_object()?;
        writer.write_all(text.repeat(1_000).as_bytes())?;
        let stream = writer.finish()?;
        let images = vec![
            series.add_image("shared", || archive("shared"))?,
            series.add_image(text, || archive(text))?,
        ];
        series.commit(Version {
            stream,
            images,
            manifests: vec![text.into()],
            ..version(1, 1, "db1")
        })?;
        series.remove_leftovers()
    };
    write().inspect_err(|_| drop(series.abandon()))
}

/// Reads every version whole, and returns their texts.
fn read_all(path: &Path) -> Vec<String> {
    let mut texts = Vec::new();
    for series in find(working(path)).unwrap().series {
        for version in &series.index().versions {
            let text = version.manifests[0].as_str().unwrap();
            let stream = io::read_to_string(series.read_stream(version)).unwrap();
            assert!(stream == text.repeat(1_000));
            let mut images = TarReader::strict(series.read_images(version));
            let mut names = Vec::new();
            while let Some(member) = images.next_member().unwrap() {
                names.push(String::from_utf8(member.entry.path).unwrap());
            }
            assert_eq!(names, ["base", "shared", text, "index.json"]);
            texts.push(text.to_owned());
        }
    }
    texts
}

fn files_in(path: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(path.join("skep-backups/1")).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn copy_of(path: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    let series = copy.path().join("skep-backups/1");
    fs::create_dir_all(&series).unwrap();
    for file in files_in(path) {
        fs::copy(&file, series.join(file.file_name().unwrap())).unwrap();
    }
    copy
}

#[test]
fn a_night_that_fails_at_any_request_loses_nothing_and_leaves_nothing() {
    let full = tempfile::tempdir().unwrap();
    for number in 1..=7 {
        night(working(full.path()), "own", &format!("day{number}")).unwrap();
    }
    let count = files_in(full.path()).len();
    let sample = copy_of(full.path());
    let counted = working(sample.path());
    night(counted.clone(), "own", "day8").unwrap();
    for first in 0..counted.requests.load(Ordering::Relaxed) {
        for (fault, last) in [
            (Fault::Refused, first),
            (Fault::Unanswered, first),
            (Fault::Unanswered, usize::MAX),
            (Fault::Torn, first),
        ] {
            let case = format!("{fault:?} from {first} to {last}");
            let copy = copy_of(full.path());
            let path = copy.path();
            let result = night(failing(path, fault, first..=last), "own", "day8");
            let texts = read_all(path);
            assert_eq!(texts.len(), 7, "{case}");
            assert!(result.is_err() || texts[6] == "day8", "{case}");
            night(working(path), "own", "day9").unwrap();
            assert_eq!(read_all(path)[6], "day9", "{case}");
            assert_eq!(files_in(path).len(), count, "{case}");
        }
    }
}

#[test]
fn a_fleet_changes_only_its_own_series() {
    let destination = tempfile::tempdir().unwrap();
    let path = destination.path();
    night(working(path), "other", "theirs").unwrap();
    for number in 1..=9 {
        night(working(path), "own", &format!("day{number}")).unwrap();
    }
    assert_eq!(read_all(path)[..2], ["theirs", "day3"]);
    let stranger = Found::read(working(path), &Passphrase::new(b"wrong")).unwrap();
    assert_eq!(stranger.closed, [1, 2]);
    let new = stranger.series_of("own", "wrong", NonZeroU32::MIN).unwrap();
    assert_eq!(new.number(), 3);

    let mut clone = find(working(path)).unwrap().series.remove(1);
    night(working(path), "own", "later").unwrap();
    assert!(clone.begin_object().is_err());
}

#[test]
fn damage_to_any_file_is_noticed_or_harmless_and_an_image_is_mended() {
    let stored = tempfile::tempdir().unwrap();
    night(working(stored.path()), "own", "day1").unwrap();
    for file in files_in(stored.path()) {
        let copy = copy_of(stored.path());
        let name = file.file_name().unwrap().to_str().unwrap();
        fs::write(copy.path().join("skep-backups/1").join(name), "rot").unwrap();
        let series = find(working(copy.path())).unwrap().series.remove(0);
        let version = &series.index().versions[0];
        let mut all = series
            .read_stream(version)
            .chain(series.read_images(version));
        let read = io::copy(&mut all, &mut io::sink());
        assert_eq!(read.is_ok(), name.starts_with("index"), "{name}");
        if !name.starts_with(&version.stream.name) {
            for _ in 0..2 {
                night(working(copy.path()), "own", "day1").unwrap();
            }
            assert_eq!(read_all(copy.path()).len(), 3);
        }
    }
}

#[test]
fn a_directory_serves_only_the_files_of_backups() {
    let directory = Directory::new(Path::new("nowhere"));
    for name in ["index", "1/", "1/..", "../index", "1/a/b", "/1/index"] {
        assert!(directory.has(name).is_err(), "{name}");
    }
}

#[test]
fn reads_format_1() {
    const FIXTURE: &str = "format1/destination";
    let path = skep_compat::path(FIXTURE);
    if skep_compat::should_record(FIXTURE) {
        night(Arc::new(Directory::new(&path)), "own", "day1").unwrap();
    }
    assert_eq!(read_all(&path), ["day1"]);
    let series = find(working(&path)).unwrap().series.remove(0);
    let stored = &series.index().versions[0];
    assert_eq!(series.index().fleet, "own");
    assert!(stored.is_complete);
    assert_eq!(stored.data, version(1, 0, "db1").data);
}
