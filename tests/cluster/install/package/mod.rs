//! Tests `cross/package`, and the installation of what it writes.

mod client;
mod release;

use super::board::{Board, TIMEOUT, WANTS, write_armv7_header};
use skep_tests::{CmdOutput, Packages, root, run, run_with_timeout, skep, write_script};
use std::fs;
use std::process::Command;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const RESTART: [&str; 3] = [
    "daemon-reload",
    "udevadm control --reload",
    "restart skep.service",
];
/// Builds `/docker.deb`, which has only `/usr/bin/docker`.
const BUILD_DOCKER: &str = r"mkdir -p /tmp/d/DEBIAN /tmp/d/usr/bin; echo docker >/tmp/d/usr/bin/docker
printf 'Package: docker\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: d\n' >/tmp/d/DEBIAN/control
dpkg-deb --build /tmp/d /docker.deb";

/// Returns a board with the packages of the binary under test, as `/skep.deb` and `/skep.tar.gz`.
fn board_with_packages() -> Board {
    let board = Board::new();
    let packages = Packages::build(&board.dir());
    fs::rename(packages.deb, board.path("skep.deb")).unwrap();
    fs::rename(packages.archive, board.path("skep.tar.gz")).unwrap();
    board
}

#[test]
fn the_deb_installs_upgrades_and_leaves_the_data() {
    let board = board_with_packages();
    let installed = board.sh("dpkg -i /skep.deb; dpkg --verify skep");
    assert!(!installed.ok().contains("??5"), "{installed}");
    assert!(!installed.err.contains("skep:"), "{installed}");
    assert_eq!(board.take_calls(), RESTART);
    let enabled = format!("test -e {WANTS}/skep.service -a -e {WANTS}/skep-containers.service");
    board.sh(&enabled).ok();
    board.sh("getent group docker; docker ps").ok();
    let commands = board.sh("grep -ho '=[^ ]*/skep agent' /lib/systemd/system/skep*.service");
    assert_eq!(commands.lines(), ["=/usr/bin/skep agent"; 3]);
    let page = board.sh("zcat /usr/share/man/man1/skep-service-create.1.gz");
    assert!(page.ok().contains("replicas"), "{page}");

    // Docker comes and goes.
    board.sh(BUILD_DOCKER).ok();
    board.sh("dpkg -i /docker.deb").ok();
    board.sh("test ! -L /usr/local/bin/docker").ok();
    board.sh("dpkg -r docker; docker ps").ok();
    assert_eq!(board.take_calls(), [""; 0]);

    // An upgrade restarts the agent, and leaves the unit that stops containers alone.
    board.sh("dpkg -i /skep.deb").ok();
    assert_eq!(board.take_calls(), RESTART);

    board.sh("echo key >/var/lib/skep/node; dpkg -r skep").ok();
    let stop = ["stop skep.service", "stop skep-containers.service"];
    assert_eq!(board.take_calls(), [stop[0], stop[1], "daemon-reload"]);
    assert_eq!(board.sh("ls /usr/local/bin").ok(), "");
    board.sh(&format!("dpkg -i /skep.deb; {enabled}")).ok();
    assert_eq!(board.take_calls(), RESTART);

    // An agent that the operator turned off stays off.
    let disabled = format!("rm {WANTS}/skep.service; dpkg -i /skep.deb");
    board.sh(&disabled).ok();
    assert_eq!(board.take_calls(), RESTART[..2]);

    board.sh("dpkg --purge skep").ok();
    assert_eq!(board.sh("find /etc/systemd -name 'skep*'").ok(), "");
    assert_eq!(board.sh("cat /var/lib/skep/node").ok(), "key");
}

#[test]
fn the_archive_and_then_the_deb_replace_an_earlier_installation() {
    let board = board_with_packages();
    let armv7 = board.dir().join("armv7");
    write_armv7_header(&armv7);
    board.install_as_released(&armv7);
    board.sh("tar -xf /skep.tar.gz -C /tmp").ok();
    let install = format!("/tmp/skep_{VERSION}_*/install");
    for command in [&install, "dpkg -i /skep.deb"] {
        board.sh(command).fails_with("images of another");
    }
    board.sh("cp /usr/bin/true /usr/local/bin/skep").ok();
    board.take_calls();

    let unit = format!("readlink -e {WANTS}/skep.service");
    board.sh(&format!("{install} --no-start")).ok();
    assert_eq!(board.take_calls(), RESTART[..2]);
    let local_unit = "/usr/local/lib/systemd/system/skep.service";
    assert_eq!(board.sh(&unit).ok(), local_unit);
    assert_eq!(board.sh("ls /etc/systemd/system").lines().len(), 1);
    let files = "find /usr/local /etc/systemd ! -type d -printf '%p %m %s %l\\n' | sort";
    let before = board.sh(files);
    for file in ["bin/skep 755", "90-skep-stick.rules 644", "man1/skep.1 644"] {
        assert!(before.ok().contains(file), "{file}: {before}");
    }
    assert!(board.sh(&install).ok().ends_with("is running"));
    assert_eq!(board.take_calls(), [RESTART[0], RESTART[1], "restart skep"]);
    assert_eq!(board.sh(files).ok(), before.ok());

    // A unit that the operator wrote is kept, and the path in it leads to the new binary.
    let edited = "/etc/systemd/system/skep-containers.service";
    let replaced = board.sh(&format!("echo '# mine' >{edited}; dpkg -i /skep.deb"));
    assert!(replaced.err.contains("was edited"), "{replaced}");
    assert_eq!(board.take_calls(), RESTART);
    assert_eq!(board.sh(&format!("cat {edited}")).ok(), "# mine");
    assert_eq!(board.sh(&unit).ok(), "/usr/lib/systemd/system/skep.service");
    assert_eq!(board.sh("find /usr/local -type f").ok(), "");
    let links = board.sh("readlink -e /usr/local/bin/skep /usr/local/bin/docker");
    assert_eq!(links.lines(), ["/usr/bin/skep"; 2]);
    board.sh(&install).fails_with("upgrade it with apt");
}

/// The binary is only a header, and the emulator a stub that runs the binary under test.
#[test]
fn packages_for_another_architecture_are_complete_signed_and_reproducible() {
    let board = Board::new();
    let dir = board.dir();
    let dist = board.dir().join("dist");
    write_armv7_header(&dir.join("armv7"));
    let emulator = dir.join("host/qemu-arm-static");
    write_script(
        &emulator,
        &format!("shift; exec {} \"$@\"", skep().display()),
    );
    let sh = |script: &str| -> CmdOutput {
        let mut shell = board.with_ssh("sh");
        shell
            .args(["-ec", script])
            .arg(root().join("cross/package"));
        shell.env("SKEP_BIN", "armv7").env("SKEP_DIST", &dist);
        run_with_timeout(TIMEOUT, shell.current_dir(&dir))
    };
    sh("minisign -G -W -p key.pub -s key; $0 --sign key armv7").ok();
    sh("cd dist; minisign -V -p ../key.pub -m SHA256SUMS; sha256sum -c SHA256SUMS").ok();

    let name = format!("skep_{VERSION}_armhf");
    let fields = sh(&format!("dpkg-deb -f dist/{name}.deb Package Architecture"));
    assert_eq!(fields.lines(), ["Package: skep", "Architecture: armhf"]);
    let archive = sh(&format!("tar -tf dist/{name}.tar.gz"));
    for entry in [
        "install",
        "bin/skep",
        "lib/systemd/system/skep.service",
        "lib/systemd/system/skep-containers.service",
        "lib/systemd/system/skep-stick@.service",
        "lib/tmpfiles.d/skep-veths.conf",
        "lib/udev/rules.d/90-skep-stick.rules",
        "share/man/man1/skep-agent.1",
        "share/bash-completion/completions/skep",
        "share/zsh/site-functions/_skep",
        "share/fish/vendor_completions.d/skep.fish",
        "share/doc/skep/CHANGELOG.md",
        "share/doc/skep/THIRD-PARTY-NOTICES",
    ] {
        let entry = format!("{name}/{entry}");
        assert!(archive.lines().contains(&&*entry), "{entry}: {archive}");
    }

    // A refused run changes nothing.
    let sums = || fs::read_to_string(dist.join("SHA256SUMS")).unwrap();
    let signed = sums();
    sh("$0 aarch64").fails_with("is for armv7, not for aarch64");
    sh("$0 riscv64").fails_with("unknown target");
    sh("SKEP_BIN=key $0").fails_with("is not a program");
    sh("$0 --sign key.pub").fails_with("could not sign");
    let listed = run(Command::new("ls").arg("-A").arg(&dist));
    assert_eq!(listed.lines().len(), 4, "{listed}");

    // Another run keeps the other targets in the sums, and drops the outdated signature.
    let other = format!("skep_{VERSION}_arm64.deb");
    sh(&format!("touch dist/{other}; umask 077; TZ=Asia/Tokyo $0")).ok();
    let (first, rest) = sums()
        .split_once('\n')
        .map(|(a, b)| (a.to_owned(), b.to_owned()))
        .unwrap();
    assert!(first.ends_with(&other), "{first}");
    assert_eq!(rest, signed);
    assert!(!dist.join("SHA256SUMS.minisig").exists());

    write_script(&emulator, "echo skep version 0.0.1");
    sh("$0").fails_with("the binary is skep version 0.0.1");
}
