//! Restore points through random changes, promotions, older versions and full disks.

use super::disks::{Disk, run};
use super::*;
use skep_model::replication::PointLabel;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

/// The type, mode, owner and content of each name but a socket's.
pub(super) type Files = BTreeMap<PathBuf, String>;

fn files(dir: &Path) -> Files {
    let paths = NAMES.iter().flat_map(|name| trees::paths(&dir.join(name)));
    let described = paths.filter_map(|path| {
        let stat = path.symlink_metadata().unwrap();
        let content = stat
            .is_file()
            .then(|| blake3::hash(&fs::read(&path).unwrap()));
        let text = format!(
            "{:o} {} {content:?} {:?}",
            stat.mode(),
            stat.uid(),
            path.read_link().ok()
        );
        (!stat.file_type().is_socket()).then(|| (path.strip_prefix(dir).unwrap().to_owned(), text))
    });
    described.collect()
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Makes a point of the last round, which must have the primary's files, and returns those.
pub(super) fn add(pair: &Pair, name: &str) -> Files {
    let label = PointLabel {
        name: name.to_owned(),
        ..PointLabel::default()
    };
    add_labelled(pair, &label)
}

fn add_labelled(pair: &Pair, label: &PointLabel) -> Files {
    let volumes = BTreeSet::from(NAMES.map(str::to_owned));
    pair.store.add_point(&volumes, label, soon()).unwrap();
    files(&pair.primary)
}

/// Unpacks both volumes with GNU tar.
fn unpack(mut write: impl FnMut(&str, &mut Vec<u8>) -> io::Result<()>) -> io::Result<Files> {
    let dir = tempfile::tempdir().unwrap();
    for volume in NAMES {
        let mut tar = Vec::new();
        write(volume, &mut tar)?;
        fs::write(dir.path().join("tar"), tar).unwrap();
        run(
            dir.path(),
            &format!("mkdir {volume} && tar -xpf tar --numeric-owner -C {volume}"),
        );
    }
    Ok(files(dir.path()))
}

fn try_read(pair: &Pair, point: &str) -> io::Result<Files> {
    unpack(|volume, tar| pair.store.open_point(volume, point)?.write_tar(tar))
}

#[track_caller]
pub(super) fn read(pair: &Pair, point: &str) -> Files {
    try_read(pair, point).unwrap()
}

fn names(pair: &Pair) -> Vec<String> {
    let points = pair.store.points("a").unwrap().into_iter();
    let ordered = points.filter(|point| point.label.cause.is_empty());
    ordered.map(|point| point.label.name).collect()
}

#[test]
#[ignore = "needs root"]
fn every_point_has_the_files_of_its_instant() {
    for seed in 1..=3 {
        let mut pair = Pair::new();
        let mut random = Random { state: seed };
        let mut expected = BTreeMap::new();
        for round in 0..24 {
            random.mutate(&pair.primary.clone(), 20);
            pair.round().unwrap();
            match random.below(4) {
                0 => drop(expected.insert(round.to_string(), add(&pair, &round.to_string()))),
                // The point of an export is merged into the one before it.
                1 => {
                    let read =
                        unpack(|name, tar| pair.store.open_replica(name, soon())?.write_tar(tar));
                    assert_eq!(read.unwrap(), files(&pair.primary));
                    let open = pair.store.open_replica("a", soon()).unwrap();
                    std::mem::forget(open);
                }
                2 => pair.restart(EPOCH),
                _ => {}
            }
        }
        pair.restart(EPOCH);
        pair.store.tend_points().unwrap();
        assert!(expected.len() > 2);
        for (name, files) in &expected {
            assert_eq!(&read(&pair, name), files, "seed {seed}, point {name}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_point_takes_only_the_blocks_that_changed_and_outlasts_repairs() {
    let mut pair = Pair::new();
    patch(&pair.path("a/db"), 0, 8 * MB);
    patch(&pair.path("a/cold"), 0, MB);
    pair.sync();
    let expected = add(&pair, "first");
    for _ in 0..3 {
        (0..100).for_each(|block| patch(&pair.path("a/db"), block * 65_536, 10));
        pair.sync();
    }
    patch(&pair.stored(MB), 5000, 8);
    assert_fails(try_read(&pair, "first"), "copy of the file is damaged");
    pair.check = Check::Contents;
    pair.sync();
    assert_eq!(read(&pair, "first"), expected);
    let bytes = pair.store.points("a").unwrap().pop().unwrap().bytes;
    assert!((100 * 4096..110 * 4096).contains(&bytes), "{bytes}");
}

#[test]
#[ignore = "needs root"]
fn rounds_go_on_while_a_replica_is_read() {
    /// Runs a round that rewrites the file after each part of the archive.
    struct Disturbing<'a> {
        tar: &'a mut Vec<u8>,
        round: &'a mut dyn FnMut(),
    }
    impl Write for Disturbing<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            (self.round)();
            self.tar.write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut pair = Pair::new();
    let path = pair.path("a/db");
    pair.sync();
    patch(&path, 0, MB);
    pair.sync();
    let expected = files(&pair.primary);
    let Pair { store, sources, .. } = &mut pair;
    let store = &*store;
    let mut round = || {
        patch(&path, 0, MB);
        let (mut socket, mut other) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || store.receive_round(&mut other, &|_, _| Ok(())).unwrap());
            let progress = Progress::default();
            send_round(
                sources,
                &mut socket,
                &mut fuzz::NoWriters,
                Check::Timestamps,
                &progress,
            )
            .unwrap();
        });
    };
    let round = &mut round;
    let read = unpack(|name, tar| {
        store
            .open_replica(name, soon())?
            .write_tar(&mut Disturbing { tar, round })
    });
    assert_eq!(read.unwrap(), expected);
}

#[test]
#[ignore = "needs root"]
fn points_outlast_the_promotion_of_their_replica() {
    // The larger volume's unchanged file is copied only after its tasks have started.
    for cold_bytes in [10, 2 * MB] {
        let mut pair = Pair::new();
        patch(&pair.path("a/db"), 0, 300_000);
        patch(&pair.path("a/cold"), 0, cold_bytes);
        pair.sync();
        let expected = add(&pair, "old");
        patch(&pair.path("a/db"), 0, 10);
        pair.sync();
        for name in NAMES {
            let data = pair.path("promoted").join(name);
            pair.store.build_tree(name, &data).unwrap();
            let witnesses = pair.path("promoted/witnesses");
            pair.store
                .release_promoted(name, &data, EPOCH, &witnesses)
                .unwrap();
        }
        assert!(pair.store.list().is_empty());
        patch(&pair.path("promoted/a/db"), 0, 300_000);
        let is_shared = pair.path("promoted/a/cold").metadata().unwrap().nlink() > 1;
        assert_eq!(is_shared, cold_bytes > MB);
        pair.restart(EPOCH);
        pair.store.tend_points().unwrap();
        patch(&pair.path("promoted/a/cold"), 0, 10);
        assert_eq!(read(&pair, "old"), expected);

        pair.store
            .set_keep(NAMES.map(|name| (name.to_owned(), 0)).into());
        pair.store.tend_points().unwrap();
        assert!(pair.store.point_counts().is_empty());
        assert_eq!(
            fs::read_dir(pair.replica.join(".retired")).unwrap().count(),
            0
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_new_primary_finds_the_replicas_content_in_a_point() {
    let mut pair = Pair::new();
    pair.sync();
    patch(&pair.path("a/sale"), 0, 10);
    pair.sync();
    let expected = files(&pair.primary);
    fs::remove_file(pair.path("a/sale")).unwrap();
    pair.restart(Epoch {
        number: 2,
        id: 2,
        ..EPOCH
    });
    pair.sync();
    let point = pair.store.points("a").unwrap().pop().unwrap().label;
    assert_eq!(point.cause, "before epoch 2");
    assert_eq!(read(&pair, &point.name), expected);
}

#[test]
#[ignore = "needs root"]
fn a_commit_of_a_version_without_points_ends_them() {
    let mut pair = Pair::new();
    pair.sync();
    add(&pair, "old");
    let head = pair.replica.join("a/head");
    let mut bytes = fs::read(&head).unwrap();
    // That version stores the head without its last byte.
    bytes.truncate(bytes.len() - 33);
    bytes.extend(*blake3::hash(&bytes).as_bytes());
    fs::write(&head, bytes).unwrap();
    pair.restart(EPOCH);
    assert!(names(&pair).is_empty());
    assert_eq!(pair.sync().sent, 0);
}

#[test]
#[ignore = "needs root"]
fn points_keep_to_their_share_and_give_way_to_rounds() {
    let disk = Disk::new("mkfs.ext4 -b 4096 -m 0", 64);
    let mut pair = Pair::on(None, Some(&disk.path));
    let mut expected = Files::new();
    for number in 0..8 {
        patch(&pair.path("a/db"), 0, 4 * MB);
        pair.round().unwrap();
        expected = add(&pair, &number.to_string());
    }
    patch(&pair.path("a/db"), 0, 4 * MB);
    pair.round().unwrap();
    assert_eq!(names(&pair), ["5", "6", "7"]);
    assert_eq!(read(&pair, "7"), expected);
    patch(&pair.path("a/large"), 0, 40 * MB);
    pair.round().unwrap();
    assert!(names(&pair).len() < 2);
}

#[test]
#[ignore = "needs root"]
fn the_point_before_a_release_stays_on_a_disk_that_something_else_has_filled() {
    let disk = Disk::new("mkfs.ext4 -b 4096 -m 0", 64);
    let mut pair = Pair::on(None, Some(&disk.path));
    patch(&pair.path("a/db"), 0, MB);
    pair.round().unwrap();
    add(&pair, "older");
    let label = PointLabel {
        name: "release".into(),
        release: Some(skep_model::replication::ReleaseStep {
            stack: "shop".into(),
            from: 1,
            to: 2,
        }),
        ..PointLabel::default()
    };
    let expected = add_labelled(&pair, &label);
    patch(&pair.path("a/db"), 0, 10);
    pair.round().unwrap();

    let free = rustix::fs::statvfs(&disk.path).unwrap();
    let filler = vec![1; (free.f_bavail * free.f_frsize) as usize - MB as usize];
    std::fs::write(disk.path.join("filler"), filler).unwrap();
    pair.store.tend_points().unwrap();
    assert_eq!(names(&pair), ["release"]);
    assert_eq!(read(&pair, "release"), expected);
}

#[test]
#[ignore = "needs root"]
fn a_recording_replays_to_the_same_volumes() {
    let mut pair = Pair::new();
    let mut random = Random { state: 5 };
    (0..5).for_each(|_| random.mutate(&pair.primary, 20));
    patch(&pair.path("a/db"), 0, 2 * MB);
    let path = pair.path("a/db");
    let mut freezer = Freezer {
        writers: Writers {
            before_freeze: Box::new(|| patch(&path, MB, 10)),
            ..Writers::default()
        },
        trace: &pair.trace,
        read_before_freeze: 0,
    };
    let mut recording = Vec::new();
    record_round(
        &mut pair.sources,
        Default::default(),
        &mut recording,
        &mut freezer,
    )
    .unwrap();
    let cut = &recording[..recording.len() / 2];
    assert!(replay_round(&Store::open(&pair.path("cut")).unwrap(), &mut &*cut).is_err());
    assert_eq!(replay_round(&pair.store, &mut &*recording).unwrap(), NAMES);
    pair.assert_holds(&originals(&pair.primary));
}

#[test]
#[ignore = "needs root"]
fn a_recording_without_room_for_hashes_has_each_change() {
    for limit in [0, u64::MAX] {
        let mut pair = Pair::new();
        let sources = std::mem::take(&mut pair.sources).into_iter();
        pair.sources = sources
            .map(|source| source.with_hash_limit(limit))
            .collect();
        let paths =
            ["a/same", "a/patched", "a/cut", "a/grown", "a/holed"].map(|name| pair.path(name));
        paths.iter().for_each(|path| patch(path, 0, 2 * MB));
        let [_, patched, cut, grown, holed] = &paths;
        let change = || {
            patch(patched, MB, 10);
            disk::open_rw(cut).unwrap().set_len(100).unwrap();
            patch(grown, 3 * MB, 10);
            let holed = disk::open_rw(holed).unwrap();
            holed
                .set_len(MB)
                .and_then(|()| holed.set_len(2 * MB))
                .unwrap();
        };
        let mut freezer = Freezer {
            writers: Writers {
                before_freeze: Box::new(change),
                ..Writers::default()
            },
            trace: &pair.trace,
            read_before_freeze: 0,
        };
        let mut recording = Vec::new();
        record_round(
            &mut pair.sources,
            Default::default(),
            &mut recording,
            &mut freezer,
        )
        .unwrap();
        assert_eq!(recording.len() as u64 > 11 * MB, limit == 0);
        replay_round(&pair.store, &mut &*recording).unwrap();
        pair.assert_holds(&originals(&pair.primary));
    }
}

/// Gives the replica a recording's frames, and takes its replies.
struct Player<'a> {
    input: &'a mut dyn std::io::Read,
}

impl std::io::Read for Player<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        self.input.read(bytes)
    }
}

impl std::io::Write for Player<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Makes the volumes of a recording replicas in an empty `store`, and returns their names.
fn replay_round(store: &Store, input: &mut dyn std::io::Read) -> std::io::Result<Vec<String>> {
    let received = store.receive_round(&mut Player { input }, &|_, _| Ok(()))?;
    Ok(received.volumes)
}
