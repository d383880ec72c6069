//! The life of a card without a login, among all that Raspberry Pi OS runs.

use super::{Board, finish};
use skep_tests::sites::{Channel, manual_block};
use skep_tests::{GUEST_TIMEOUT, Guest, System, sample, within};
use std::time::Duration;

const TUTORIAL: &str = "start/three-boards.md";
/// A free address of the guest's LAN, in place of the tutorial's.
const ADDRESS: &str = "10.77.0.50";
const STATIC_PROFILE: &str = "[connection]\ntype=ethernet\n[ipv4]\nmethod=manual\n\
    address1=10.77.0.100/24\ngateway=10.77.0.1\ndns=10.77.0.1\n";
/// Debian signs its index for a week, and a guest's disk may be older.
const SOURCE: &str =
    "deb [check-valid-until=no target=Packages] http://10.77.0.1/security trixie-security main";
/// dpkg takes this long for the C library under emulation.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1_500);

fn boot_a_founders_card() -> Board {
    let laptop = Channel::prepare();
    let [mut guest] = Guest::without_disks_in(&laptop.internet, System::Trixie);
    let card = format!(
        "skep fleet init pis; skep card --from {} --provision pis/founder -o {}",
        System::Trixie.image().display(),
        guest.disk().display()
    );
    laptop.sh(&card).ok();
    guest.power_on();
    let board = Board { guest, laptop };
    board.sh("skep status --wait 9m").ok();
    board
}

fn wait_for_page(board: &Board, text: &str) {
    within(GUEST_TIMEOUT, text, || {
        std::thread::sleep(Duration::from_secs(2));
        let page = board.laptop.internet.get(&format!("http://{ADDRESS}/"));
        page.out.contains(text).then_some(())
    });
}

fn run_the_tutorial(board: &Board) {
    let compose = manual_block(TUTORIAL, "yaml").replace("192.168.1.50", ADDRESS);
    board.laptop.sh("mkdir app").ok();
    board.laptop.write("app/compose.yaml", &compose);
    let program = manual_block(TUTORIAL, "python");
    board.laptop.write("app/shop.py", &program);
    let image = sample("python");
    let load = format!("skep load -qi {}", image.display());
    board
        .sh(&format!("{load}; skep tag python:sample python:3-slim"))
        .ok();
    board.sh("cd app; skep compose up -d --wait").ok();
    wait_for_page(board, "Hello, visitor");
}

/// Returns the packages' names with the versions that the board lacks.
fn missing_versions(board: &Board) -> Vec<String> {
    let listed = board.root("dpkg-query -W -f '${Package}=${Version}${db:Status-Abbrev}\n'");
    let fetched = "for file in os/packages/*.deb; do dpkg-deb -W --showformat '${Package}=${Version}ii\n' $file; done";
    let fetched = board.laptop.sh(fetched);
    let is_missing = |line: &&str| !listed.ok().lines().any(|own| own.trim() == *line);
    let missing = fetched.ok().lines().filter(is_missing);
    missing.map(str::to_owned).collect()
}

/// Holds a lock of apt or dpkg for a while, as their timers' jobs do.
fn hold_lock(board: &Board, path: &str) {
    let program = format!(
        "import fcntl, time; lock = open('{path}', 'w'); fcntl.lockf(lock, fcntl.LOCK_EX); time.sleep(45)"
    );
    board
        .root(&format!("systemd-run python3 -c \"{program}\""))
        .ok();
    board.wait_until("the lock is held", &format!("lslocks -u | grep {path}"));
}

fn install_security_updates(board: &mut Board) {
    let mirror = System::Trixie.image().with_file_name("security");
    board.sh(&format!("cp -r {} srv", mirror.display())).ok();
    board
        .root(&format!(
            "echo '{SOURCE}' >/etc/apt/sources.list; apt-mark hold linux-image-amd64"
        ))
        .ok();
    hold_lock(board, "/var/lib/apt/lists/lock");
    let fetched = board.sh("skep os fetch self os");
    assert!(
        fetched.ok().contains("Fetched") && !missing_versions(board).is_empty(),
        "Debian has no update since its last point release: build the guest again once it has"
    );
    assert!(!board.sh("skep os ls").ok().contains(" ago"));

    let applying = board.spawn("skep os apply os");
    board
        .root("systemctl start --no-block apt-daily apt-daily-upgrade dpkg-db-backup logrotate")
        .ok();
    within(UPDATE_TIMEOUT, "the board reboots", || {
        assert!(
            !applying.output().contains("halted"),
            "{}",
            applying.output()
        );
        board.guest.is_off().then_some(())
    });
    board.guest.follow_reboot();
    assert!(finish(applying).contains("1 of 1 boards updated"));
    assert_eq!(missing_versions(board), [""; 0]);
    assert!(board.sh("skep os ls").ok().contains(" ago"));
}

#[test]
fn a_card_runs_the_tutorial_and_takes_a_new_address_and_debians_security_updates() {
    let mut board = boot_a_founders_card();
    run_the_tutorial(&board);
    board.write_profiles(&[("lan", STATIC_PROFILE)]);
    board.sh("skep os apply os").ok();
    assert_eq!(board.profiles(), "skep-lan");
    install_security_updates(&mut board);
    wait_for_page(&board, "Hello, visitor");
    assert_eq!(board.root("systemctl --failed --no-legend").ok(), "");
    let renamed = board.root("journalctl -b -u skep | grep -c 'is now called'");
    assert_eq!(renamed.out.trim(), "0", "cloud-init has named the board");
    board.root("test ! -e /var/lib/skep/tries").ok();
}

#[test]
fn a_container_that_resets_its_board_is_paused_and_can_be_corrected_from_afar() {
    let mut board = Board::alone(System::Trixie);
    let create = "skep service create -d --name bad --mount type=bind,src=/proc,dst=/host busybox \
        sh -c 'sleep 3; echo b >/host/sysrq-trigger'";
    let load = format!("skep load -qi {}", sample("busybox").display());
    board.sh(&format!("{load}; {create}")).ok();
    // The first reset follows an ordinary boot, which counts nothing.
    for _ in 0..5 {
        within(GUEST_TIMEOUT, "the container resets the board", || {
            board.guest.is_off().then_some(())
        });
        board.guest.power_on();
    }
    within(GUEST_TIMEOUT, "a condition tells of the pause", || {
        std::thread::sleep(Duration::from_secs(5));
        assert!(!board.guest.is_off(), "the board was reset again");
        let conditions = board.sh("skep alert ls");
        conditions.out.contains("BootLoop").then_some(())
    });
    let doctor = board.sh("skep service ps --no-trunc bad; skep doctor");
    assert!(doctor.out.contains("service bad is paused"), "{doctor}");
    board
        .sh("skep service update -q --args 'sleep 1d' bad")
        .ok();
}
