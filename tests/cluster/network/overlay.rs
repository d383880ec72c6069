//! Tests overlay networks across nodes: connectivity, isolation and repair of deleted links.

use serde_json::Value;
use skep_tests::{Cluster, CmdOutput, Node, until};

/// A task's node number, container PID and IP address.
pub(crate) type Task = (usize, u32, String);

#[test]
fn tasks_reach_each_other_across_nodes_but_not_other_networks() {
    let cluster = Cluster::start(1, 2);
    cluster.load("web1");
    for network in ["front", "back"] {
        let args = ["network", "create", "-d", "overlay", network];
        cluster[0].docker(&args).ok();
        let name = format!("web-{network}");
        let args = ["service", "create", "-d", "--mode", "global", "--name"];
        let rest = [&name, "--network", network, "web:1"];
        cluster[0].docker(&[&args[..], &rest].concat()).ok();
    }
    let front = wait_for_tasks(&cluster, "front");
    let back = wait_for_tasks(&cluster, "back");
    for from in &front {
        for to in &front {
            until("every pair reaches each other", || {
                can_reach(&cluster, from, to).then_some(())
            });
        }
        for to in &back {
            assert!(!can_reach(&cluster, from, to), "{from:?} reaches {to:?}");
        }
    }
    // Delete one node's VXLAN links behind the agent's back.
    let links = cluster[1].run(&["ip", "-o", "link", "show", "type", "vxlan"]);
    let names = links
        .ok()
        .lines()
        .filter_map(|line| line.split(": ").nth(1));
    let names: Vec<String> = names.map(str::to_owned).collect();
    assert!(!names.is_empty(), "{links}");
    for name in &names {
        cluster[1].run(&["ip", "link", "del", name]).ok();
    }
    for to in &front {
        let from = front
            .iter()
            .find(|item| item.0 == 1)
            .expect("one task per node");
        until("the tunnels are back", || {
            can_reach(&cluster, from, to).then_some(())
        });
    }
    for service in ["web-front", "web-back"] {
        cluster[0].docker(&["service", "rm", service]).ok();
    }
    until("the tunnels go with the last container", || {
        let links = cluster[1].run(&["ip", "-o", "link", "show", "type", "vxlan"]);
        links.ok().is_empty().then_some(())
    });
}

#[test]
fn standalone_container_resolves_by_name_on_every_node() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    cluster.load("web1");
    let args = "network create -d overlay --attachable front";
    docker_on(&cluster, 0, args).ok();
    let run = |number: usize, rest: &str| {
        let args = format!("run -d --network front {rest} busybox sleep 1d");
        docker_on(&cluster, number, &args).ok().trim().to_owned()
    };
    let client = run(0, "--name asker");
    let db = run(1, "--name db --network-alias data");
    let ip = "{{.NetworkSettings.Networks.front.IPAddress}}";
    let address = cluster[1].docker(&["inspect", "--format", ip, &db]);
    let address = address.ok().trim().to_owned();
    let resolves = |name: &str| {
        let lookup = cluster[0].docker(&["exec", &client, "getent", "hosts", name]);
        lookup.code == 0 && lookup.out.starts_with(&address)
    };
    for name in ["db", "data", &db[..12]] {
        until("it is known", || resolves(name).then_some(()));
    }
    docker_on(&cluster, 1, "rename db store").ok();
    until("it has another name", || {
        (resolves("store") && !resolves("db")).then_some(())
    });
    docker_on(
        &cluster,
        1,
        "service create -d --name web --network front -p 8000:8000 web:1",
    )
    .ok();
    cluster.wait_for_tasks(0, "web", 1, &[]);
    check_verbose_inspect(&cluster, &address);
    check_connect_and_disconnect(&cluster);
    docker_on(&cluster, 1, "stop -t 0 store").ok();
    until("a stopped container does not resolve", || {
        (!resolves("store")).then_some(())
    });
}

/// Connects a running container to a second network and disconnects it. Its DNS names must follow.
fn check_connect_and_disconnect(cluster: &Cluster) {
    docker_on(cluster, 0, "network create -d overlay --attachable back").ok();
    docker_on(
        cluster,
        0,
        "run -d --name clerk --network back busybox sleep 1d",
    )
    .ok();
    docker_on(cluster, 1, "network connect --alias shelf back store").ok();
    let format = "{{.NetworkSettings.Networks.back.IPAddress}}";
    let address = cluster[1].docker(&["inspect", "--format", format, "store"]);
    let address = address.ok();
    let resolves = |name: &str| {
        let lookup = cluster[0].docker(&["exec", "clerk", "getent", "hosts", name]);
        lookup.code == 0 && lookup.out.starts_with(address)
    };
    for name in ["store", "shelf"] {
        until("it is known there, too", || resolves(name).then_some(()));
    }
    let ping = ["exec", "clerk", "ping", "-c", "1", "-W", "2", "store"];
    until("it is reached there", || {
        (cluster[0].docker(&ping).code == 0).then_some(())
    });
    docker_on(cluster, 1, "network disconnect back store").ok();
    until("it is known there no more", || {
        (!resolves("store") && !resolves("shelf")).then_some(())
    });
    docker_on(cluster, 0, "rm -f clerk").ok();
}

/// Checks the peers and endpoints that `network inspect --verbose` reports on each node.
fn check_verbose_inspect(cluster: &Cluster, container: &str) {
    for number in 0..2 {
        let inspected = || {
            let args = ["network", "inspect", "--verbose", "front"];
            let output = cluster[number].docker(&args);
            serde_json::from_str::<Value>(output.ok()).expect("JSON")[0].clone()
        };
        let output = until("the service is there", || {
            let output = inspected();
            output["Services"]["web"].is_object().then_some(output)
        });
        let peers = output["Peers"].as_array().expect("peers");
        let mut ips: Vec<&str> = peers
            .iter()
            .filter_map(|item| item["IP"].as_str())
            .collect();
        ips.sort_unstable();
        let nodes = [0, 1].map(|number| cluster[number].address().to_string());
        assert_eq!(ips, nodes, "{output}");
        let web = &output["Services"]["web"];
        assert!(web["VIP"].as_str().is_some_and(|vip| !vip.is_empty()));
        assert_eq!(web["Ports"][0], "Target: 8000, Publish: 8000");
        let task = &web["Tasks"][0];
        let name = task["Name"].as_str().expect("a name");
        assert!(name.starts_with("web.1."), "{name}");
        assert_eq!(task["EndpointID"].as_str().map(str::len), Some(64));
        let host = task["Info"]["Host IP"].as_str();
        assert!(host.is_some_and(|host| nodes.iter().any(|item| item == host)));
        let others = output["Services"][""]["Tasks"].as_array().expect("others");
        let mut store = others.iter().filter(|item| item["Name"] == "store");
        assert_eq!(store.next().expect("it")["EndpointIP"], container);
        assert_eq!(others.len(), 2, "{output}");
    }
}

/// `docker compose down` relies on this.
#[test]
fn network_can_be_removed_right_after_its_last_container() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    for (number, name) in ["front", "back"].into_iter().enumerate() {
        for line in [
            "network create -d overlay --attachable NAME",
            "run --rm --network NAME busybox true",
            "run -d --name clerk --network NAME busybox sleep 1d",
            "rm -f clerk",
            "network rm NAME",
        ] {
            docker_on(&cluster, number, &line.replace("NAME", name)).ok();
        }
    }
}

#[test]
fn overlay_subnets_come_from_the_default_pool_and_can_be_pruned() {
    let node = Node::start("one");
    let init = ["swarm", "init", "--default-addr-pool", "10.200.0.0/16"];
    let size = ["--default-addr-pool-mask-length", "26"];
    node.docker(&[&init[..], &size].concat()).ok();
    let create = ["network", "create", "-d", "overlay"];
    let subnets = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    for (name, subnet) in [("front", "10.200.0.64/26"), ("back", "10.200.0.128/26")] {
        node.docker(&[&create[..], &[name]].concat()).ok();
        let inspect = ["network", "inspect", "--format", subnets, name];
        assert_eq!(node.docker(&inspect).ok(), subnet, "{name}");
    }
    let pruned = node.docker(&["network", "prune", "-f"]);
    let mut deleted = pruned.lines();
    deleted.sort_unstable();
    assert_eq!(deleted, ["Deleted Networks:", "back", "front"], "{pruned}");
    let left = ["network", "ls", "-f", "driver=overlay", "--format"];
    let left = node.docker(&[&left[..], &["{{.Name}}"]].concat());
    assert_eq!(left.ok(), "ingress");
}

#[test]
fn service_gets_its_fixed_address_and_port_range() {
    let cluster = Cluster::start(1, 1);
    cluster.load("web1");
    let create =
        |number, line: &str| docker_on(&cluster, number, &format!("network create {line}"));
    create(0, "--subnet 10.30.0.0/24 own").ok();
    create(0, "-d overlay --subnet 10.30.0.0/16 x").fails_with("network own of node n0");
    create(1, "--subnet 10.31.0.0/24 far").ok();
    create(0, "-d overlay --subnet 10.31.0.0/24 x").ok();
    until("the worker says that they overlap", || {
        let warnings = cluster[1].info("{{json .Warnings}}");
        warnings
            .contains("network x has addresses of this node's network far")
            .then_some(())
    });

    create(0, "-d overlay --subnet 10.32.0.0/24 fixed").ok();
    let on = "--network name=fixed,driver-opt=skep.ip=10.32.0.2 -p 9000-9002:7999-8001";
    let line = format!("service create -d --name web --constraint node.role==worker {on} web:1");
    docker_on(&cluster, 0, &line).ok();
    let task = cluster.wait_for_addresses("web", "fixed", 1).remove(0);
    assert_eq!(task.address.to_string(), "10.32.0.2");
    until("the middle of the range answers at the other node", || {
        (cluster[0].http_get(9001).out.trim() == "web 1").then_some(())
    });
}

#[test]
fn port_published_on_loopback_is_unreachable_from_the_lan() {
    let cluster = Cluster::unjoined(2);
    cluster[0].load("web1");
    docker_on(&cluster, 0, "run -d -p 127.0.0.5:8000:8000 web:1").ok();
    let curl = ["curl", "-sS", "--max-time", "2", "http://127.0.0.5:8000/"];
    until("it responds on its own node", || {
        (cluster[0].run(&curl).code == 0).then_some(())
    });
    let own = cluster[1].address();
    let target = cluster[0].address();
    let reroute = format!(
        "echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet \
         && ip route add 127.0.0.5 via {target} src {own} table local"
    );
    cluster[1].run(&["sh", "-c", &reroute]).ok();
    let output = cluster[1].run(&curl);
    assert!(
        output.err.contains("imeout") || output.err.contains("timed out"),
        "{output}"
    );
}

fn docker_on(cluster: &Cluster, number: usize, line: &str) -> CmdOutput {
    let args: Vec<&str> = line.split_whitespace().collect();
    cluster[number].docker(&args)
}

/// Waits for a running task with an address on each of three nodes and returns the tasks.
pub(crate) fn wait_for_tasks(cluster: &Cluster, network: &str) -> Vec<Task> {
    let filter = format!("label=com.docker.swarm.service.name=web-{network}");
    let format = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
    let on = |number: usize| {
        until("a task runs on every board", || {
            let node = &cluster[number];
            let ps = node.docker(&["ps", "-q", "--filter", &filter]);
            let container = ps.ok().trim().to_owned();
            if container.is_empty() {
                return None;
            }
            let address = node.docker(&["inspect", "--format", &format, &container]);
            let address = address.ok().trim().to_owned();
            (!address.is_empty()).then(|| (number, node.pid_of(&container), address))
        })
    };
    (0..3).map(on).collect()
}

pub(crate) fn can_reach(cluster: &Cluster, from: &Task, to: &Task) -> bool {
    let pid = from.1.to_string();
    let url = format!("http://{}:8000/", to.2);
    let args = ["nsenter", "-n", "-t", &pid, "curl", "-sS", "--fail"];
    let rest = ["--max-time", "2", &url];
    cluster[from.0].run(&[&args[..], &rest].concat()).code == 0
}
