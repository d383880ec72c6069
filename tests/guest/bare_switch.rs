//! A card under NetworkManager whose lease, time and link come late or go away.

use skep_tests::{Fleet, GUEST_TIMEOUT, Guest, System, run_with_timeout, skep, within};
use std::process::Command;

const BLOCK_DHCP: &str = "add table ip bare; \
    add chain ip bare in { type filter hook input priority 0; }; \
    add rule ip bare in udp dport 67 drop";
const ADD_VPN: &str = "sudo sh -c 'ip tuntap add tun0 mode tun && \
    ip addr add 100.64.0.9/32 dev tun0 && ip link set tun0 up'";

fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    within(GUEST_TIMEOUT, what, || is_so().then_some(()));
    eprintln!("{what}");
}

#[test]
fn a_fleet_forms_without_dhcp_and_follows_the_lease_the_time_and_the_link() {
    check_card_of(System::Bookworm);
}

/// Its NetworkManager drops the link-local address when the lease comes.
#[test]
fn the_same_holds_after_a_first_boot_with_cloud_init() {
    check_card_of(System::Trixie);
}

fn check_card_of(system: System) {
    let [mut founder] = Guest::without_disks_of(system);
    let lan = founder.lan().clone();
    lan.run(&["nft", BLOCK_DHCP]).ok();
    let fleet = Fleet::prepare();
    fleet.init(&["--managers", "1"]).ok();
    let mut card = Command::new(skep());
    card.current_dir(fleet.path("."))
        .args(["card", "--provision", "founder"]);
    card.arg("--from")
        .arg(system.image())
        .arg("-o")
        .arg(founder.disk());
    run_with_timeout(GUEST_TIMEOUT, &mut card).ok();
    founder.power_on();

    let mut member = fleet.flash(&lan, "member");
    member.boot_offline();
    member.link_up("eth0");
    member
        .run(&["sh", "-c", "ip addr add 169.254.0.7/16 dev eth0 scope link"])
        .ok();
    let has_manager_at = |ip| member.info("{{json .Swarm.RemoteManagers}}").contains(ip);
    wait("the fleet forms on link-local addresses", || {
        member.info("{{.Swarm.LocalNodeState}}") == "active" && has_manager_at("169.254.")
    });

    lan.run(&["nft", "delete table ip bare"]).ok();
    member.lease("eth0");
    wait("both nodes advertise their leases", || {
        has_manager_at("10.77.0.100")
            && member.info("{{.Swarm.NodeAddr}}") == member.address().to_string()
    });

    founder.wait_for_ssh();
    founder.ssh("sudo date -s '+120 days'").ok();
    wait("the member renews after the founder's clock step", || {
        member.log().contains("has another certificate")
    });

    founder.ssh(ADD_VPN).ok();
    let outage =
        "nmcli device disconnect eth0; sleep 12; nmcli device connect eth0; touch /run/back";
    // The connection may end before ssh receives the exit status.
    founder.ssh(&format!("sudo systemd-run sh -c '{outage}'"));
    wait("both nodes are ready after the outage", || {
        let nodes = founder.ssh("test -e /run/back && sudo skep node ls --format '{{.Status}}'");
        nodes.out.trim() == "Ready\nReady" && has_manager_at("10.77.0.100")
    });
    let log = founder.ssh("sudo journalctl -u skep");
    assert!(!log.ok().contains("changed to 100.64.0.9"), "{}", log.out);
    founder
        .ssh("test -e /run/NetworkManager/conf.d/90-skep.conf")
        .ok();

    founder.reboot();
    wait("both nodes are ready after the second boot", || {
        founder
            .ssh("skep node ls --format '{{.Status}}'")
            .out
            .trim()
            == "Ready\nReady"
    });
    crate::settings::check(&founder, system);
}
