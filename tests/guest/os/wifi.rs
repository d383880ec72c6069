//! Real WPA2 between two radios of `mac80211_hwsim`. The access point has a network namespace of its
//! own in the guest. Either ssh and the laptop use the cable, which has no default route, or the access
//! point has the cable, and the board only its radio.

use super::Board;
use skep_tests::System;
use skep_tests::sites::{Channel, manual_block};

const ACCESS_POINT: &str = r#"
modprobe mac80211_hwsim radios=2
if ip netns add router; then
    iw phy "$(cat /sys/class/net/wlan1/phy80211/name)" set netns name router
    ip -n router address add 10.88.0.1/24 dev wlan1
fi
printf '%s\n' interface=wlan1 ssid=Home channel=1 hw_mode=g wpa=2 wpa_key_mgmt=WPA-PSK rsn_pairwise=CCMP \
    "wpa_passphrase=$(cat /etc/router-password)" >/run/router.conf
ip netns exec router dnsmasq --conf-file=/dev/null --port=0 --no-ping --dhcp-range=10.88.0.10,10.88.0.20
exec ip netns exec router hostapd /run/router.conf
"#;
/// The board's radio gets the cable's MAC address, and so its lease.
const BRIDGE: &str = r#"
modprobe mac80211_hwsim radios=2
if ip netns add router; then
    printf '%s\n' [connection] "wifi.cloned-mac-address=$(cat /sys/class/net/eth0/address)" >/etc/NetworkManager/conf.d/mac.conf
    nmcli general reload conf
    iw phy "$(cat /sys/class/net/wlan1/phy80211/name)" set netns name router
    ip link set eth0 netns router
    ip -n router link add br0 up type bridge
    ip -n router link set eth0 address 52:54:00:00:01:01 master br0 up
fi
printf '%s\n' interface=wlan1 bridge=br0 ssid=Home channel=1 hw_mode=g wpa=2 wpa_key_mgmt=WPA-PSK rsn_pairwise=CCMP \
    "wpa_passphrase=$(cat /etc/router-password)" >/run/router.conf
exec ip netns exec router hostapd /run/router.conf
"#;
const UNIT: &str =
    "[Service]\nExecStart=sh -e /etc/router.sh\n[Install]\nWantedBy=multi-user.target";

/// Returns the guide's profile with this password.
fn profile(password: &str) -> String {
    manual_block("guides/change-the-network.md", "ini").replace("the old password", password)
}

fn set_router_password(board: &Board, password: &str) {
    println!("the router has {password}");
    board
        .root(&format!(
            "echo '{password}' >/etc/router-password; sync; systemd-run --on-active=5 --timer-property=AccuracySec=1 systemctl restart router"
        ))
        .ok();
}

fn wait_for_connection(board: &Board, name: &str) {
    let state = "nmcli -g GENERAL.STATE,GENERAL.CONNECTION device show wlan0 | xargs";
    board.wait_until(
        &format!("Wi-Fi has {name}"),
        &format!("{state} | grep -x '100 (connected) {name}'"),
    );
}

fn wait_for_refusal(board: &Board) {
    board
        .root("journalctl --rotate --vacuum-time=1s 2>/dev/null")
        .ok();
    board.wait_until(
        "NetworkManager gives up",
        "journalctl -u NetworkManager | grep no-secrets",
    );
}

/// Puts the board on the Wi-Fi of Imager's profile, with this script as the access point.
fn connect(board: &Board, access_point: &str) {
    board
        .root(&format!(
            "cat >/etc/router.sh <<'END'\n{access_point}\nEND
             echo '{UNIT}' >/etc/systemd/system/router.service; systemctl enable router
             cable=$(nmcli -g GENERAL.CONNECTION device show eth0)
             nmcli connection modify \"$cable\" ipv4.never-default yes; nmcli device reapply eth0
             nmcli connection add type wifi con-name preconfigured ifname wlan0 ssid Home \
                 wifi-sec.key-mgmt wpa-psk wifi-sec.psk 'of Imager'"
        ))
        .ok();
    set_router_password(board, "of Imager");
    wait_for_connection(board, "preconfigured");
}

/// Returns a swarm of one board, which has both Wi-Fi and a cable.
fn on_wifi(system: System) -> Board {
    let board = Board::alone(system);
    connect(&board, ACCESS_POINT);
    board
}

fn rotate_the_password(board: &Board) {
    board.write_profiles(&[("home", &profile("mistyped one"))]);
    let refused = board.sh("skep os apply os");
    assert!(
        refused.exits(1).out.contains("refuses its password"),
        "{refused}"
    );
    assert_eq!(board.profiles(), "");
    wait_for_connection(board, "preconfigured");

    board.write_profiles(&[
        ("home", &profile("of Imager")),
        ("next", &profile("of next month")),
    ]);
    let applied = board.sh("skep os apply os");
    assert!(
        applied
            .exits(0)
            .err
            .contains("profile next is stored as a spare"),
        "{applied}"
    );
    assert_eq!(board.profiles(), "skep-home skep-next");
    set_router_password(board, "of next month");
    wait_for_connection(board, "skep-next");

    board.write_profiles(&[("next", &profile("of next month"))]);
    let applied = board.sh("skep os apply os");
    assert!(!applied.exits(0).err.contains("raspberrypi"), "{applied}");
    assert_eq!(board.profiles(), "skep-next");
    board.root("! journalctl -u skep | grep 'of next month' && ! grep -r 'of next month' /var/lib/skep/os/record").ok();

    let removal = manual_block("guides/change-the-network.md", "sh");
    board.sh(&removal.replace("pi1", "raspberrypi")).ok();
    board
        .root("! grep -r 'psk=of Imager' /etc/NetworkManager")
        .ok();
    wait_for_connection(board, "skep-next");
}

#[test]
fn a_password_is_rotated_on_debian_12() {
    rotate_the_password(&on_wifi(System::Bookworm));
}

#[test]
fn a_password_is_rotated_on_debian_13() {
    rotate_the_password(&on_wifi(System::Trixie));
}

#[test]
fn a_password_is_rotated_on_a_worker_without_a_cable() {
    let board = Board::install(System::Bookworm, Channel::prepare());
    connect(&board, BRIDGE);
    let _leader = board.join_a_leader();
    rotate_the_password(&board);
}

#[test]
fn a_password_is_rotated_at_a_site_and_only_the_first_wave_gets_a_wrong_one() {
    let board = Board::install(System::Bookworm, Channel::start());
    connect(&board, BRIDGE);
    let _others = board.join_three_sites();
    board.release_profiles(1, &[("home", &profile("mistyped one"))]);
    board.check_halt_in_the_first_wave("refuses its password");

    let next = profile("of next month");
    board.release_profiles(2, &[("home", &profile("of Imager")), ("next", &next)]);
    board.wait_for_report(", os.2.skep");
    set_router_password(&board, "of next month");
    wait_for_connection(&board, "skep-next");
    board.release_profiles(3, &[("next", &next)]);
    board.wait_for_report(", os.3.skep");
    assert_eq!(board.profiles(), "skep-next");
    assert!(!skep_tests::dir_contains(
        &board.laptop.path("srv"),
        "of next month"
    ));
}

#[test]
fn a_board_always_comes_back() {
    let mut board = on_wifi(System::Bookworm);
    board
        .sh("minisign -G -W -p fleet.pub -s fleet.key; skep swarm update --bundle-key fleet.pub")
        .ok();
    set_router_password(&board, "only for a while");
    wait_for_refusal(&board);
    set_router_password(&board, "of Imager");
    wait_for_connection(&board, "preconfigured");

    board
        .root(": >/etc/NetworkManager/system-connections/preconfigured.nmconnection; sync")
        .ok();
    board.cut_power_and_boot();
    wait_for_connection(&board, "preconfigured");

    set_router_password(&board, "from the card");
    let windows = format!("\u{feff}{}", profile("from the card").replace('\n', "\r\n"));
    let card = "/boot/firmware/skep";
    board.root(&format!("mkdir -p {card}; printf %s '{windows}' >{card}/card.nmconnection.txt; systemctl restart skep")).ok();
    wait_for_connection(&board, "skep-card");
    board.wait_until(
        "the card has the result",
        &format!("grep 'has stored' {card}/card.result.txt"),
    );
    board
        .root(&format!("! grep -r 'from the card' {card}"))
        .ok();

    set_router_password(&board, "from the stick");
    for name in ["signed", "unsigned"] {
        board
            .laptop
            .write(&format!("{name}.nmconnection"), &profile("from the stick"));
    }
    let make_stick = "minisign -S -s fleet.key -m signed.nmconnection; mkfs.vfat -C stick 1024; mcopy -i stick *.nmconnection* ::";
    board.sh(make_stick).ok();
    board
        .guest
        .put_file(&board.laptop.path("stick"), "/tmp/stick");
    board.wait_until("the board is offline", "! ip route | grep default");
    let results = board.root(
        "stick=$(losetup -f --show /tmp/stick); skep agent --deploy-stick $stick; mount $stick /mnt; cd /mnt; grep . *.txt",
    );
    assert!(
        results
            .ok()
            .contains("unsigned.result.txt:The board has refused"),
        "{results}"
    );
    wait_for_connection(&board, "skep-signed");
}
