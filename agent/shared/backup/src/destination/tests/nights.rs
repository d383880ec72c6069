//! Records real directories into a destination in memory, which can fail, fill up and rot.

use super::*;
use crate::sections::{self, Section};
use crate::unpack;
use skep_model::backup::{PIECE_BYTES, SavedVolume};
use skep_replica::{Epoch, Pause, Source, record_round};
use skep_tree::{Entry, Format, TarWriter};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tempfile::TempDir;

const MB: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Refused,
    /// The request takes effect, but its answer is lost.
    Unanswered,
    /// A write stores half of the file, and succeeds.
    Torn,
    /// A read finds no file.
    Absent,
}

#[derive(Clone, Default)]
struct Disk {
    files: BTreeMap<String, Arc<[u8]>>,
    requests: usize,
    /// The numbers of the requests that fail.
    failing: Option<(Fault, RangeInclusive<usize>)>,
    capacity: Option<usize>,
    refuses_deletes: bool,
    /// Each read of this file fails.
    bad_sector: Option<String>,
}

impl Disk {
    fn bytes(&self) -> usize {
        self.files.values().map(|bytes| bytes.len()).sum()
    }
}

#[derive(Default)]
struct Memory {
    disk: Mutex<Disk>,
}

impl Memory {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap()
    }

    fn copy(&self) -> Arc<Self> {
        Arc::new(Self {
            disk: Mutex::new(Disk {
                requests: 0,
                ..self.disk().clone()
            }),
        })
    }

    fn serve<T>(&self, request: impl FnOnce(&mut Disk, bool) -> io::Result<T>) -> io::Result<T> {
        let disk = &mut *self.disk();
        let number = disk.requests;
        disk.requests += 1;
        let failure = Err(io::Error::other("it fails"));
        match disk
            .failing
            .clone()
            .filter(|(_, numbers)| numbers.contains(&number))
        {
            None => request(disk, false),
            Some((Fault::Unanswered, numbers)) if number == *numbers.start() => {
                request(disk, false).and(failure)
            }
            Some((Fault::Torn | Fault::Absent, _)) => request(disk, true),
            Some(_) => failure,
        }
    }
}

impl Files for Memory {
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
        self.serve(|disk, is_faulty| {
            if disk.bad_sector.as_deref() == Some(name) {
                return Err(io::Error::other("input/output error"));
            }
            if is_faulty && matches!(disk.failing, Some((Fault::Absent, _))) {
                return Ok(None);
            }
            let rest = disk
                .files
                .get(name)
                .map(|bytes| bytes.get(offset as usize..).unwrap_or_default());
            Ok(rest.map(|rest| rest[..rest.len().min(length as usize)].to_vec()))
        })
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.serve(|disk, _| Ok(disk.files.contains_key(name)))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.serve(|disk, is_faulty| {
            let is_torn = is_faulty && matches!(disk.failing, Some((Fault::Torn, _)));
            disk.bad_sector.take_if(|bad| bad == name);
            if disk
                .capacity
                .is_some_and(|capacity| disk.bytes() + bytes.len() > capacity)
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            disk.files.insert(
                name.to_owned(),
                bytes[..bytes.len() / if is_torn { 2 } else { 1 }].into(),
            );
            Ok(())
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.serve(|disk, _| {
            if disk.refuses_deletes {
                return Err(io::Error::other("it is locked"));
            }
            disk.files.remove(name);
            Ok(())
        })
    }
}

/// Changes the files just before their instant.
struct Writers<'a> {
    last_writes: Option<&'a mut dyn FnMut()>,
}

impl Pause for Writers<'_> {
    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        self.last_writes
            .take()
            .into_iter()
            .for_each(|write| write());
        Ok(Some(Instant::now() + std::time::Duration::from_secs(600)))
    }

    fn thaw(&mut self) -> bool {
        true
    }
}

fn noise(seed: usize, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

/// Each entry below a directory, with its metadata and its content.
type Listing = BTreeMap<std::path::PathBuf, String>;

fn listing(top: &Path) -> Listing {
    let mut all = Listing::new();
    let mut open = vec![top.to_owned()];
    while let Some(dir) = open.pop() {
        for path in fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            let found = path.symlink_metadata().unwrap();
            let content = if found.is_file() {
                format!(
                    "{} {} {}",
                    found.nlink(),
                    found.mtime(),
                    blake3::hash(&fs::read(&path).unwrap())
                )
            } else {
                format!("{:?}", fs::read_link(&path).ok())
            };
            all.insert(
                path.strip_prefix(top).unwrap().to_owned(),
                format!("{:o} {content}", found.mode()),
            );
            open.extend(found.is_dir().then_some(path));
        }
    }
    all
}

fn image_archive() -> io::Result<Box<dyn io::Read>> {
    let mut archive = Vec::new();
    let mut tar = TarWriter::new(&mut archive, Format::Ustar);
    tar.append(
        &Entry::file("blobs/sha256/layer", 300_000),
        &noise(0, 300_000)[..],
    )?;
    tar.append(&Entry::file("index.json", 2), &b"{}"[..])?;
    tar.finish()?;
    Ok(Box::new(io::Cursor::new(archive)))
}

struct Fleet {
    id: &'static str,
    former: &'static str,
    keep: Keep,
    points: Vec<String>,
    volume: TempDir,
    /// The volume as each attempt has saved it. A backup's state is its place here.
    instants: Vec<Listing>,
    /// The length of the last recording.
    sent: usize,
}

impl Fleet {
    fn new(id: &'static str, keep: &str) -> Self {
        Self {
            id,
            former: "",
            keep: keep.parse().unwrap(),
            points: Vec::new(),
            volume: tempfile::tempdir().unwrap(),
            instants: Vec::new(),
            sent: 0,
        }
    }

    fn write(&self, name: &str, seed: usize, length: usize) {
        fs::write(self.volume.path().join(name), noise(seed, length)).unwrap();
    }

    fn writer(&self, files: &Arc<Memory>) -> io::Result<Writer> {
        Writer::open(
            find(files.clone())?.series_of(self.id, self.former, PHRASE, NonZeroU32::MIN)?,
            self.keep,
            self.points.clone(),
        )
    }

    fn attempt(
        &mut self,
        writer: &mut Writer,
        last_writes: &mut dyn FnMut(),
    ) -> io::Result<String> {
        writer.prepare(PHRASE, WallTime(0))?;
        writer.check_in_turn()?;
        let index = sections::Index {
            volumes: vec![SavedVolume::named("db")],
            copies: [(
                0,
                version(self.instants.len() as u64 + 2, 0, "db1")
                    .data
                    .remove(0)
                    .copy,
            )]
            .into(),
            ..sections::Index::default()
        };
        let mut draft = Draft::new(writer, index);
        let parent = draft.parent_of(&[0])?;
        let state = tempfile::tempdir().unwrap();
        let source = Source::new(
            "db",
            self.volume.path(),
            state.path(),
            Epoch {
                volume: 1,
                number: 1,
                id: 1,
            },
        );
        let mut recording = Vec::new();
        record_round(
            &mut [source],
            parent.basis(),
            &mut recording,
            &mut Writers {
                last_writes: Some(last_writes),
            },
        )
        .unwrap();
        self.sent = recording.len();
        self.instants.push(listing(self.volume.path()));
        draft.add_recording(&[0], &parent, &mut &recording[..])?;
        draft.add_image("layer", &["tag".into()], &image_archive)?;
        let state = (self.instants.len() - 1).to_string();
        draft.commit(
            state.as_bytes(),
            Version {
                is_complete: true,
                ..Version::default()
            },
        )
    }

    fn busy_night(
        &mut self,
        files: &Arc<Memory>,
        last_writes: &mut dyn FnMut(),
    ) -> io::Result<Writer> {
        let mut writer = self.writer(files)?;
        while let Err(error) = self.attempt(&mut writer, last_writes) {
            let entries = fs::read_dir(self.volume.path()).unwrap();
            let sizes = entries.map(|entry| entry.unwrap().metadata().unwrap().len());
            if !writer.recover(&error, sizes.sum())? {
                return Err(error);
            }
        }
        writer.tidy_up()?;
        writer.forget_findings().map(|()| writer)
    }

    fn night(&mut self, files: &Arc<Memory>) -> io::Result<Writer> {
        self.busy_night(files, &mut || {})
    }

    /// Restores a backup, and compares it with its instant.
    fn check(&self, series: &Series, version: &Version) -> io::Result<()> {
        let snapshot = Archive::open(series)?.snapshot(version)?.unwrap();
        let instant: usize = String::from_utf8(snapshot.state()?)
            .unwrap()
            .parse()
            .unwrap();
        let mut sections = snapshot.sections(&BTreeMap::new());
        assert_eq!(sections.next_section()?, Some(Section::Recording(vec![0])));
        let output = tempfile::tempdir().unwrap();
        let target = output.path().join("db");
        unpack::recording(
            &mut sections,
            &[("db".to_owned(), target.clone())].into(),
            &|_, _| Ok(()),
        )?;
        assert_eq!(
            listing(&target),
            self.instants[instant],
            "backup {}",
            version.number
        );
        assert_eq!(sections.next_section()?, Some(Section::Images));
        let mut joined = crate::images::JoinedImages::new(io::sink());
        joined.add(&mut sections)?;
        assert_eq!(joined.manifests, ["tag"]);
        assert_eq!(joined.finish()?, 300_000);
        Ok(())
    }

    /// Checks all of its backups, and returns their numbers.
    fn backups(&self, files: &Arc<Memory>) -> Vec<u64> {
        let found = find(files.clone()).unwrap();
        let series = found
            .series
            .iter()
            .find(|series| series.index().fleet == self.id)
            .unwrap();
        let versions = series.index().versions.iter();
        versions
            .map(|version| {
                self.check(series, version)
                    .map(|()| version.number)
                    .unwrap()
            })
            .collect()
    }
}

/// Returns the files of the first series' repository to which its index does not lead.
fn orphans(files: &Arc<Memory>) -> Vec<String> {
    let series = find(files.clone()).unwrap().series.remove(0);
    let snapshots = series.index().versions.len();
    let known: BTreeSet<String> = Writer::open(series, Keep::DEFAULT, Vec::new())
        .unwrap()
        .repository
        .paths()
        .collect();
    let disk = files.disk();
    let names = || {
        disk.files
            .keys()
            .filter_map(|name| name.strip_prefix("1/restic/"))
    };
    assert_eq!(
        names()
            .filter(|name| name.starts_with("snapshots/"))
            .count(),
        snapshots
    );
    assert_eq!(names().filter(|name| name.starts_with("keys/")).count(), 1);
    let others = names().filter(|name| name.starts_with("data") || name.starts_with("index"));
    others
        .filter(|name| !known.contains(*name))
        .map(str::to_owned)
        .collect()
}

/// Makes one change of a kind that the seed chooses.
fn change(top: &Path, seed: usize) {
    let random = noise(seed, 12);
    let number =
        |place: usize| u32::from_le_bytes(*random[place * 4..].first_chunk().unwrap()) as usize;
    let path = |place: usize| {
        top.join(["a", "b", "c", "sub/d", "sub/\"e\\\n"][usize::from(random[place]) % 5])
    };
    // Half of the numbers are at the edge of a piece.
    let position = |place| match number(place) % (3 * PIECE_BYTES) {
        exact if exact % 2 == 0 => exact,
        rough => (rough / PIECE_BYTES * PIECE_BYTES + rough % 3).saturating_sub(1),
    };
    fs::create_dir_all(top.join("sub")).unwrap();
    let open = || {
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path(0))
            .unwrap()
    };
    // Some changes find no file, or one too many.
    let _ = match random[1] % 9 {
        0 | 1 => open().write_all_at(&noise(seed, position(1) % 9_000), position(2) as u64),
        2 => open().write_all_at(&noise(seed % 3, position(1)), position(2) as u64),
        3 => open().write_all_at(&vec![0; position(1)], position(2) as u64),
        4 => open().set_len(position(1) as u64),
        5 => fs::rename(path(0), path(2)),
        6 => fs::hard_link(path(0), path(2)),
        7 => {
            std::os::unix::fs::symlink(seed.to_string(), top.join(format!("link{}", random[0] % 3)))
        }
        _ => fs::remove_file(path(0)),
    };
}

#[test]
fn each_night_has_its_instant_whatever_changes_before_it_or_during_it() {
    let files = Arc::default();
    let mut fleet = Fleet::new("own", "last=3");
    let top = fleet.volume.path().to_owned();
    let mut seeds = 0..;
    for _ in 0..60 {
        let mut changes = || seeds.by_ref().take(4).for_each(|seed| change(&top, seed));
        changes();
        fleet.busy_night(&files, &mut changes).unwrap();
        fleet.backups(&files);
    }
    assert!(fleet.backups(&files).ends_with(&[58, 59, 60]));
    assert_eq!(orphans(&files), [""; 0]);
}

#[test]
fn a_night_sends_and_stores_only_the_pieces_that_have_changed() {
    let files = Arc::<Memory>::default();
    let mut fleet = Fleet::new("own", "last=2");
    fleet.write("database", 1, 9 * MB);
    fleet.write("photo", 2, MB);
    fleet.night(&files).unwrap();
    let first = files.disk().bytes();
    let database = File::options()
        .write(true)
        .open(fleet.volume.path().join("database"))
        .unwrap();
    database.write_all_at(b"a sale", 5_000_000).unwrap();
    fs::rename(
        fleet.volume.path().join("photo"),
        fleet.volume.path().join("moved"),
    )
    .unwrap();
    fleet
        .busy_night(&files, &mut || {
            database.write_all_at(b"another", 70).unwrap()
        })
        .unwrap();
    assert!(fleet.sent < PIECE_BYTES + 20_000, "{}", fleet.sent);
    let added = files.disk().bytes() - first;
    assert!(added < 2 * PIECE_BYTES + 20_000, "{added}");
    assert_eq!(fleet.backups(&files), [1, 2]);

    // The room of expired backups returns.
    for seed in 3..9 {
        fleet.write("database", seed, 9 * MB);
        fleet.night(&files).unwrap();
    }
    assert!(
        files.disk().bytes() < first + 10 * MB,
        "{}",
        files.disk().bytes()
    );
    assert_eq!(fleet.backups(&files), [7, 8]);
}

#[test]
fn a_night_that_fails_at_any_request_loses_nothing_and_leaves_nothing() {
    let before = Arc::<Memory>::default();
    let mut fleet = Fleet::new("own", "last=2");
    // The next night prunes, and must copy the small file out of a pack.
    fleet.write("stays", 0, 1_000);
    for seed in 1..=3 {
        fleet.write("changes", seed, 500_000);
        if seed < 3 {
            fleet.night(&before).unwrap();
        }
    }
    let counted = before.copy();
    fleet.night(&counted).unwrap();
    let requests = counted.disk().requests;
    // The first requests only look for the other series.
    for first in (0..2).chain(2 * SERIES_MAX..requests) {
        for (fault, last) in [
            (Fault::Refused, first),
            (Fault::Unanswered, first),
            (Fault::Unanswered, usize::MAX),
            (Fault::Torn, first),
            (Fault::Absent, first),
        ] {
            let case = format!("{fault:?} from {first} to {last}");
            println!("{case}");
            let files = before.copy();
            files.disk().failing = Some((fault, first..=last));
            let result = fleet.night(&files);
            files.disk().failing = None;
            let numbers = fleet.backups(&files);
            assert!(
                numbers == [2, 3] || numbers == [1, 2] && result.is_err(),
                "{case}: {numbers:?}"
            );
            fleet.night(&files).unwrap();
            assert_eq!(fleet.backups(&files).len(), 2, "{case}");
            assert_eq!(orphans(&files), [""; 0], "{case}");
            fleet.instants.truncate(2);
        }
    }
}

#[test]
fn the_next_attempt_uploads_only_what_a_failed_one_has_not() {
    let files = Arc::<Memory>::default();
    let mut fleet = Fleet::new("own", "last=2");
    fleet.write("film", 1, 14 * MB);
    files.disk().capacity = Some(12 * MB);
    fleet.night(&files).err().unwrap();
    files.disk().capacity = None;
    let writer = fleet.night(&files).unwrap();
    assert!(writer.series().index().versions[0].added_bytes() < 8 * MB as u64);
    assert_eq!(fleet.backups(&files), [1]);
}

#[test]
fn the_next_night_frees_what_a_failed_one_has_uploaded_in_vain() {
    let files = Arc::<Memory>::default();
    files.disk().capacity = Some(16 * MB);
    let mut fleet = Fleet::new("own", "last=7");
    fleet.write("database", 1, MB);
    fleet.night(&files).unwrap();
    fleet.write("film", 2, 30 * MB);
    fleet.night(&files).err().unwrap();
    fs::remove_file(fleet.volume.path().join("film")).unwrap();
    fleet.night(&files).unwrap();
    assert!(files.disk().bytes() < 5 * MB);
    assert_eq!(fleet.backups(&files), [1, 2]);
}

#[test]
fn a_full_destination_gives_up_its_oldest_backups_but_none_in_vain() {
    let files = Arc::<Memory>::default();
    files.disk().capacity = Some(22 * MB);
    let mut fleet = Fleet::new("own", "last=7");
    for seed in 1..=6 {
        fleet.write("database", seed, 6 * MB);
        let writer = fleet.night(&files).unwrap();
        let expected = (seed > 3).then(|| format!("1.{}", seed - 3));
        assert_eq!(writer.findings().given_up, expected.as_slice());
    }
    assert_eq!(fleet.backups(&files), [4, 5, 6]);
    fleet.write("photos", 7, 30 * MB);
    fleet.night(&files).err().unwrap();
    assert_eq!(fleet.backups(&files), [4, 5, 6]);
    fs::remove_file(fleet.volume.path().join("photos")).unwrap();
    fleet.write("database", 7, 19 * MB);
    assert_eq!(
        fleet.night(&files).err().unwrap().kind(),
        io::ErrorKind::StorageFull
    );
    assert!(fleet.backups(&files).contains(&6));
    // What the failed night has left makes way for the next one.
    fleet.write("database", 8, 6 * MB);
    fleet.night(&files).unwrap();

    // These backups share all of their data.
    let files = Arc::<Memory>::default();
    (0..3).for_each(|_| drop(fleet.night(&files).unwrap()));
    let used = files.disk().bytes();
    files.disk().capacity = Some(used + 100_000);
    fleet.write("film", 9, MB);
    fleet.night(&files).err().unwrap();
    assert_eq!(fleet.backups(&files), [1, 2, 3]);
}

#[test]
fn a_destination_that_deletes_nothing_still_gets_each_night() {
    let files = Arc::<Memory>::default();
    files.disk().refuses_deletes = true;
    let mut fleet = Fleet::new("own", "last=1");
    for seed in 1..=3 {
        fleet.write("database", seed, MB);
        let refusal = fleet.night(&files).err().map(|error| error.to_string());
        assert_eq!(refusal.as_deref(), (seed > 1).then_some("it is locked"));
        assert_eq!(fleet.backups(&files), [seed as u64]);
    }
    files.disk().refuses_deletes = false;
    fleet.night(&files).unwrap();
    assert_eq!(orphans(&files), [""; 0]);
    assert!(files.disk().bytes() < 4 * MB);
}

#[test]
fn damage_to_any_file_is_harmless_or_noticed_and_the_next_night_repairs_it() {
    let stored = Arc::<Memory>::default();
    let mut fleet = Fleet::new("own", "last=7");
    fleet.write("database", 1, 5 * MB);
    fleet.night(&stored).unwrap();
    let names: Vec<String> = stored.disk().files.keys().cloned().collect();
    for name in names {
        for damage in ["altered", "deleted", "unreadable"] {
            let files = stored.copy();
            let mut bytes = stored.disk().files[&name].to_vec();
            bytes[30] ^= 1;
            match damage {
                "altered" => drop(files.disk().files.insert(name.clone(), bytes.into())),
                "deleted" => drop(files.disk().files.remove(&name)),
                _ => files.disk().bad_sector = Some(name.clone()),
            }
            let is_pack = name.contains("/data/");
            let series = find(files.copy()).unwrap().series.remove(0);
            let read = fleet.check(&series, &series.index().versions[0]);
            assert!(read.is_ok() || is_pack, "{name}");
            // The night that finds the damage ends early, and the next one must still tell of it.
            let mut cut = fleet.writer(&files).unwrap();
            cut.prepare(PHRASE, WallTime(0)).unwrap();
            cut.check_in_turn().unwrap();
            let mut writer = fleet.night(&files).unwrap();
            let lacking = writer.damaged_backups().unwrap();
            assert_eq!(
                writer.findings().damaged_files,
                usize::from(is_pack),
                "{name}"
            );
            // The full pack has only pieces of the database, and so nothing that the second night lacks.
            assert!(
                lacking.is_empty() || stored.disk().files[&name].len() < 3 * MB,
                "{name}"
            );
            let series = find(files.clone()).unwrap().series.remove(0);
            for version in &series.index().versions {
                let is_named = lacking.contains(&series.name_of(version));
                assert_eq!(fleet.check(&series, version).is_err(), is_named, "{name}");
            }
            assert!(!lacking.contains(&"1.2".to_owned()), "{name}");
        }
    }
}

#[test]
fn a_pruning_that_meets_damage_deletes_nothing_and_has_it_found() {
    let files = Arc::<Memory>::default();
    let mut fleet = Fleet::new("own", "last=1");
    fleet.write("stays", 0, 100_000);
    fleet.write("changes", 1, MB);
    fleet.night(&files).unwrap();
    fleet.write("changes", 2, MB);
    let mut writer = fleet.writer(&files).unwrap();
    fleet.attempt(&mut writer, &mut || {}).unwrap();
    let names: Vec<String> = files.disk().files.keys().cloned().collect();
    let mut refusals = 0;
    for name in names.iter().filter(|name| name.contains("/data/")) {
        // The server does not have the file while the pruning runs.
        let files = files.copy();
        let pack = files.disk().files.remove(name).unwrap();
        let pruned = fleet.writer(&files).unwrap().tidy_up();
        files.disk().files.insert(name.clone(), pack);
        assert_eq!(fleet.backups(&files), [2], "{name}");
        assert_eq!(files.has("1/suspect").unwrap(), pruned.is_err(), "{name}");
        refusals += usize::from(pruned.is_err());
    }
    // The new trees, and the old pack that has the file which stays.
    assert!(refusals >= 2, "{refusals}");
}

#[test]
fn a_restore_point_stays_and_shows_which_volumes_have_changed() {
    let files = Arc::<Memory>::default();
    let mut fleet = Fleet::new("own", "last=2");
    fleet.points = vec!["1.1".to_owned()];
    fleet.write("database", 1, 1_000);
    for _ in 0..3 {
        fleet.night(&files).unwrap();
        // The stamp of the file changes, and nothing else.
        let path = fleet.volume.path().join("database");
        fs::set_permissions(&path, path.metadata().unwrap().permissions()).unwrap();
    }
    fleet.write("database", 2, 1_000);
    let writer = fleet.night(&files).unwrap();
    assert_eq!(fleet.backups(&files), [1, 3, 4]);
    let archive = Archive::open(writer.series()).unwrap();
    let snapshot = |place: usize| {
        archive
            .snapshot(&writer.series().index().versions[place])
            .unwrap()
            .unwrap()
    };
    assert!(snapshot(0).has_same_files(0, &snapshot(1), 0).unwrap());
    assert!(!snapshot(0).has_same_files(0, &snapshot(2), 0).unwrap());
}

#[test]
fn a_fleet_changes_only_its_own_series_or_that_of_the_one_that_it_has_replaced() {
    let files = Arc::<Memory>::default();
    let mut other = Fleet::new("other", "last=7");
    other.write("theirs", 0, 1_000);
    other.night(&files).unwrap();
    let theirs = files.disk().files.clone();
    let mut own = Fleet::new("own", "last=1");
    for seed in 1..=3 {
        own.write("ours", seed, MB);
        own.night(&files).unwrap();
    }
    assert!(
        theirs
            .iter()
            .all(|(name, bytes)| files.disk().files[name] == *bytes)
    );
    let stranger = Found::read(files.clone(), &Passphrase::new(b"wrong")).unwrap();
    assert_eq!(stranger.closed, [1, 2]);
    assert_eq!(
        stranger
            .series_of("own", "", "wrong", NonZeroU32::MIN)
            .unwrap()
            .number(),
        3
    );

    // Of a card and its clone, only the writer that started last can store a backup.
    let mut clone = own.writer(&files).unwrap();
    clone.prepare(PHRASE, WallTime(0)).unwrap();
    own.night(&files).unwrap();
    own.attempt(&mut clone, &mut || {}).unwrap_err();

    own.former = std::mem::replace(&mut own.id, "new");
    let writer = own.night(&files).unwrap();
    assert!(writer.series().index().versions[0].added_bytes() < 10_000);
    assert_eq!(own.backups(&files), [5]);
    assert_eq!(other.backups(&files), [1]);

    // A series without its index is still a repository for restic.
    files
        .disk()
        .files
        .retain(|name, _| !name.starts_with("1/index"));
    assert_eq!(other.writer(&files).unwrap().series().number(), 3);
}

#[test]
fn a_series_of_0_5_0_goes_on_and_its_backups_expire() {
    let files = Arc::<Memory>::default();
    for entry in fs::read_dir(skep_compat::path("format1/destination/skep-backups/1")).unwrap() {
        let entry = entry.unwrap();
        files
            .put(
                &format!("1/{}", entry.file_name().display()),
                &fs::read(entry.path()).unwrap(),
            )
            .unwrap();
    }
    let older: Vec<String> = files.disk().files.keys().cloned().collect();
    let mut fleet = Fleet::new("own", "last=2");
    fleet.write("database", 1, 1_000);
    assert_is_the_night_of_format_1(fleet.night(&files).unwrap().series());
    for name in INDEX_NAMES {
        assert!(files.disk().files[&format!("1/{name}")].starts_with(b"skep-backups-2\n"));
    }
    fleet.keep = Keep::NEWEST;
    fleet.night(&files).unwrap();
    assert_eq!(fleet.backups(&files), [3]);
    assert!(
        older
            .iter()
            .all(|name| name.contains("index") || !files.has(name).unwrap())
    );
}

#[test]
fn reads_format_2() {
    const FIXTURE: &str = "format1/destination-2";
    let path = skep_compat::path(FIXTURE);
    if skep_compat::should_record(FIXTURE) {
        let files = Arc::<Memory>::default();
        let mut writer = Fleet::new("own", "last=1").writer(&files).unwrap();
        writer.prepare(PHRASE, WallTime(0)).unwrap();
        let mut archive = Vec::new();
        let mut tar = TarWriter::new(&mut archive, Format::Ustar);
        tar.append(
            &Entry::file("sales", 400_000),
            "1\n".repeat(200_000).as_bytes(),
        )
        .unwrap();
        tar.finish().unwrap();
        let mut draft = Draft::new(
            &mut writer,
            sections::Index {
                volumes: vec![SavedVolume::named("db")],
                ..Default::default()
            },
        );
        draft.add_tar(0, &mut &archive[..]).unwrap();
        draft
            .commit(
                b"state",
                Version {
                    is_complete: true,
                    ..Version::default()
                },
            )
            .unwrap();
        for (name, bytes) in files
            .disk()
            .files
            .iter()
            .filter(|(name, _)| !name.ends_with("reserve"))
        {
            Directory::new(&path).put(name, bytes).unwrap();
        }
    }
    let series = find(Arc::new(Directory::new(&path)))
        .unwrap()
        .series
        .remove(0);
    let snapshot = Archive::open(&series)
        .unwrap()
        .snapshot(&series.index().versions[0])
        .unwrap()
        .unwrap();
    assert_eq!(snapshot.state().unwrap(), b"state");
    let mut sections = snapshot.sections(&BTreeMap::new());
    sections.next_section().unwrap();
    let output = tempfile::tempdir().unwrap();
    unpack::recording(
        &mut sections,
        &[("db".to_owned(), output.path().join("db"))].into(),
        &|_, _| Ok(()),
    )
    .unwrap();
    assert!(fs::read_to_string(output.path().join("db/sales")).unwrap() == "1\n".repeat(200_000));
}
