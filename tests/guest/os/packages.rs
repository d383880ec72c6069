//! Packages from a repository, a directory and a stick, with a power cut and a failing script.

use super::{Board, finish};
use skep_tests::{GUEST_TIMEOUT, System, within};

/// `deb NAME VERSION ARCHITECTURE [FIELD]` builds a package of the tree `NAME`.
const DEB: &str = r#"deb() {
    mkdir -p $1/DEBIAN $1/usr/share/$1 os/packages; echo $2 >$1/usr/share/$1/version
    printf '%s\n' "Package: $1" "Version: $2" "Architecture: $3" 'Maintainer: test' 'Description: test' ${4:+"$4"} >$1/DEBIAN/control
    dpkg-deb --root-owner-group -Zgzip -b $1 os/packages/$1_$2_$3.deb >/dev/null
}
postinst() { mkdir -p $1/DEBIAN; printf '#!/bin/sh\n%s\n' "$2" >$1/DEBIAN/postinst; chmod 755 $1/DEBIAN/postinst; }"#;

pub(super) fn build(board: &Board, script: &str) {
    board.laptop.sh(&format!("{DEB}\n{script}")).ok();
}

fn versions(board: &Board) -> String {
    let listed =
        board.root("dpkg-query -W -f '${Package}=${Version}${db:Status-Abbrev}\n' 'demo*' | xargs");
    listed.ok().to_owned()
}

fn fetch_two_of_three(board: &Board) {
    let fetched = board.sh("skep os fetch self os");
    assert!(fetched.ok().contains("Fetched 2 packages"), "{fetched}");
    assert!(
        fetched.err.contains("apt keeps back the update of sudo,"),
        "{fetched}"
    );
    assert_eq!(
        board.sh("LC_ALL=C ls os/packages/.older | xargs").ok(),
        "demo-base_1_all.deb demo_1_amd64.deb"
    );
}

#[test]
fn packages_go_only_forward_and_outlast_a_power_cut() {
    let mut board = Board::alone(System::Bookworm);
    board
        .root("echo otg_mode=1 >/boot/firmware/config.txt")
        .ok();
    let archive = skep_tests::sample("web1");
    let service = "service create -d --name web -p 8080:8000 web:1";
    board
        .sh(&format!(
            "skep load -i {}; skep {service}",
            archive.display()
        ))
        .ok();

    for (script, reason) in [
        ("deb demo 1 armhf", "is for armhf, and this board is amd64"),
        ("deb demo 1 amd64 'Depends: absent'", "Depends: absent"),
        ("deb demo 1 amd64 'Conflicts: curl'", "REMOVED: curl"),
        (
            "deb demo 1 amd64; truncate -s -40 os/packages/*",
            "no whole Debian package",
        ),
    ] {
        build(&board, &format!("rm -rf os; {script}"));
        let refused = board.sh("skep os apply os");
        assert!(
            refused.exits(1).out.contains("nothing was changed") && refused.out.contains(reason),
            "{refused}"
        );
    }
    board
        .root("fallocate -l $(($(df --output=avail -B1 / | tail -n 1) - 40000000)) /filler")
        .ok();
    assert!(
        board
            .sh("skep os apply os")
            .exits(1)
            .out
            .contains("MB free")
    );
    board.root("rm /filler").ok();

    // The script hangs the first time, and the power is cut.
    build(
        &board,
        "rm -rf os; postinst demo '[ -e /begun ] || { touch /begun; sync; sleep 9999; }; update-initramfs -u'
         deb demo 1 amd64 'Pre-Depends: demo-base'; deb demo-base 1 all
         mkdir -p demo-kernel/boot; touch demo-kernel/boot/demo; deb demo-kernel 1 amd64
         echo dtparam=spi=on >os/config.txt",
    );
    let initramfs = board.root("sha256sum /boot/initrd*");
    let applying = board.spawn("skep os apply os");
    board.wait_until("dpkg runs the script", "test -e /begun && sync");
    // The board may finish and reboot before its ssh server responds.
    board.guest.cut_power();
    board.guest.power_on();
    board.guest.follow_reboot();
    let output = finish(applying);
    for line in [
        "1 of 1 boards updated",
        "demo-kernel not installed",
        "config.txt is not changed",
        "initramfs is not renewed",
    ] {
        assert!(output.contains(line), "{output}");
    }
    assert_eq!(board.guest.http_get(8080).out.trim(), "web 1");
    assert_eq!(versions(&board), "demo=1ii demo-base=1ii");
    assert_eq!(board.root("sha256sum /boot/initrd*").ok(), initramfs.ok());
    assert_eq!(
        board.root("cat /boot/firmware/config.txt").ok(),
        "otg_mode=1"
    );
    assert!(board.sh("skep os ls").ok().contains("Debian GNU/Linux 12"));

    // A repository has three updates. One fails, and one would remove a package.
    build(
        &board,
        "mv os earlier; postinst demo 'echo no such printer; exit 3'; deb demo 2 amd64; deb demo-base 2 all; deb sudo 9 amd64 'Conflicts: curl'; mv os/packages srv/debs; rm -r os; mv earlier os
         cd srv/debs; for file in *.deb; do
             dpkg-deb -f $file; echo Filename: $file; echo Size: $(stat -c %s $file); echo SHA256: $(sha256sum <$file | cut -c-64); echo
         done >Packages",
    );
    board.root("rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] http://10.77.0.1/debs ./' >/etc/apt/sources.list").ok();
    fetch_two_of_three(&board);
    let failed = board.sh("skep os apply os");
    assert!(
        failed
            .exits(1)
            .out
            .contains("half installed: demo; installed, and staying: demo-base"),
        "{failed}"
    );

    assert!(failed.out.contains("no such printer"), "{failed}");
    for command in ["status", "doctor", "os ls"] {
        let shown = board.sh(&format!("skep {command} 2>&1"));
        assert!(shown.out.contains("the OS update is halted"), "{shown}");
    }

    // The package that stays needs its reboot, also if a later release has nothing more to install.
    board
        .sh("mkdir -p without/packages; cp os/packages/demo-base* without/packages")
        .ok();
    let refused = board.sh("skep os apply without");
    assert!(
        refused
            .exits(1)
            .out
            .contains("nothing was changed: an earlier installation has left demo half"),
        "{refused}"
    );
    board.sh("skep node shell self dpkg --remove demo").ok();
    let applying = board.spawn("skep os apply --retry");
    board.guest.follow_reboot();
    assert!(finish(applying).contains("1 of 1 boards updated"));

    // A stick has the correction, and changes the boot files too.
    build(&board, "postinst demo true; deb demo 3 amd64");
    board
        .sh("minisign -G -W -p fleet.pub -s fleet.key; skep swarm update --bundle-key fleet.pub
             skep bundle create --os os --no-fallback -o os.2.skep --sign fleet.key; skep bundle create --os os -o os.3.skep
             mkfs.vfat -C stick 1024; mcopy -i stick os.?.skep ::")
        .ok();
    board
        .guest
        .put_file(&board.laptop.path("stick"), "/var/tmp/stick");
    let plug_in = "stick=$(losetup -f --show /var/tmp/stick); skep agent --deploy-stick $stick";
    board.root(&format!("printf '#!/bin/sh\ntouch /renewed' >/usr/local/sbin/update-initramfs; chmod +x /usr/local/sbin/*; systemd-run sh -c '{plug_in}'")).ok();
    board.guest.follow_reboot();
    let results = board.root(&format!(
        "{plug_in} || true; mount $stick /mnt; cd /mnt; grep . *.done *.failed"
    ));
    assert!(
        results.ok().contains("os.2.skep.done:raspberrypi: updated"),
        "{results}"
    );
    assert!(results.out.contains("not signed"), "{results}");
    assert_eq!(versions(&board), "demo=3ii demo-base=2ii demo-kernel=1ii");
    board.root("test -e /renewed; grep -x dtparam=spi=on /boot/firmware/config.txt; test ! -e /var/lib/skep/os/installation").ok();
    assert_eq!(board.sh("skep os ls").exits(0).err, "");
}

#[test]
fn a_board_without_a_user_installs_a_package_that_needs_debconf() {
    let mut board = Board::alone(System::Trixie);
    board.wait_until(
        "the agent has ended the dialog",
        "systemctl is-enabled userconfig | grep -x disabled",
    );
    build(
        &board,
        "postinst demo '. /usr/share/debconf/confmodule'; deb demo 1 all",
    );
    let applying = board.spawn("skep os apply os");
    board.guest.follow_reboot();
    assert!(finish(applying).contains("1 of 1 boards updated"));
    assert_eq!(versions(&board), "demo=1ii");
    assert_eq!(
        board.root("systemctl is-active userconfig").out.trim(),
        "inactive"
    );
}

#[test]
fn a_package_that_resets_the_board_fails_by_name_and_the_board_stays_up() {
    let mut board = Board::alone(System::Bookworm);
    build(
        &board,
        "postinst demo 'sync; echo b >/proc/sysrq-trigger'; deb demo 1 all",
    );
    board.sh("skep os apply -d os").ok();
    for _ in 0..4 {
        within(GUEST_TIMEOUT, "the package resets the board", || {
            board.guest.is_off().then_some(())
        });
        board.guest.power_on();
    }
    board.guest.wait_for_ssh();
    board.wait_until(
        "the update has halted",
        "skep os ls 2>&1 | grep halted; journalctl -b -u skep | grep 'reset 4 times while dpkg installed demo'",
    );
    board
        .root("test ! -e /var/lib/skep/os/installation/pending")
        .ok();
}
