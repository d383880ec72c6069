//! Tests full, read-only and missing disks, and the backoff that limits a crash loop's writes.

use skep_tests::{Board, Lan, run, until};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

fn shell(script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]))
        .ok()
        .to_owned()
}

/// Starts a manager whose data directory is a small ext4 disk. Returns the name of
/// the loop device too.
fn manager_on_card() -> (Board, String) {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    let (card, data) = (board.folder().join("card"), board.data());
    let (card, data) = (card.display(), data.display());
    let device = shell(&format!(
        "truncate -s 64M {card}; mkfs.ext4 -q -m 0 -N 4000 {card}; \
         mount -o loop,errors=remount-ro {card} {data}; basename $(findmnt -no SOURCE {data})"
    ));
    board.start_agent();
    board.skep(&["swarm", "init"]).ok();
    board.load("busybox");
    (board, device)
}

#[test]
fn agent_starts_and_frees_space_with_no_free_blocks_or_inodes() {
    let (mut board, _) = manager_on_card();
    board.load("web1");
    board
        .skep(&["run", "-d", "--name", "stays", "busybox", "sleep", "1d"])
        .ok();
    board
        .skep(&[
            "run",
            "--name",
            "old",
            "busybox",
            "dd",
            "if=/dev/zero",
            "of=/big",
            "bs=1M",
            "count=8",
        ])
        .ok();
    board.kill_agent();
    // Refill the disk each time, to use up whatever the agent frees at startup.
    let fill = format!(
        "cd {}; mkdir -p filler; cd filler; for size in 64k 1k; do \
         dd if=/dev/zero of=blocks oflag=append conv=notrunc bs=$size 2>/dev/null || true; done; \
         n=0; while touch $$-$n 2>/dev/null; do n=$((n + 1)); done",
        board.data().display()
    );
    for _ in 0..2 {
        shell(&fill);
        board.start_agent();
        assert_eq!(board.skep(&["ps", "--format", "{{.Names}}"]).ok(), "stays");
        board.kill_agent();
    }
    shell(&fill);
    board.start_agent();
    board.skep(&["rm", "old"]).ok();
    board.skep(&["rmi", "web:1"]).ok();
    assert_eq!(
        board.skep(&["run", "--rm", "busybox", "echo", "fine"]).ok(),
        "fine"
    );
}

#[test]
fn info_and_doctor_report_a_disk_that_became_read_only() {
    let (mut board, device) = manager_on_card();
    assert!(!board.skep(&["doctor"]).out.contains("read-only"));
    fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "test").unwrap();
    for _ in 0..2 {
        assert!(board.info("{{.Warnings}}").contains("is read-only"));
        let doctor = board.skep(&["doctor"]);
        let mut problems = doctor
            .out
            .lines()
            .filter(|line| line.starts_with("problem"));
        assert!(
            problems.any(|line| line.contains("is read-only")),
            "{doctor}"
        );
        doctor.exits(1);
        board.kill_agent();
        board.start_agent();
    }
}

#[test]
fn a_missing_mount_source_is_never_created() {
    let board = Board::start("one");
    board.load("busybox");
    let source = board.folder().join("usb");
    fs::create_dir(&source).unwrap();
    let mount = format!("type=bind,src={},dst=/data", source.display());
    board
        .skep(&[
            "create", "--name", "c1", "--mount", &mount, "busybox", "true",
        ])
        .ok();
    fs::remove_dir(&source).unwrap();
    board
        .skep(&["start", "c1"])
        .refuses("bind source path does not exist");
    assert!(!source.exists());
}

#[test]
fn container_waits_for_its_bind_source_to_be_mounted() {
    let mut board = Board::start("one");
    board.load("busybox");
    let point = board.folder().join("nas");
    let mount = format!(
        "mkdir -p {0}; mount -t tmpfs nas {0}; mkdir {0}/db",
        point.display()
    );
    shell(&mount);
    let bind = format!("{}/db:/data", point.display());
    let words = [
        "run",
        "-d",
        "--name",
        "db",
        "--restart",
        "always",
        "-v",
        &bind,
    ];
    board
        .skep(
            &[
                &words[..],
                &["busybox", "sh", "-c", "touch /data/file; sleep 1d"],
            ]
            .concat(),
        )
        .ok();

    board.power_off();
    shell(&format!(
        "! mountpoint -q {0} || umount {0}",
        point.display()
    ));
    board.power_on();
    until("the container names the missing disk", || {
        let error = board.skep(&["inspect", "-f", "{{.State.Error}}", "db"]);
        error.ok().contains("is not mounted").then_some(())
    });
    assert_eq!(fs::read_dir(&point).unwrap().count(), 0);
    shell(&mount);
    until("it writes to the disk", || {
        point.join("db/file").exists().then_some(())
    });
}

#[test]
fn read_only_bind_mount_covers_submounts() {
    let board = Board::start("one");
    board.load("busybox");
    let media = board.folder().join("media").display().to_string();
    shell(&format!(
        "mkdir -p {media}/usb; mount -t tmpfs usb {media}/usb; touch {media}/usb/photo"
    ));
    let remove = |flag: &str, mount: &str| {
        board.skep(&["run", "--rm", flag, mount, "busybox", "rm", "/m/usb/photo"])
    };
    let bind = format!("type=bind,src={media},dst=/m,ro");
    for (flag, mount) in [
        ("-v", format!("{media}:/m:ro")),
        ("-v", format!("{media}:/m:ro,rslave")),
        ("--mount", bind.clone()),
        (
            "--mount",
            format!("{bind},bind-recursive=readonly,bind-propagation=rprivate"),
        ),
    ] {
        let ran = remove(flag, &mount);
        assert!(
            ran.code != 0 && Path::new(&media).join("usb/photo").exists(),
            "{mount}: {ran}"
        );
        assert!(
            mount.ends_with("rslave") || ran.fails().contains("Read-only file system"),
            "{ran}"
        );
    }
    remove("--mount", &format!("{bind},bind-recursive=writable")).ok();
}

#[test]
fn a_crash_loop_backs_off() {
    let board = Board::start("one");
    board.skep(&["swarm", "init"]).ok();
    board.load("busybox");
    let starts = board.folder().join("starts");
    fs::write(&starts, "").unwrap();
    let mount = format!("type=bind,src={},dst=/starts", starts.display());
    let create = [
        "service",
        "create",
        "-d",
        "--restart-delay",
        "0s",
        "--mount",
        &mount,
    ];
    let began = Instant::now();
    board
        .skep(
            &[
                &create[..],
                &["busybox", "sh", "-c", "echo >> /starts; exit 1"],
            ]
            .concat(),
        )
        .ok();
    until("it has started seven times", || {
        (fs::metadata(&starts).unwrap().len() >= 7).then_some(())
    });
    // A lower bound, which a slow machine cannot break.
    assert!(began.elapsed() >= Duration::from_millis(10_500));
}
