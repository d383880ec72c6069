//! Upgrades a released swarm while it uses a replicated volume, a floating address and an access
//! key.
//!
//! The service appends a row to its volume for each request to `/cgi-bin/order?NUMBER`. At the end,
//! a former replica must have the row of every request that succeeded.

use crate::membership::self_upgrade::{assert_has, marked, release, runs, upgrade};
use skep_tests::{
    Client, Cluster, CmdOutput, Lan, Laptop, Node, StopOnDrop, run, skep, skep_released, within,
};
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const NODES: usize = 3;
const ADDRESS: &str = "10.77.0.50";
/// Covers a failure's detection, the lease and a start on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);
/// Every node has the volume, and rounds run all through the upgrade.
const VOLUME: &str =
    "{driver: replicated, driver_opts: {copies: 3, interval: 2s, max-pause: 10s, failover: auto}}";
const ORDER: &str = r#"#!/bin/sh
echo "$QUERY_STRING" >>/data/rows && printf 'Content-Type: text/plain\r\n\r\ntaken'
"#;

fn client(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

/// Repeats a command that fails while the swarm elects a leader or a node comes back.
fn retry(what: &str, mut command: impl FnMut() -> CmdOutput) -> String {
    within(PATIENCE, what, || {
        let output = command();
        if output.code != 0 {
            eprintln!("{output}");
        }
        (output.code == 0).then(|| output.ok().to_owned())
    })
}

/// A machine on the LAN that orders at the floating address.
struct Customer {
    lan: Arc<Lan>,
    next_number: AtomicUsize,
    /// The numbers of the orders that the service has confirmed.
    confirmed: Mutex<Vec<usize>>,
}

impl Customer {
    /// Returns `None` if the request failed.
    fn order(&self) -> Option<()> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let url = format!("http://{ADDRESS}:8000/cgi-bin/order?{number}");
        let is_confirmed = self.lan.get(&url).out == "taken";
        is_confirmed.then(|| self.confirmed.lock().unwrap().push(number))
    }

    /// Keeps ordering while `act` runs. A request may fail, because the address moves.
    fn order_during(&self, act: impl FnOnce()) {
        let is_done = AtomicBool::new(false);
        let before = self.confirmed.lock().unwrap().len();
        let first_number = self.next_number.load(Ordering::Relaxed);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.order();
                    std::thread::sleep(Duration::from_millis(200));
                }
            });
            let _stop = StopOnDrop { stop: &is_done };
            act();
        });
        let confirmed = self.confirmed.lock().unwrap().len() - before;
        let sent = self.next_number.load(Ordering::Relaxed) - first_number;
        eprintln!("{confirmed} of {sent} orders were confirmed");
        assert!(2 * confirmed > sent, "only {confirmed} of {sent} orders");
    }
}

struct Shop {
    cluster: Cluster,
    laptop: Laptop,
    customer: Arc<Customer>,
}

impl Shop {
    /// Only the released binary runs here, also as the client.
    fn start() -> Self {
        let cluster = Cluster::start_with_binary(Lan::new(), &skep_released(), NODES, 0);
        cluster.load("busybox");
        let create = ["config", "create", "order", "-"];
        cluster[0]
            .client_with_input(Client::Skep, &create, ORDER.as_bytes())
            .ok();
        let stack = format!(
            "services:
  web:
    image: busybox
    command: [httpd, -f, -p, '8000', -h, /www]
    stop_signal: KILL
    ports: ['8000:8000']
    volumes: ['data:/data']
    configs: [{{source: order, target: /www/cgi-bin/order, mode: 0755}}]
    deploy: {{labels: {{skep.address: {ADDRESS}, skep.reschedule-after: 30s}}}}
configs: {{order: {{external: true}}}}
volumes: {{data: {VOLUME}}}"
        );
        let deploy = ["stack", "deploy", "-d", "-c", "-", "shop"];
        cluster[0]
            .client_with_input(Client::Skep, &deploy, stack.as_bytes())
            .ok();
        let laptop = Laptop::new(cluster[0].lan());
        let customer = Arc::new(Customer {
            lan: cluster[0].lan().clone(),
            next_number: AtomicUsize::new(0),
            confirmed: Mutex::default(),
        });
        let shop = Self {
            cluster,
            laptop,
            customer,
        };
        let host = shop.cluster[0].host();
        let create = format!("-H {host} access create admin --role admin");
        shop.released_client(&create).ok();
        shop.released_client("access import admin.access").ok();
        shop.check_writes(Self::released_client);
        shop
    }

    /// Runs the released client on the laptop, with the key.
    fn released_client(&self, line: &str) -> CmdOutput {
        run(&mut self.laptop.command_of(&skep_released(), "admin", line))
    }

    fn current_client(&self, line: &str) -> CmdOutput {
        self.laptop.skep("admin", line)
    }

    /// Orders at the address, and has the key bring every replica up to date and compare it.
    fn check_writes(&self, client: fn(&Self, &str) -> CmdOutput) {
        within(PATIENCE, "the address answers", || self.customer.order());
        within(PATIENCE, "every node has the volume", || {
            let states = client(self, "volume ps shop_data --format {{.State}}");
            (states.out.matches("Ready").count() == NODES).then_some(())
        });
        retry("a round reaches the replicas", || {
            client(self, "volume sync shop_data")
        });
        // Not repeated: this repairs what it finds, so a second run would pass.
        client(self, "volume verify shop_data").ok();
    }

    fn check_with_both_clients(&self) {
        self.check_writes(Self::released_client);
        self.check_writes(Self::current_client);
    }

    /// Returns the node of the task, and its container's pid.
    fn task(&self) -> (usize, u32) {
        let node = self.cluster.wait_for_tasks(0, "shop_web", 1, &[])[0];
        let container = client(&self.cluster[node], "ps -q");
        (node, self.cluster[node].pid_of(container.ok()))
    }

    /// Cuts the primary's power. A replica that the released binary began then serves every row.
    fn check_failover(&mut self, primary: usize) {
        self.check_with_both_clients();
        self.cluster[primary].power_off();
        let other = (primary + 1) % NODES;
        within(PATIENCE, "another node answers", || self.customer.order());
        let node = self
            .cluster
            .wait_for_tasks(other, "shop_web", 1, &[primary])[0];
        let file = "volumes/shop_data/_data/rows";
        let rows = fs::read_to_string(self.cluster[node].data_dir().join(file)).unwrap();
        for number in self.customer.confirmed.lock().unwrap().iter() {
            let is_kept = rows.lines().any(|row| row == number.to_string());
            assert!(is_kept, "order {number} is lost: {rows}");
        }
        retry("the key is admitted", || self.current_client("service ls"));
    }
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_volume_an_address_and_a_key_survive_an_upgrade_in_place() {
    let mut shop = Shop::start();
    let (primary, pid) = shop.task();
    shop.customer.clone().order_during(|| {
        // With the primary second, each version sends rounds to the other.
        for node in [primary + 1, primary, primary + 2].map(|node| node % NODES) {
            shop.cluster[node].upgrade(&skep());
            let other = (node + 1) % NODES;
            let cluster = &shop.cluster;
            cluster.wait_for_node(other, node, "ready", |row| row.status == "Ready");
            shop.check_with_both_clients();
        }
    });
    assert_eq!(shop.task(), (primary, pid));
    shop.check_failover(primary);
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_volume_an_address_and_a_key_survive_swarm_upgrade() {
    let mut shop = Shop::start();
    let (primary, pid) = shop.task();
    let archive = release(&shop.cluster[0], "current", &marked("current"));
    shop.customer.order_during(|| {
        upgrade(&shop.cluster[0], &["--detach", &archive]).ok();
        // The key follows the upgrade, from whichever manager is up.
        within(4 * PATIENCE, "the upgrade ends", || {
            std::thread::sleep(Duration::from_secs(1));
            let state = shop.released_client("swarm upgrade --detach").out;
            assert!(!state.contains("halted"), "{state}");
            state.contains("3 of 3 nodes upgraded.").then_some(())
        });
    });
    for node in 0..NODES {
        assert!(runs(shop.cluster[node].agent_pid(), "current"), "n{node}");
    }
    let versions = retry("the nodes are listed", || shop.current_client("node ls"));
    assert_has(&versions, env!("CARGO_PKG_VERSION"));
    assert_eq!(shop.task(), (primary, pid));
    shop.check_failover(primary);
}
