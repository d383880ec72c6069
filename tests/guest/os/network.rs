//! A static address, a wrong gateway and a wrong subnet: on a lone board, in a fleet and at sites.

use super::{Board, finish};
use skep_tests::sites::Channel;
use skep_tests::{GUEST_TIMEOUT, Node, System, within};
use std::time::Instant;

/// Returns a profile with a static address, and these further lines of `[ipv4]`.
fn wired(address: &str, more: &str) -> String {
    format!(
        "[connection]\ntype=ethernet\n[ipv4]\nmethod=manual\naddress1={address}/24\n{more}\n[ipv6]\nmethod=disabled\n"
    )
}

fn wrong_gateway() -> String {
    wired("10.77.0.100", "gateway=10.77.0.253")
}

fn wrong_subnet() -> String {
    wired("192.168.9.9", "")
}

/// A closed port costs the guest far less than its ssh server would.
pub(super) fn answers(board: &Board, address: &str) -> bool {
    let probe = format!("sleep 1; timeout 3 bash -c '</dev/tcp/{address}/9'");
    board.laptop.sh(&probe).err.contains("Connection refused")
}

fn wait_until_gone(board: &Board) {
    within(GUEST_TIMEOUT, "the board leaves the LAN", || {
        (0..3).all(|_| !answers(board, "10.77.0.100")).then_some(())
    });
}

#[test]
fn a_lone_board_keeps_only_an_address_at_which_the_laptop_reaches_it() {
    let mut board = Board::alone(System::Bookworm);
    board.write_profiles(&[("lan", &wrong_gateway())]);
    let refused = board.sh("skep os apply os");
    assert!(
        refused
            .exits(1)
            .out
            .contains("the gateway 10.77.0.253 does not respond"),
        "{refused}"
    );
    assert_eq!(board.profiles(), "");

    board.write_profiles(&[("lan", &wrong_subnet())]);
    board.sh("skep os apply -d os").ok();
    wait_until_gone(&board);
    board.cut_power_and_boot();
    board.wait_until("the agent runs", "skep node ls");
    assert!(
        board
            .sh("skep os apply")
            .exits(1)
            .out
            .contains("lost power")
    );
    assert_eq!(board.profiles(), "");

    board.write_profiles(&[("lan", &wired("10.77.0.150", "gateway=10.77.0.1"))]);
    assert!(
        board
            .sh("skep os apply os")
            .ok()
            .contains("1 of 1 boards updated")
    );
    assert!(answers(&board, "10.77.0.150") && !answers(&board, "10.77.0.100"));
    let files = board.sh("skep node shell self sh -c 'ls /etc/NetworkManager/system-connections; systemctl list-timers --all'");
    assert!(
        files.ok().contains("skep-lan-") && !files.out.contains("undo"),
        "{files}"
    );
    assert!(!board.sh("skep os apply os").ok().contains("changing"));

    board.sh("skep node poweroff --all").ok();
    within(GUEST_TIMEOUT, "the board halts", || {
        board.guest.is_off().then_some(())
    });
    board.guest.power_on();
    within(GUEST_TIMEOUT, "it has its address again", || {
        answers(&board, "10.77.0.150").then_some(())
    });
}

#[test]
fn a_board_ends_with_what_its_profiles_say_or_refuses_them() {
    let board = Board::alone(System::Bookworm);
    for (lines, reason) in [
        ("gatway=10.77.0.1", "would ignore gatway of [ipv4]"),
        ("may-fail=no", "would ignore may-fail of [ipv4]"),
        ("[ip6]\ndad-timeout=0", "would ignore dad-timeout of [ip6]"),
        ("", "has no gateway any more"),
    ] {
        board.write_profiles(&[("lan", &wired("10.77.0.100", lines))]);
        let refused = board.sh("skep os apply os");
        assert!(refused.exits(1).out.contains(reason), "{refused}");
    }
    let with_defaults = "gateway=10.77.0.1\ndns=10.77.0.1;\ndns-search=\nmay-fail=true";
    let fixed = wired("10.77.0.150", with_defaults);
    board.write_profiles(&[("lan", &fixed)]);
    board.sh("skep os apply -d os").ok();
    wait_until_gone(&board);
    let cancelled = board.sh("until skep os apply --cancel; do sleep 2; done");
    assert!(cancelled.ok().contains("0 of 1 boards"), "{cancelled}");
    assert_eq!(board.profiles(), "");

    let dhcp = "[connection]\ntype=ethernet\nautoconnect-priority=10\n";
    board.write_profiles(&[("lan", &fixed), ("spare", dhcp)]);
    let applied = board.sh("skep os apply os");
    assert!(
        applied
            .exits(0)
            .err
            .contains("from 10.77.0.100 to 10.77.0.150"),
        "{applied}"
    );
    assert!(answers(&board, "10.77.0.150") && !answers(&board, "10.77.0.100"));
}

#[test]
fn a_static_address_is_refused_while_another_device_has_it() {
    let board = Board::alone(System::Bookworm);
    let printer = Node::prepare(&board.laptop.internet, "printer");
    let address = printer.address().to_string();
    board.write_profiles(&[("lan", &wired(&address, "gateway=10.77.0.1"))]);
    let refused = board.sh("skep os apply os");
    let reason = format!("already has the address {address}");
    assert!(refused.exits(1).out.contains(&reason), "{refused}");
    assert!(!refused.out.contains("changing"), "{refused}");
    assert!(!refused.err.contains("Ctrl-C"), "{refused}");
    assert_eq!(board.profiles(), "");

    // The board's ARP cache still has the printer.
    printer.disconnect();
    let retried = board.sh("script -qec '$SKEP os apply --retry' /dev/null");
    assert!(retried.ok().contains("1 of 1 boards updated"), "{retried}");
    assert!(retried.out.contains("skep os apply --cancel"), "{retried}");
    assert!(answers(&board, &address));
}

#[test]
fn a_worker_returns_to_its_leader_even_without_its_agent() {
    let board = Board::install(System::Bookworm, Channel::prepare());
    let _leader = board.join_a_leader();
    let apply = "skep os apply os";

    let stop_agent =
        "until ip address | grep -q 192.168.9.9; do sleep 1; done; systemctl stop skep";
    board
        .root(&format!("systemd-run sh -c '{stop_agent}'"))
        .ok();
    board.laptop.sh("mkdir -p os/network/raspberrypi").ok();
    let own_profile = "os/network/raspberrypi/lan.nmconnection";
    board.laptop.write(own_profile, &wrong_subnet());
    let applying = board.spawn(apply);
    within(GUEST_TIMEOUT, "the worker begins", || {
        let output = applying.output();
        assert!(
            !output.contains("failed") && !output.contains("Error"),
            "{output}"
        );
        output.contains("raspberrypi: changing").then_some(())
    });
    wait_until_gone(&board);
    let gone_at = Instant::now();
    within(GUEST_TIMEOUT, "systemd undoes the profile", || {
        answers(&board, "10.77.0.100").then_some(())
    });
    println!("back after {:?}", gone_at.elapsed());
    board
        .root("! systemctl is-active skep; systemctl start skep")
        .ok();
    assert!(finish(applying).contains("its agent ended"));
    assert_eq!(board.profiles(), "");

    let fixed = wired("10.77.0.150", "gateway=10.77.0.1");
    board.laptop.write(own_profile, &fixed);
    let applied = board.sh(apply);
    assert!(applied.ok().contains("raspberrypi: updated"), "{applied}");
    assert!(applied.out.contains("leader: skipped"), "{applied}");
    let addresses = board.sh("skep node shell raspberrypi hostname -I");
    assert!(addresses.ok().contains("10.77.0.150"));
}

#[test]
fn of_three_sites_only_the_first_gets_a_wrong_profile() {
    let board = Board::install(System::Bookworm, Channel::start());
    let _others = board.join_three_sites();
    for (number, profile, reason) in [
        (
            1,
            wrong_gateway(),
            "the gateway 10.77.0.253 does not respond",
        ),
        (2, wrong_subnet(), "does not reach its site's channel"),
    ] {
        board.release_profiles(number, &[("lan", &profile)]);
        board.check_halt_in_the_first_wave(reason);
    }
    assert!(!skep_tests::dir_contains(
        &board.laptop.path("srv"),
        "192.168.9.9"
    ));
    board.release_profiles(3, &[("lan", &wired("10.77.0.150", "gateway=10.77.0.1"))]);
    board.wait_for_report(", os.3.skep");
    assert!(
        board
            .sh("skep sites ls shops first")
            .out
            .contains("Debian GNU/Linux 12")
    );
    assert!(answers(&board, "10.77.0.150"));
}
