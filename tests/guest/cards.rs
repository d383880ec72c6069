//! From `skep fleet init` and `skep card` to a fleet that serves, with no command typed on a board.

use skep_tests::{GUEST_TIMEOUT, Guest, run_with_timeout, sample, skep, within};
use std::process::Command;

/// Writes both cards. Its arguments are the skep binary, an image archive, the system's image and
/// the two disks.
const MAKE_CARDS: &str = r#"set -eu
cd "${3%/*}"
echo "services: {web: {image: 'web:1', ports: ['8080:8000'], deploy: {mode: global}}}" >shop.yml
"$0" bundle create shop.yml -o shop.skep --from "docker-archive:$1"
SKEP_CONFIG=$PWD/config "$0" fleet init fleet --managers 1 --bundle shop.skep
"$0" card --from "$2" --provision fleet/founder -o "$3"
"$0" card --from "$2" --provision fleet/member -o "$4"
"#;

/// Customises the FAT partition `$0` as Raspberry Pi Imager does, with the path that Raspberry Pi
/// OS corrects it to.
const CUSTOMISE: &str = r#"set -eu
mcopy -i "$0" - ::firstrun.sh <<'END'
#!/bin/bash
touch /etc/imager-was-here
rm -f /boot/firmware/firstrun.sh
sed -i 's| systemd.run.*||g' /boot/firmware/cmdline.txt
END
line=$(mtype -i "$0" ::cmdline.txt)
printf '%s %s %s' "$line" systemd.run=/boot/firmware/firstrun.sh \
    'systemd.run_success_action=reboot systemd.unit=kernel-command-line.target' |
    mcopy -o -i "$0" - ::cmdline.txt
"#;

fn wait_for_output(guest: &Guest, what: &str, command: &str, expected: &str) {
    within(GUEST_TIMEOUT, what, || {
        (guest.ssh(command).out.trim() == expected).then_some(())
    });
}

fn check_serves(guest: &Guest) {
    let tasks = "sudo skep ps -q | wc -l";
    wait_for_output(guest, "the guest runs its task", tasks, "1");
    within(GUEST_TIMEOUT, "the service answers", || {
        (guest.http_get(8080).out.trim() == "web 1").then_some(())
    });
}

#[test]
fn two_cards_form_a_swarm_serve_a_bundle_and_upgrade() {
    let [mut founder, mut member] = Guest::without_disks();
    let mut make = Command::new("sh");
    make.args(["-c", MAKE_CARDS]);
    make.args([skep(), sample("web1"), Guest::image()]);
    make.args([founder.disk(), member.disk()]);
    run_with_timeout(GUEST_TIMEOUT, &mut make).ok();
    let mut customise = Command::new("sh");
    customise.args(["-c", CUSTOMISE, &member.boot_partition()]);
    run_with_timeout(GUEST_TIMEOUT, &mut customise).ok();

    member.power_on();
    founder.power_on();
    // Imager's script ends with a reboot.
    member.follow_reboot();
    founder.wait_for_ssh();

    let nodes = "sudo skep node ls --format '{{.Status}}'";
    wait_for_output(&founder, "both nodes are ready", nodes, "Ready\nReady");
    member.ssh("test -e /etc/imager-was-here").ok();
    for guest in [&founder, &member] {
        check_serves(guest);
        let hook = "find /boot/firmware /etc/systemd -name 'skep-card*' 2>&1 | wc -l";
        wait_for_output(guest, "the hook has removed itself", hook, "0");
        let cmdline = guest.ssh("cat /boot/firmware/cmdline.txt");
        assert!(cmdline.ok().ends_with(" cgroup_enable=memory"));
    }

    founder.reboot();
    check_serves(&founder);
    wait_for_output(
        &founder,
        "both nodes are ready again",
        nodes,
        "Ready\nReady",
    );
    assert_eq!(
        founder.ssh("grep -c systemd.run /proc/cmdline").out.trim(),
        "0"
    );
    crate::upgrade::check_fallback_and_upgrade(&founder, &member);
}
