//! Tests what a release does to a volume in which the application has been at work.

use super::*;

/// Applies `PATH=TEXT`, `PATH>TARGET` and `-PATH`.
fn edit(dir: &Path, edits: &str) {
    fs::create_dir_all(dir).unwrap();
    for word in edits.split_whitespace() {
        if let Some((path, text)) = word.split_once('=') {
            fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            fs::write(dir.join(path), text).unwrap();
        } else if let Some((path, target)) = word.split_once('>') {
            symlink(target, dir.join(path)).unwrap();
        } else {
            let path = dir.join(&word[1..]);
            fs::remove_file(&path)
                .or_else(|_| fs::remove_dir_all(&path))
                .unwrap();
        }
    }
}

fn show(dir: &Path) -> String {
    let all = list(&Inode::open(dir).unwrap(), "".as_ref()).unwrap();
    let words = all.into_iter().filter_map(|(path, it)| match it.content {
        Content::Dir => None,
        Content::Link(target) => Some(format!("{}>{}", path.display(), target.display())),
        Content::File { .. } => Some(format!(
            "{}={}",
            path.display(),
            fs::read_to_string(dir.join(&path)).unwrap()
        )),
    });
    words.collect::<Vec<_>>().join(" ")
}

const NAME: &str = "shop_skep-project.top";

/// A node's volumes. The releases lie in the project volume's directory, beside its data.
struct TestVolume {
    _root: tempfile::TempDir,
    dir: PathBuf,
}

impl TestVolume {
    fn path(&self) -> &Path {
        &self.dir
    }
}

fn volume() -> TestVolume {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join(NAME);
    edit(&dir.join(DATA), "");
    TestVolume { _root: root, dir }
}

/// Reads the volumes from the disk, as a new agent does.
fn volumes(dir: &Path) -> Volumes {
    Volumes::open(dir.parent().unwrap()).unwrap()
}

/// Returns the end of the name, and the files, of each volume that was set aside.
fn show_aside(dir: &Path) -> Vec<String> {
    let volumes = volumes(dir);
    let shown = volumes.list().into_iter().filter_map(|volume| {
        let end = volume.name.strip_prefix("shop.top.skep-aside.")?;
        Some(format!("{end}: {}", show(&volumes.path(&volume.name))))
    });
    shown.collect()
}

fn update(dir: &Path, top: &str, release: &str) -> Result<String> {
    let held_back = volumes(dir).update_project(
        NAME,
        top.as_ref(),
        Some(&dir.join(release)),
        &|| (0, 0),
        &mut Vec::new(),
    )?;
    Ok(held_back
        .iter()
        .map(|it| it.strip_prefix(top).unwrap().to_str().unwrap())
        .collect::<Vec<_>>()
        .join(" "))
}

#[test]
fn a_file_replaces_the_directory_that_stood_in_for_it_unless_that_has_files() {
    for (application, expected, held_back) in [
        ("", "settings.json=new", 0),
        ("settings.json/kept=x", "settings.json/kept=x", 1),
    ] {
        let volume = volume();
        let dir = volume.path();
        edit(dir, "release=new");
        let update = |source: Option<&Path>| {
            let top = Path::new("settings.json");
            let owner = owner_of(&Inode::open(dir).unwrap());
            volumes(dir)
                .update_project(NAME, top, source, &|| owner, &mut Vec::new())
                .unwrap()
        };
        update(None);
        edit(&dir.join(DATA), application);
        assert_eq!(update(Some(&dir.join("release"))).len(), held_back);
        assert_eq!(show(&dir.join(DATA)), expected);
    }
}

#[test]
fn a_release_changes_only_what_the_application_left_alone() {
    for (first, application, second, expected, held_back) in [
        ("a=1 d/b=1", "", "a=2 c=2", "a=2 c=2", ""),
        (
            "a=1 b=1",
            "a=x db=\0",
            "a=2 b=2 c=2",
            "a=x b=2 c=2 db=\0",
            "a",
        ),
        ("a=1 b=1", "a=x -b", "a=1 b=1", "a=x", ""),
        ("a=1 d/b=1", "a=x d/c=x", "", "a=x d/c=x", ""),
        ("a=1", "b=x", "a=1 b=2", "a=1 b=x", "b"),
        ("a=1 d/b=1", "", "a/b=2 d=2", "a/b=2 d=2", ""),
        ("", "d/a=x", "b=2", "b=2 d/a=x", ""),
        ("a=1", "d/a=x", "a=2 d/b=2", "a=2 d/a=x d/b=2", ""),
        ("", "a=x", "a=x b=2", "a=x b=2", ""),
        ("", "a=x", "a=2 b=2", "a=x", "a b"),
        ("", "d/a=x", "b=2 d/a=2", "d/a=x", "b d/a"),
        ("", "db=\0", "b=2 db-wal=\0", "b=2 db=\0", "db-wal"),
        ("", "a=x", "CURRENT=2 b=2", "a=x", "CURRENT b"),
        ("", "PG_VERSION=x", "b=2", "PG_VERSION=x", "b"),
        (
            "PG_VERSION=1 d/a=1",
            "",
            "PG_VERSION=1 d/b=2",
            "PG_VERSION=1 d/a=1",
            "d/b",
        ),
        ("db=\0a", "db-wal=\0", "db=\0b", "db=\0a db-wal=\0", "db"),
        ("db=\0a", "db-wal=x", "db=\0b", "db=\0a db-wal=x", "db"),
        ("cert=\0a", "lock=7", "cert=\0b", "cert=\0b lock=7", ""),
        ("d/png=\0a", "log=x", "d/png=\0b", "d/png=\0b log=x", ""),
        (
            "d/a=1",
            "-d d>../../out",
            "d/a=2 d/b=2",
            "d>../../out",
            "d/a d/b",
        ),
        ("a=1", "-a a>../../out/a", "a=2", "a>../../out/a", "a"),
        ("d>../../out", "", "d/a=2", "d/a=2", ""),
    ] {
        let volume = volume();
        let dir = volume.path();
        let case = [first, application, second];
        for (name, edits) in [("1", first), ("2", second), ("out", "a=1")] {
            edit(&dir.join(name), edits);
        }
        assert_eq!(update(dir, "top", "1").unwrap(), "", "{case:?}");
        edit(&dir.join("_data/top"), application);
        for _ in 0..2 {
            assert_eq!(update(dir, "top", "2").unwrap(), held_back, "{case:?}");
            assert_eq!(show(&dir.join("_data/top")), expected, "{case:?}");
        }
        assert_eq!(show(&dir.join("out")), "a=1", "{case:?}");
    }
}

/// Returns a moment that no file's time equals, although those are coarse.
fn moment() -> skep_model::WallTime {
    let tick = std::time::Duration::from_millis(20);
    std::thread::sleep(tick);
    let now = crate::time::now();
    std::thread::sleep(tick);
    now
}

fn fetch(dir: &Path, name: &str, text: &str) {
    let files = [(Path::new("top").join(name), Digest::of(text.as_bytes()))];
    volumes(dir).record_fetched(NAME, files.into()).unwrap();
}

#[test]
fn only_what_others_have_written_in_a_period_is_listed() {
    let volume = volume();
    let dir = volume.path();
    let top = dir.join("_data/top");
    edit(&top, "old=x kept=x dump=x pg/PG_VERSION=x idle/CURRENT=x");
    fetch(dir, "dump", "x");
    let start = moment();
    release(dir, 1, "packed=1").unwrap();
    edit(
        &top,
        "old=y dump=y d/new=y pg/a=y pg/d/b=y link>old inner/a=y",
    );
    let period = written::Period {
        start,
        end: moment(),
    };
    edit(&top, "later=z");
    let list = |top: &str| {
        let listed = volumes(dir).list_written(NAME, top.as_ref(), &["top/inner".into()], period);
        let files = listed.unwrap().unwrap().into_iter();
        files
            .map(|file| format!("{} {:?}", file.path.display(), file.writing))
            .collect::<Vec<_>>()
    };
    let expected = [
        "top/d/new Created",
        "top/dump Created",
        "top/link Special",
        "top/old Changed",
        "top/pg Database",
    ];
    assert_eq!(list("top"), expected);
    assert_eq!(list(""), expected);
    assert_eq!(list("top/old"), ["top/old Changed"]);
}

#[test]
fn a_fetched_file_takes_the_owners_edits_and_is_otherwise_left_alone() {
    for (application, releases, expected, held_back) in [
        ("", ["a=x", "b=2"], "a=x b=2", ""),
        ("", ["a=x", "a=2"], "a=2", ""),
        ("", ["a=2", "a=3"], "a=3", ""),
        ("a=y", ["a=x", "a=x b=2"], "a=y b=2", ""),
        ("a=y", ["a=x", "a=2"], "a=y", "a"),
    ] {
        let volume = volume();
        let dir = volume.path();
        let top = dir.join("_data/top");
        edit(&top, "a=x");
        fetch(dir, "a", "x");
        edit(&top, application);
        assert_eq!(release(dir, 1, releases[0]).unwrap(), "", "{releases:?}");
        assert_eq!(release(dir, 2, releases[1]).unwrap(), held_back);
        assert_eq!(show(&top), expected, "{releases:?}");
    }
}

#[test]
fn an_interrupted_update_is_completed() {
    const FILES: &str = "a=1 db/PG_VERSION=1 db/b=\0";
    for done in 0..=5 {
        let volume = volume();
        let dir = volume.path();
        let top = Path::new("top");
        edit(&dir.join("1"), FILES);
        let volumes = volumes(dir);
        let mut cut = Update::open(&volumes, NAME, top).unwrap();
        let files = Inode::open(&dir.join("1")).unwrap();
        let changes = plan::plan(&cut.data, &cut.ledger, top, &list(&files, top).unwrap())
            .unwrap()
            .changes;
        cut.prepare(&files, &changes).unwrap();
        cut.commit(&changes.into_iter().take(done).collect())
            .unwrap();
        assert_eq!(update(dir, "top", "1").unwrap(), "");
        assert_eq!(show(&dir.join("_data/top")), FILES);
        assert_eq!(
            Update::open(&volumes, NAME, top)
                .unwrap()
                .stored
                .written
                .len(),
            5
        );
    }
}

/// Writes the files of a release, and updates the volume from them.
fn release(dir: &Path, number: usize, files: &str) -> Result<String> {
    edit(&dir.join(number.to_string()), files);
    update(dir, "top", &number.to_string())
}

#[test]
fn whatever_a_release_takes_out_is_set_aside() {
    let table: &[(&[&str], &[&str])] = &[
        (&["a=1", "a=1 b=2"], &[]),
        (
            &["a=1 d/png=\0 l>a", "readme=2"],
            &["removed-1: a=1 d/png=\0 l>a"],
        ),
        (
            &["a=1 b=1 c=1", "a=2 c=1"],
            &["removed-1: b=1", "replaced-1: a=1"],
        ),
        (&["a=1", "a>b"], &["replaced-1: a=1"]),
        (
            &["a=1 d/b=1", "a/b=2 d=2"],
            &["removed-1: a.before-release=1 d.before-release/b=1"],
        ),
        (
            &["a=1", "", "a=2", ""],
            &["removed-1: a=1", "removed-2: a=2"],
        ),
        (
            &["a=1 b=1", "", "a=1", ""],
            &["removed-1: a=1 b=1", "removed-2: a=1"],
        ),
        (
            &["a=1", "a=2", "a=1", "a=2", "a=1"],
            &["replaced-1: a=1", "replaced-2: a=2"],
        ),
    ];
    for (releases, expected) in table {
        let volume = volume();
        let dir = volume.path();
        for (number, files) in releases.iter().enumerate() {
            release(dir, number, files).unwrap();
            assert_eq!(show(&dir.join("_data/top")), *files);
        }
        assert_eq!(show_aside(dir), *expected, "{releases:?}");
    }
}

#[test]
fn many_releases_lose_no_file_and_make_few_volumes() {
    let volume = volume();
    let dir = volume.path();
    for number in 1..=aside::VOLUMES_MAX + 3 {
        release(dir, number, &format!("a={number}")).unwrap();
    }
    let mut expected: Vec<_> = (3..aside::VOLUMES_MAX + 3)
        .map(|number| format!("replaced-{number}: a={number}"))
        .collect();
    expected.push("replaced-older: 1/a=1 2/a=2".to_owned());
    assert_eq!(
        show_aside(dir).iter().collect::<BTreeSet<_>>(),
        expected.iter().collect()
    );
}

#[test]
fn an_interrupted_update_keeps_its_files_in_one_volume() {
    for done in 0..=3 {
        let volume = volume();
        let dir = volume.path();
        let top = Path::new("top");
        release(dir, 1, "a=1 b=1 c=1").unwrap();
        edit(&dir.join("2"), "c=2");
        let volumes = volumes(dir);
        let mut cut = Update::open(&volumes, NAME, top).unwrap();
        let files = Inode::open(&dir.join("2")).unwrap();
        let changes = plan::plan(&cut.data, &cut.ledger, top, &list(&files, top).unwrap())
            .unwrap()
            .changes;
        cut.prepare(&files, &changes).unwrap();
        cut.set_aside(&changes, false).unwrap();
        cut.commit(&changes.into_iter().take(done).collect())
            .unwrap();
        update(dir, "top", "2").unwrap();
        assert_eq!(show(&dir.join("_data/top")), "c=2");
        assert_eq!(show_aside(dir), ["removed-1: a=1 b=1", "replaced-1: c=1"]);
    }
}

#[test]
fn a_release_changes_nothing_while_the_old_files_cannot_be_set_aside() {
    let volume = volume();
    let dir = volume.path();
    release(dir, 1, "a=1").unwrap();
    // No volume can be staged below a file, as on a full disk.
    edit(dir, "../.replication=");
    let error = release(dir, 2, "b=2").unwrap_err();
    assert!(error.message.contains("cannot be set aside"), "{error}");
    assert_eq!(show(&dir.join("_data/top")), "a=1");
    edit(dir, "-../.replication");
    update(dir, "top", "2").unwrap();
    assert_eq!(show_aside(dir), ["removed-1: a=1"]);
}

#[test]
fn no_mounted_path_leaves_the_volume() {
    let volume = volume();
    let dir = volume.path();
    let out = volume.path().join("out");
    edit(dir, "1/a=1 out/b=1 _data/link>../out");
    for top in [
        "../out",
        "new/../../out",
        "link/d",
        "link/d/e",
        out.to_str().unwrap(),
    ] {
        assert!(
            !update(dir, top, "1").is_ok_and(|held_back| held_back.is_empty()),
            "{top}"
        );
        assert_eq!(fs::read_dir(&out).unwrap().count(), 1, "{top}");
    }
}

#[test]
fn the_stored_ledger_stays_readable() {
    let stored = r#"{"written":{"a":{"content":"Dir","mode":493,"owner":[0,1]},"a/b":{"content":{"File":{"size":1,"digest":"sha256:HEX","is_binary":false}},"mode":420,"owner":[0,0]}},"pending":{"c":null,"d":{"content":{"Link":"a"},"mode":511,"owner":[0,0]}},"mounted":["a"],"sources":{"a":"/layer"}}"#.replace("HEX", &"0".repeat(64));
    let ledger: Ledger = serde_json::from_str(&stored).unwrap();
    assert_eq!(serde_json::to_string(&ledger).unwrap(), stored);
}
