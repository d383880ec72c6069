//! A board stays reachable after its trial: with other routers, other adapters and a bad package.

use super::network::answers;
use super::{Board, finish, packages};
use skep_tests::{Adapters, Background, GUEST_TIMEOUT, System, within};
use std::time::{Duration, Instant};

const CABLE: &str = "[connection]\ntype=ethernet\n[ipv4]\nmethod=manual\naddress1=10.77.0.100/24\ngateway=10.77.0.254\ndns=10.77.0.254;\n";
const DHCP: &str = "[connection]\ntype=ethernet\n";
const FIVE_MINUTES: Duration = Duration::from_secs(300);
/// The third bytes of the subnet of [`CABLE`], and of a new router's.
const HOME: u8 = 0;
const OTHER: u8 = 9;

/// The address `.254` of a subnet. It leases `.200`, and resolves every name.
struct Router {
    subnet: u8,
    _server: Background,
}

/// Replaces the LAN's router. `None` switches it off.
fn set_router(board: &mut Board, router: &mut Option<Router>, subnet: Option<u8>) {
    println!("the router has the subnet {subnet:?}");
    board.guest.stop_dhcp();
    if let Some(Router { subnet, .. }) = router.take() {
        board
            .sh(&format!("ip address del 10.77.{subnet}.254/24 dev br0"))
            .ok();
    }
    *router = subnet.map(|subnet| {
        let net = format!("10.77.{subnet}");
        board.sh(&format!("ip address add {net}.254/24 dev br0")).ok();
        let server = format!(
            "rm -f leases; exec dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --no-ping --interface=br0 \
             --dhcp-leasefile=$PWD/leases --dhcp-authoritative --dhcp-range={net}.200,{net}.201 --dhcp-sequential-ip \
             --dhcp-option=3,{net}.254 --dhcp-option=6,{net}.254 --address=/#/{net}.254"
        );
        Router { subnet, _server: board.spawn(&server) }
    });
}

#[test]
fn a_change_counts_only_if_what_worked_still_works() {
    let mut board = Board::alone(System::Trixie);
    let mut router = None;
    set_router(&mut board, &mut router, Some(HOME));
    let without_names = CABLE.replace("dns=10.77.0.254", "dns=10.77.0.11");
    board.write_profiles(&[("cable", &without_names)]);
    let refused = board.sh("skep os apply os");
    assert!(
        refused
            .exits(1)
            .out
            .contains("--accept-loss names), so the board has returned"),
        "{refused}"
    );
    let accepted = board.sh("skep os apply --accept-loss names os");
    assert!(
        accepted.exits(0).err.contains("to 10.77.0.100"),
        "{accepted}"
    );

    board.write_profiles(&[("cable", CABLE), ("any", DHCP)]);
    let applied = board.sh("skep os apply os");
    assert!(!applied.exits(0).err.contains("address"), "{applied}");
    assert!(answers(&board, "10.77.0.100"));

    let card = "/boot/firmware/skep";
    let mistyped = CABLE.replace("gateway", "gatway");
    board.root(&format!("mkdir -p {card}; printf %s '{mistyped}' >{card}/card.nmconnection; systemctl restart skep")).ok();
    board.wait_until(
        "the card has the result",
        &format!("grep 'line 6: .* gatway' {card}/card.result.txt"),
    );
    board.root(&format!("rm -r {card}")).ok();

    packages::build(
        &board,
        "rm -r os; settings=demo/usr/lib/NetworkManager/conf.d; mkdir -p $settings
         printf '%s\\n' '[global-dns]' '[global-dns-domain-*]' servers=10.77.0.11 >$settings/demo.conf; deb demo 1 all",
    );
    let applying = board.spawn("skep os apply os");
    board.guest.follow_reboot();
    assert!(finish(applying).contains("since its reboot no name server"));
    board.sh("skep os apply --retry").exits(1);
    within(GUEST_TIMEOUT, "the board has a condition", || {
        board
            .sh("sleep 5; skep status")
            .out
            .contains("has lost a part of its network")
            .then_some(())
    });
    let accepted = board.sh("skep os apply --accept-loss names os");
    assert!(
        accepted.exits(0).err.contains("profile cable stays"),
        "{accepted}"
    );
}

#[test]
fn a_second_link_does_not_get_the_default_route_by_a_change_or_its_undo() {
    let board = Board::alone(System::Trixie);
    board
        .root(
            "ip link add eth7 type veth peer name camera; ip link set camera up
             nmcli connection add type ethernet ifname eth7 con-name camera ip4 10.88.0.2/24 gw4 10.88.0.1
             nmcli connection up camera",
        )
        .ok();
    for (gateway, code) in [("10.77.0.253", 1), ("10.77.0.1", 0)] {
        board.write_profiles(&[("cable", &CABLE.replace("10.77.0.254", gateway))]);
        board.sh("skep os apply os").exits(code);
        board.wait_until(
            "eth0 has the first of two default routes",
            "ip route show default | xargs | grep 'dev eth0.*dev eth7'",
        );
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Router(Option<u8>),
    Boot(Adapters),
    /// Applies [`CABLE`], with or without a DHCP profile of the same priority.
    Apply {
        has_dhcp: bool,
    },
}

/// Returns some events that have stranded boards, and then as many at random as `SKEP_NETWORK_STEPS` says.
fn events() -> Vec<Event> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let mut state: u64 = number("SKEP_FAULT_SEED", 1);
    let mut below = |bound: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    let swapped = Adapters {
        has_idle_first: true,
        ..Adapters::default()
    };
    let mut events = vec![
        Event::Router(Some(OTHER)),
        Event::Router(Some(HOME)),
        Event::Boot(swapped),
        Event::Boot(Adapters {
            is_other_board: true,
            ..swapped
        }),
    ];
    events.extend(
        (0..number("SKEP_NETWORK_STEPS", 2)).map(|_| match below(4) {
            0 => Event::Boot(Adapters {
                has_idle_first: below(2) == 0,
                is_other_board: below(2) == 0,
            }),
            1 => Event::Apply {
                has_dhcp: below(2) == 0,
            },
            _ => Event::Router([None, Some(HOME), Some(OTHER)][below(3) as usize]),
        }),
    );
    events
}

#[test]
fn a_board_answers_within_five_minutes_whenever_a_profile_could_work() {
    let started_at = Instant::now();
    let mut board = Board::alone(System::Trixie);
    // An emulated boot takes minutes, which a board's does not.
    let boot_time = started_at.elapsed();
    let mut router = None;
    set_router(&mut board, &mut router, Some(HOME));
    board.write_profiles(&[("cable", CABLE)]);
    board.sh("skep os apply os").ok();
    board.root("sync").ok();
    // The board on whose adapter the profile has last worked.
    let mut knows_other_board = false;
    for event in events() {
        println!("{event:?}");
        let began_at = Instant::now();
        let mut limit = FIVE_MINUTES;
        match event {
            Event::Router(subnet) => set_router(&mut board, &mut router, subnet),
            Event::Boot(adapters) => {
                board.guest.cut_power();
                board.guest.adapters = adapters;
                board.guest.power_on();
                board.sh("ip neighbour flush dev br0").ok();
                limit += boot_time;
            }
            Event::Apply { has_dhcp } => {
                board.write_profiles(&[("cable", CABLE), ("any", DHCP)][..=usize::from(has_dhcp)]);
                // Whether the board takes it depends on the router. It must answer either way.
                board.sh("skep os apply os");
            }
        }
        let Adapters {
            has_idle_first,
            is_other_board,
        } = board.guest.adapters;
        // Without a router, nothing tells a new board which of two cables leads to the LAN.
        if router.is_none() && has_idle_first && is_other_board != knows_other_board {
            continue;
        }
        let addresses: &[&str] = match router.as_ref().map(|router| router.subnet) {
            Some(OTHER) => &["10.77.9.200", "10.77.9.201"],
            _ => &["10.77.0.100"],
        };
        within(limit, "the board answers", || {
            addresses
                .iter()
                .any(|address| answers(&board, address))
                .then_some(())
        });
        println!("the board answers after {:?}", began_at.elapsed());
        if matches!(event, Event::Boot(_)) {
            within(GUEST_TIMEOUT, "the agent runs", || {
                (board.sh("skep node ls").code == 0).then_some(())
            });
        }
        if router.as_ref().is_some_and(|router| router.subnet == HOME) {
            // The agent stores a new adapter at its next look.
            std::thread::sleep(Duration::from_secs(40));
            knows_other_board = is_other_board;
        }
    }
}
