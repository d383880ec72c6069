//! A board restarts after a panic of its kernel, and its history says why.

use skep_tests::{GUEST_TIMEOUT, Guest, run_with_timeout, skep, within};
use std::process::Command;

/// Writes a founder's card. Its arguments are the skep binary, the system's image and the disk.
const MAKE_CARD: &str = r#"set -eu
cd "${2%/*}"
SKEP_CONFIG=$PWD/config "$0" fleet init fleet --managers 1
"$0" card --from "$1" --provision fleet/founder -o "$2"
"#;

const SETTINGS: &str = "kernel.panic kernel.panic_on_oops kernel.softlockup_panic";
const DOCTORS_WARNING: &str = "kernel.panic_on_oops=1";

fn wait_for_settings(guest: &Guest) {
    within(GUEST_TIMEOUT, "the kernel has the settings", || {
        let values = guest.ssh(&format!("sudo sysctl -n {SETTINGS}"));
        (values.out == "10\n1\n1\n").then_some(())
    });
}

fn doctor(guest: &Guest) -> String {
    within(GUEST_TIMEOUT, "the board leads its fleet", || {
        let report = guest.ssh("sudo skep doctor").out;
        report.contains("managers: 1").then_some(report)
    })
}

/// Waits until the history has `count` boots, and returns their lines, oldest first.
fn boots(guest: &Guest, count: usize) -> Vec<String> {
    within(GUEST_TIMEOUT, "the history has the boot", || {
        let events = guest.ssh("sudo skep events --since 24h --until 0s").out;
        let boots = events.lines().filter(|line| line.contains("agent boot"));
        Some(boots.map(str::to_owned).collect::<Vec<_>>()).filter(|boots| boots.len() == count)
    })
}

#[test]
fn an_older_card_restarts_after_a_panic_and_tells_it_from_a_power_cut() {
    let [mut guest] = Guest::without_disks();
    let mut make = Command::new("sh");
    make.args(["-c", MAKE_CARD]);
    make.args([skep(), Guest::image(), guest.disk()]);
    run_with_timeout(GUEST_TIMEOUT, &mut make).ok();
    guest.may_panic = true;
    guest.power_on();
    guest.wait_for_ssh();
    wait_for_settings(&guest);
    assert!(!doctor(&guest).contains(DOCTORS_WARNING));

    // An older card lacks the settings, and gets them when the new agent starts.
    let undo = format!(
        "sudo rm /etc/sysctl.d/10-skep-panic.conf && \
         for name in {SETTINGS}; do sudo sysctl $name=0; done"
    );
    guest.ssh(&undo).ok();
    assert!(doctor(&guest).contains(DOCTORS_WARNING));
    guest.ssh("sudo systemctl restart skep").ok();
    wait_for_settings(&guest);

    // A Pi's kernel has ramoops built in. Debian's has no way to cause an oops, so SysRq panics it.
    let load = "echo ramoops | sudo tee /etc/modules-load.d/ramoops.conf && sudo modprobe ramoops";
    guest.ssh(&format!("{load} && sync")).ok();
    guest.ssh("echo c | sudo tee /proc/sysrq-trigger");
    let after_panic = &boots(&guest, 1)[0];
    assert!(
        after_panic.contains("kernel panic: sysrq triggered crash"),
        "{after_panic}"
    );

    // systemd's copy of that log is still on the card.
    guest.ssh("sync").ok();
    guest.cut_power();
    guest.may_panic = false;
    guest.power_on();
    guest.wait_for_ssh();
    let after_cut = &boots(&guest, 2)[1];
    assert!(
        after_cut.contains("laststop=unclean") && !after_cut.contains("kernel panic"),
        "{after_cut}"
    );
}
