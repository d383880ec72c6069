//! A floating address and its name beside NetworkManager and the system's Avahi.

use skep_tests::{Avahi, GUEST_TIMEOUT, Guest, Node, within};

const ADDRESS: &str = "10.77.0.50";

fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    within(GUEST_TIMEOUT, what, || is_so().then_some(()));
    eprintln!("{what}");
}

#[test]
fn a_floating_address_and_its_name_outlast_network_manager() {
    let guest = Guest::start();
    crate::install_service(&guest);
    let advertised = || {
        guest
            .ssh("skep info -f '{{.Swarm.NodeAddr}}'")
            .ok()
            .to_owned()
    };
    let own = advertised();
    let laptop = Node::prepare(guest.lan(), "laptop");
    let labels = format!("--label-add skep.address={ADDRESS} --label-add skep.mdns=shop");
    guest
        .ssh(&format!("skep service update -d {labels} web"))
        .ok();
    for (number, command) in [
        "true",
        "nmcli device reapply eth0",
        "systemctl restart NetworkManager",
        "nmcli device disconnect eth0; sleep 8; nmcli device connect eth0",
        "nmcli networking off; sleep 8; nmcli networking on",
        "ip link set eth0 down; sleep 15; ip link set eth0 up",
    ]
    .into_iter()
    .enumerate()
    {
        // The connection may end before ssh receives the exit status.
        guest.ssh(&format!(
            "sudo systemd-run sh -c '{command}; touch /run/done{number}'"
        ));
        wait(command, || {
            guest.ssh(&format!("test -e /run/done{number}")).code == 0
        });
        wait("the address answers", || {
            guest
                .lan()
                .get(&format!("http://{ADDRESS}:8080/"))
                .out
                .trim()
                == "web 1"
        });
        wait("the node resolves the name", || {
            guest
                .ssh("getent ahostsv4 shop.local")
                .out
                .contains(ADDRESS)
        });
        assert_eq!(advertised(), own);
        // An interface that it has left to others is "connected (externally)".
        wait("NetworkManager controls eth0", || {
            guest.ssh("nmcli -g GENERAL.STATE device show eth0").ok() == "100 (connected)"
        });
    }
    let resolver = Avahi::start(&laptop);
    resolver.wait_for("shop.local", ADDRESS);
    resolver.wait_for(&format!("{}.local", guest.ssh("uname -n").ok()), &own);

    // NetworkManager must not have made the address its own.
    guest.ssh("sudo systemctl stop skep").ok();
    wait("the address expires", || {
        !guest.ssh("ip addr").ok().contains(ADDRESS)
    });
    assert_eq!(
        guest.ssh("nmcli -g GENERAL.STATE device show eth0").ok(),
        "100 (connected)"
    );
}
