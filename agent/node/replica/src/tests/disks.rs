//! Power cuts, full disks, and the ways of particular file systems, on loop devices.
//!
//! Each test mounts in a namespace of its own, so a killed run leaves no mount and no loop device.

use super::*;
use std::os::{fd::AsRawFd, unix::fs::MetadataExt};
use std::sync::{Arc, Mutex};

type Hook = Arc<dyn Fn() + Send + Sync>;
static HOOKS: Mutex<Vec<(PathBuf, Hook)>> = Mutex::new(Vec::new());

pub(crate) fn before_write(path: &Path) {
    let hooks = HOOKS.lock().unwrap().clone();
    hooks
        .iter()
        .filter(|(dir, _)| path.starts_with(dir))
        .for_each(|(_, hook)| hook());
}

#[track_caller]
pub(super) fn run(dir: &Path, script: &str) {
    let output = std::process::Command::new("sh")
        .args(["-c", script])
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A mounted file system whose image is in memory.
pub(super) struct Disk {
    pub(super) path: PathBuf,
    dir: tempfile::TempDir,
}

impl Disk {
    pub(super) fn new(mkfs: &str, megabytes: u32) -> Self {
        Self::with(|dir| {
            run(
                dir,
                &format!("truncate -s {megabytes}M image && {mkfs} -q image"),
            )
        })
    }

    fn with(create_image: impl FnOnce(&Path)) -> Self {
        use rustix::mount::{MountFlags, MountPropagationFlags as Flags};
        // SAFETY: the call takes no pointers, and affects only this thread's view of mounts.
        let result = unsafe { libc::unshare(libc::CLONE_NEWNS) };
        assert_eq!(result, 0, "this test needs root");
        rustix::mount::mount_change("/", Flags::PRIVATE | Flags::REC).unwrap();
        let dir = tempfile::tempdir().unwrap();
        rustix::mount::mount("none", dir.path(), "tmpfs", MountFlags::empty(), None).unwrap();
        create_image(dir.path());
        run(
            dir.path(),
            "mkdir disk && mount -o loop,strictatime image disk",
        );
        Self {
            path: dir.path().join("disk"),
            dir,
        }
    }

    fn boot(image: &[u8]) -> Self {
        Self::with(|dir| fs::write(dir.join("image"), image).unwrap())
    }

    /// Syncs, and returns the device's count of bytes written.
    pub(super) fn written(&self) -> u64 {
        disk::sync_file_system(&self.path).unwrap();
        let device = self.path.metadata().unwrap().dev();
        let stat = format!(
            "/sys/dev/block/{}:{}/stat",
            rustix::fs::major(device),
            rustix::fs::minor(device)
        );
        fs::read_to_string(stat)
            .unwrap()
            .split_whitespace()
            .nth(6)
            .unwrap()
            .parse::<u64>()
            .unwrap()
            * 512
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        rustix::mount::unmount(self.dir.path(), rustix::mount::UnmountFlags::DETACH).unwrap();
    }
}

impl Disk {
    /// Changes the bytes that follow `marker` on the device, as a worn card does, and mounts it again.
    pub(super) fn rot(&self, marker: &[u8]) {
        run(self.dir.path(), "umount disk");
        let path = self.dir.path().join("image");
        let image = fs::read(&path).unwrap();
        let blocks = (0..).step_by(1024).zip(image.chunks(1024));
        let offsets: Vec<_> = blocks
            .filter(|(_, block)| block.starts_with(marker))
            .collect();
        assert!(!offsets.is_empty());
        for (offset, _) in offsets {
            patch(&path, offset + marker.len() as u64, 16);
        }
        run(self.dir.path(), "mount -o loop,strictatime image disk");
    }
}

/// Returns what a power cut would leave of the disk that is mounted at `path`.
fn cut_power(path: &Path) -> Vec<u8> {
    let read = || fs::read(path.with_file_name("image")).unwrap();
    std::iter::repeat_with(read)
        .find(|image| *image == read())
        .unwrap()
}

/// Cuts the replica's power before each write of a round, each time after calling `flush`.
fn cut_at_every_write(flush: fn(&Path)) {
    let disk = Disk::new("mkfs.ext4 -b 1024", 6);
    let mut pair = Pair::on(None, Some(&disk.path));
    for (name, size) in [("a/db", 300_000), ("a/gone", 10), ("b/log", 9000)] {
        patch(&pair.path(name), 0, size);
    }
    // Until the next round has a manifest to compact.
    let is_due = |pair: &Pair| {
        let mut index = index::Index::new(EPOCH.volume);
        index
            .load_staged(&pair.replica.join("b/manifest-0"), Default::default())
            .unwrap();
        index.records > 31
    };
    while !is_due(&pair) {
        patch(&pair.path("b/log"), 0, 8);
        pair.round().unwrap();
    }
    let old = originals(&pair.primary);
    let at_point = points::add(&pair, "before");
    for (name, offset) in [("a/db", 0), ("a/db", 299_000), ("a/new", 0), ("b/log", 0)] {
        patch(&pair.path(name), offset, 5000);
    }
    run(&pair.primary, "rm a/gone && truncate -s 3000 b/log");
    let new = originals(&pair.primary);
    let images = Arc::new(Mutex::new(Vec::new()));
    let path = disk.path.clone();
    let list = Arc::clone(&images);
    let hook: Hook = Arc::new(move || {
        flush(&path);
        list.lock().unwrap().push(cut_power(&path));
        list.lock().unwrap().dedup();
    });
    HOOKS
        .lock()
        .unwrap()
        .push((pair.replica.clone(), Arc::clone(&hook)));
    pair.round().unwrap();
    HOOKS
        .lock()
        .unwrap()
        .retain(|(dir, _)| *dir != pair.replica);
    hook();
    assert!(pair.replica.join("b/manifest-1").exists());

    let mut outcomes = Vec::new();
    for image in images.lock().unwrap().iter() {
        let disk = Disk::boot(image);
        pair.replica = disk.path.join("replica");
        pair.restart(EPOCH);
        assert!(pair.store.list().values().all(Option::is_some));
        outcomes.push(pair.copies());
        pair.sync();
        assert_eq!(points::read(&pair, "before"), at_point);
    }
    outcomes.dedup();
    assert_eq!(outcomes, [old, new]);
}

#[test]
#[ignore = "needs root"]
fn a_power_cut_that_loses_all_unsynced_writes_leaves_one_round() {
    cut_at_every_write(|_| ());
}

#[test]
#[ignore = "needs root"]
fn a_power_cut_that_loses_only_data_leaves_one_round() {
    cut_at_every_write(|disk| {
        File::create(disk.join("other"))
            .unwrap()
            .sync_all()
            .unwrap()
    });
}

#[test]
#[ignore = "needs root"]
fn a_kill_at_any_write_leaves_one_round() {
    cut_at_every_write(|disk| disk::sync_file_system(disk).unwrap());
}

#[test]
#[ignore = "needs root"]
fn a_power_cut_on_the_primary_hides_no_difference() {
    let disk = Disk::new("mkfs.ext4", 16);
    let mut pair = Pair::on(Some(&disk.path), None);
    patch(&pair.path("a/db"), 0, MB);
    age();
    pair.sync();
    pair.sources[0].recent = Duration::from_secs(3600);
    patch(&pair.path("a/db"), 0, 9000);
    patch(&pair.path("a/unsynced"), 0, 9000);
    pair.sync();
    // The card also loses a write that it had acknowledged, so no timestamp tells.
    fs::write(pair.path("b/file"), "acknowledged").unwrap();
    age();
    pair.sync();
    let mut image = cut_power(&disk.path);
    image
        .chunks_mut(1024)
        .find(|block| block.starts_with(b"acknowledged"))
        .unwrap()
        .fill(0);
    let rebooted = Disk::boot(&image);
    pair.primary = rebooted.path.join("primary");
    assert_ne!(originals(&pair.primary), pair.copies());
    pair.restart(EPOCH);
    let outcomes = pair.round().unwrap().volumes;
    assert!(outcomes[0].damaged.is_empty());
    let lost = crate::DamagedFile {
        path: "file".to_owned(),
        is_intact_on_replica: true,
    };
    assert_eq!(outcomes[1].damaged, [lost]);
    assert!(pair.trace.traffic.load(Relaxed) < 30_000);
    // Only that file still differs.
    fs::write(pair.path("b/file"), "written again").unwrap();
    assert!(pair.sync().sent < 1000);
}

#[test]
#[ignore = "needs root"]
fn an_idle_volume_is_never_written_or_paused() {
    let disk = Disk::new("mkfs.ext4 -E lazy_itable_init=0", 32);
    let mut pair = Pair::on(Some(&disk.path), Some(&disk.path));
    let files = ["a/small", "a/large"].map(|name| pair.path(name));
    let before_freeze = Box::new(|| {
        files
            .iter()
            .zip([10, MB])
            .for_each(|(file, size)| patch(file, 0, size))
    });
    pair.round_with(Writers {
        before_freeze,
        ..Writers::default()
    })
    .unwrap();
    let written = disk.written();
    for step in 0..6 {
        match step {
            1 => age(),
            3 => pair.restart(EPOCH),
            5 => pair.check = Check::Contents,
            _ => {}
        }
        let outcome = pair.round().unwrap().volumes.remove(0);
        assert_eq!(
            (outcome.round, outcome.files, outcome.bytes),
            (1, 2, MB + 10)
        );
        assert_eq!(
            (pair.trace.freezes.load(Relaxed), disk.written()),
            (0, written),
            "step {step}"
        );
        assert!(pair.trace.traffic.load(Relaxed) < 500);
        assert!(!matches!(step, 2 | 4) || pair.trace.progress.read.load(Relaxed) == 0);
    }
}

#[test]
#[ignore = "needs root"]
fn the_reported_writes_are_those_of_the_disk() {
    for (files, bytes) in [(1, 100), (8, 100), (1, MB)] {
        let disk = Disk::new(
            "mkfs.ext4 -b 4096 -E lazy_itable_init=0,lazy_journal_init=0",
            128,
        );
        let mut pair = Pair::on(None, Some(&disk.path));
        let mut round = || {
            (0..files).for_each(|file| patch(&pair.path(&format!("a/{file}")), 0, bytes));
            pair.round().unwrap().volumes[0].written
        };
        round();
        round();
        round();
        let before = disk.written();
        let mut reported = 0;
        for _ in 0..5 {
            reported += round();
            // Rounds are a minute apart, so the kernel has written all before the next.
            disk.written();
        }
        let ratio = reported as f64 / (disk.written() - before) as f64;
        assert!((0.6..1.6).contains(&ratio), "{files} of {bytes}: {ratio}");
    }
}

#[test]
#[ignore = "needs root"]
fn stores_to_a_mapped_page_are_noticed() {
    for mkfs in ["mkfs.ext4", "mkfs.xfs", "mkfs.btrfs"] {
        let disk = Disk::new(mkfs, 320);
        let mut pair = Pair::on(Some(&disk.path), None);
        patch(&pair.path("a/mapped"), 0, 4096);
        let file = disk::open_rw(&pair.path("a/mapped")).unwrap();
        // SAFETY: the kernel chooses the address.
        let page = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                4096,
                libc::PROT_WRITE,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        assert_ne!(page, libc::MAP_FAILED);
        let store = |value| {
            // SAFETY: the page is mapped and writable.
            unsafe { page.cast::<u64>().write_volatile(value) };
            age();
        };
        for value in 1..3 {
            store(value);
            pair.round_with(Writers {
                before_freeze: Box::new(|| store(value + 100)),
                ..Writers::default()
            })
            .unwrap();
            pair.assert_holds(&originals(&pair.primary));
        }
        // SAFETY: nothing uses the page after this.
        unsafe { libc::munmap(page, 4096) };
    }
}

#[test]
#[ignore = "needs root"]
fn timestamps_in_whole_seconds_hide_no_change() {
    let disk = Disk::new("mkfs.ext4 -I 128", 16);
    let mut pair = Pair::on(Some(&disk.path), None);
    pair.sources[0] = Source::new("a", &pair.path("a"), &pair.path("state/a"), EPOCH);
    for round in 0..20 {
        if round % 3 == 2 {
            fs::remove_file(pair.path("a/file")).unwrap();
        }
        patch(&pair.path("a/file"), 0, 100);
        pair.sync();
    }
}

#[test]
#[ignore = "needs root"]
fn with_reflinks_a_pause_reads_no_large_file() {
    for (mkfs, read) in [
        ("mkfs.xfs", 0),
        ("mkfs.btrfs", 0),
        ("mkfs.xfs -m reflink=0", 4 * MB),
    ] {
        let disk = Disk::new(mkfs, 320);
        let mut pair = Pair::on(Some(&disk.path), Some(&disk.path));
        let dir = pair.primary.clone();
        let db = pair.path("a/db");
        let mut frozen = Tree::new();
        patch(&db, 0, 4 * MB);
        let before_freeze = Box::new(|| {
            patch(&db, MB, 100);
            frozen = originals(&dir);
        });
        let after_thaw = Box::new(|| patch(&db, MB, 9000));
        pair.round_with(Writers {
            before_freeze,
            after_thaw,
            ..Writers::default()
        })
        .unwrap();
        assert_eq!(pair.trace.read_in_pause.load(Relaxed), read, "{mkfs}");
        pair.assert_holds(&frozen);
        pair.sync();
    }
}

#[test]
#[ignore = "needs root"]
fn a_full_replica_keeps_its_round_and_a_reserve() {
    let disk = Disk::new("mkfs.ext4", 32);
    let mut pair = Pair::on(None, Some(&disk.path));
    patch(&pair.path("a/db"), 0, MB);
    pair.sync();
    for remedy in ["rm b/huge", ": >b/huge", "rm b/huge"] {
        let tree = pair.copies();
        patch(&pair.path("b/huge"), 0, 30 * MB);
        for _ in 0..2 {
            assert_fails(pair.round(), "on the replica's node: the disk is full");
        }
        let space = rustix::fs::statvfs(&disk.path).unwrap();
        assert!(space.f_bavail >= space.f_blocks / 20);
        pair.assert_holds(&tree);
        run(&pair.primary, remedy);
        patch(&pair.path("a/db"), 0, MB);
        pair.sync();
    }
    run(&disk.path, "! cat /dev/zero >filler");
    pair.restart(EPOCH);
    pair.round().unwrap();
    patch(&pair.path("a/db"), 0, 8);
    assert_fails(pair.round(), "free space");
    run(&disk.path, "rm filler && sync -f .");
    pair.sync();
}

/// A primary on such a disk counts as fenced.
#[test]
#[ignore = "needs root"]
fn only_a_disk_that_takes_no_writes_counts_as_read_only() {
    use skep_base::disk::is_on_read_only_disk;
    for mkfs in ["mkfs.ext4", "mkfs.xfs"] {
        let disk = Disk::new(mkfs, 320);
        // The link stands for an unreadable inode on a disk that works.
        run(disk.dir.path(), "touch disk/file && ln -s disk/file link");
        let file = disk.path.join("file");
        let link = disk.dir.path().join("link");
        for (script, is_read_only) in [
            ("mount -o remount,ro disk", true),
            ("mount -o remount,rw disk", false),
            ("xfs_io -x -c shutdown disk/file", true),
        ] {
            run(disk.dir.path(), script);
            assert_eq!(
                is_on_read_only_disk(&file),
                is_read_only,
                "{mkfs}: {script}"
            );
        }
        assert_eq!(fs::read(&link).unwrap_err().raw_os_error(), Some(libc::EIO));
        assert!(!is_on_read_only_disk(&link), "{mkfs}");
    }
}

#[test]
#[ignore = "needs root"]
fn an_error_counts_only_if_ext4_stops_writing() {
    let disk = Disk::new("mkfs.ext4", 64);
    run(&disk.path, "touch file");
    for (behaviour, expected) in [("continue", false), ("remount-ro", true)] {
        let script = format!(
            "mount -o remount,errors={behaviour} disk && \
             cd /sys/fs/ext4/$(basename $(findmnt -no SOURCE disk)) && echo x >trigger_fs_error && \
             timeout 30 sh -c 'while grep -qx 0 errors_count; do sleep 0.1; done'"
        );
        run(disk.dir.path(), &script);
        let is_read_only = skep_base::disk::is_on_read_only_disk(&disk.path.join("file"));
        assert_eq!(is_read_only, expected, "{behaviour}");
    }
}
