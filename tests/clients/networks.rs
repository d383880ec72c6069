//! Compares `network` commands on one node with dockerd, using both clients. Most cases check error
//! messages.

use crate::parity::output::{MustMatch, OLDER_WORDING, Side, compare};
use MustMatch::{All, Clients};
use skep_tests::{Client, Dockerd, Node};

const NAME_INSTEAD_OF_IDS: &str =
    "skep prints the network's name; Docker prints two IDs, one of them never shown before";

/// Commands that create the same networks on both engines.
const SETUP: &[&str] = &[
    "network create --subnet 10.1.0.0/24 --label a=b one",
    "network create --internal -o com.docker.network.bridge.name=mine two",
    "network create --config-only --subnet 10.4.0.0/24 -o com.docker.network.driver.mtu=1400 settings",
    "network create --config-from settings three",
    "network create -d macvlan -o parent=eth0 --subnet 10.66.0.0/24 --ip-range 10.66.0.64/28 --gateway 10.66.0.9 --aux-address x=10.66.0.70 street",
];

const CASES: &[(&str, MustMatch)] = &[
    // Names, drivers, scopes.
    ("network create one", All),
    ("network create host", All),
    ("network create --driver overlay bridge", All),
    ("network create default", All),
    ("network create --driver nope x", All),
    ("network create --driver host x", All),
    ("network create --driver null x", All),
    ("network create --ingress x", All),
    ("network create --scope swarm x", All),
    ("network create --driver overlay x", All),
    ("network create", All),
    ("network create x y", All),
    // Addresses.
    (
        "network create --subnet 10.1.0.0/25 x",
        Clients(OLDER_WORDING),
    ),
    (
        "network create --subnet 10.2.0.1/24 --gateway 10.3.0.1 x",
        All,
    ),
    (
        "network create --subnet 10.2.0.0/24 --ip-range 10.3.0.0/25 x",
        All,
    ),
    (
        "network create --subnet 10.2.0.0/24 --aux-address x=10.3.0.7 x",
        All,
    ),
    ("network create --gateway 10.2.0.1 x", All),
    ("network create --ip-range 10.2.0.0/25 x", All),
    (
        "network create --subnet 10.2.0.0/24 --subnet 10.3.0.0/24 x",
        All,
    ),
    (
        "network create --subnet 10.2.0.0/24 --subnet 10.2.0.0/24 x",
        All,
    ),
    (
        "network create --subnet 10.7.0.0/24 --gateway 10.7.0.0 x",
        All,
    ),
    (
        "network create --subnet 10.7.0.0/24 --gateway 10.7.0.255 x",
        All,
    ),
    (
        "network create --subnet 10.7.0.0/24 --aux-address x=10.7.0.1 x",
        All,
    ),
    ("network create --ipam-driver nope x", All),
    ("network create --ipam-driver null x", All),
    // Options.
    ("network create -o com.docker.network.driver.mtu=x x", All),
    (
        "network create -o com.docker.network.bridge.enable_icc=x x",
        All,
    ),
    (
        "network create -o com.docker.network.bridge.name=mine x",
        Clients(NAME_INSTEAD_OF_IDS),
    ),
    ("network create -d macvlan -o parent=lo x", All),
    (
        "network create -d macvlan -o parent=eth0 -o macvlan_mode=x x",
        All,
    ),
    ("network create -d macvlan -o parent=eth0.5000 x", All),
    // Config-only networks.
    ("network create --config-from nope x", All),
    ("network create --config-only --config-from settings x", All),
    (
        "network create --config-from settings --subnet 10.3.0.0/24 x",
        Clients(OLDER_WORDING),
    ),
    ("network rm settings", All),
    // Lists.
    (
        "network ls --format '{{.Name}} {{.Driver}} {{.Scope}} {{.Internal}}'",
        All,
    ),
    ("network ls --filter type=builtin --format '{{.Name}}'", All),
    (
        "network ls --filter type=custom --filter driver=bridge --format '{{.Name}}'",
        All,
    ),
    ("network ls --filter label=a --format '{{.Name}}'", All),
    (
        "network ls --filter name=t --filter scope=local --format '{{.Name}}'",
        All,
    ),
    (
        "network ls --filter dangling=true --format '{{.Name}}'",
        All,
    ),
    ("network ls --filter nope=1", All),
    ("network ls --filter type=x", All),
    ("network ls --filter dangling=x", All),
    (
        "network inspect --format '{{range .IPAM.Config}}{{.Subnet}} {{.IPRange}} {{.Gateway}} {{.AuxAddress}}{{end}} {{json .Options}} {{.Driver}}' street",
        All,
    ),
    (
        "network inspect --format '{{range .IPAM.Config}}[{{.Gateway}}] [{{.IPRange}}]{{end}}' one",
        All,
    ),
    (
        "network inspect --format '{{json .Options}} {{.ConfigFrom.Network}}' three",
        All,
    ),
    (
        "network inspect --format '{{.Driver}} {{.Scope}} {{.ConfigOnly}}' settings",
        All,
    ),
    // Removing.
    ("network rm nope", All),
    ("network rm bridge", All),
    ("network rm -f nope", All),
    ("network prune -f --filter until=x", All),
    ("network prune -f --filter until=10m", All),
    ("network prune -f --filter label=b", All),
    ("network prune -f --filter nope=1", All),
    // Connecting and disconnecting.
    ("network connect nope nope", All),
    ("network connect bridge nope", All),
    ("network disconnect bridge nope", All),
    ("network disconnect -f bridge nope", All),
    ("network disconnect -f nope nope", All),
];

#[test]
fn network_errors_and_listings_match_docker() {
    let peer = Dockerd::start();
    let node = Node::start("nets");
    let theirs = Side::new(peer.address().to_string(), |args| peer.docker(args));
    let [ours, own] = Client::BOTH.map(|client| {
        let node = &node;
        Side::new(node.address().to_string(), move |args| {
            node.client(client, args)
        })
    });
    for line in SETUP {
        for side in [&theirs, &ours] {
            side.run(line).ok();
        }
    }
    let mismatches = compare(CASES, &theirs, &ours, &own);
    let count = mismatches.len();
    let mismatches = mismatches.join("\n");
    assert!(count == 0, "{count} lines differ:\n{mismatches}");
}
