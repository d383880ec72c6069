//! `skep swarm upgrade` on two guests, whose agents systemd supervises.

use skep_tests::{GUEST_TIMEOUT, Guest, Packages, run, skep, within, write_executable};
use std::fs;
use std::process::Command;

/// An emulated core needs a multiple of the default timeout to hash and start a binary.
const UPGRADE: &str = "sudo skep swarm upgrade --timeout 5m --monitor 5s";
const TASK_PID: &str = "sudo sh -c 'skep inspect -f {{.State.Pid}} $(skep ps -q)'";
/// Appended to the binary under test, which makes it another release.
const MARK: &str = "second";
/// Writes `broken.tar.gz`, whose binary exits at once.
const PACK_BROKEN: &str =
    "install -D /bin/false broken/bin/skep && tar -czf broken.tar.gz broken/bin/skep";

fn runs_marked_binary(guest: &Guest) -> bool {
    let exe = "/proc/$(systemctl show -P MainPID skep)/exe";
    let tail = format!("sudo tail -c {} {exe} | grep -q {MARK}", MARK.len());
    guest.ssh(&tail).code == 0
}

/// Checks that a broken release is rolled back and a good one stays, while the tasks run on.
pub(crate) fn check_fallback_and_upgrade(manager: &Guest, worker: &Guest) {
    let task_pids = || [manager, worker].map(|guest| guest.ssh(TASK_PID).ok().to_owned());
    let before = task_pids();
    let dir = manager.files();

    run(Command::new("sh")
        .args(["-c", PACK_BROKEN])
        .current_dir(&dir))
    .ok();
    manager.put_file(&dir.join("broken.tar.gz"), "broken.tar.gz");
    let halted = manager.ssh(&format!("{UPGRADE} broken.tar.gz"));
    halted.fails_with("The upgrade is halted, with 0 of 2 nodes");
    assert!(
        halted.out.contains("ended during its trial"),
        "{}",
        halted.out
    );

    let binary = dir.join("skep");
    write_executable(&binary, &[fs::read(skep()).unwrap(), MARK.into()].concat());
    let archive = Packages::of(&binary, &dir).archive;
    manager.put_file(&archive, "release.tar.gz");
    manager.put_file(&archive.with_file_name("SHA256SUMS"), "SHA256SUMS");
    let done = manager.ssh(&format!("{UPGRADE} release.tar.gz"));
    assert!(done.ok().contains("2 of 2 nodes upgraded"), "{}", done.out);

    for guest in [manager, worker] {
        guest.ssh("sudo systemctl restart skep").ok();
        within(GUEST_TIMEOUT, "the upgraded agent answers", || {
            (guest.ssh("sudo skep ps").code == 0 && runs_marked_binary(guest)).then_some(())
        });
        assert_eq!(guest.http_get(8080).out.trim(), "web 1");
    }
    assert_eq!(task_pids(), before);
    let init = "sudo skep run --rm --init web:1 echo works";
    assert_eq!(manager.ssh(init).ok(), "works");
}
