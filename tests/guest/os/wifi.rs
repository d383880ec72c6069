//! Real WPA2 between two radios of `mac80211_hwsim`. The access point has a network namespace of its
//! own in the guest. ssh and the laptop use the cable, which has no default route.

use super::Board;
use skep_tests::System;
use skep_tests::sites::manual_block;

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
            "echo '{password}' >/etc/router-password; sync; systemctl restart router"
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

/// Returns a board on the Wi-Fi of Imager's profile.
fn on_wifi(system: System) -> Board {
    let board = Board::alone(system);
    board
        .root(&format!(
            "cat >/etc/router.sh <<'END'\n{ACCESS_POINT}\nEND
             echo '{UNIT}' >/etc/systemd/system/router.service; systemctl enable router
             cable=$(nmcli -g GENERAL.CONNECTION device show eth0)
             nmcli connection modify \"$cable\" ipv4.never-default yes; nmcli device reapply eth0
             nmcli connection add type wifi con-name preconfigured ifname wlan0 ssid Home \
                 wifi-sec.key-mgmt wpa-psk wifi-sec.psk 'of Imager'"
        ))
        .ok();
    set_router_password(&board, "of Imager");
    wait_for_connection(&board, "preconfigured");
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
    assert_eq!(board.sh("skep os apply os").exits(0).err, "");
    assert_eq!(board.profiles(), "skep-next");
    board.root("! journalctl -u skep | grep 'of next month' && ! grep -r 'of next month' /var/lib/skep/os/record").ok();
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
