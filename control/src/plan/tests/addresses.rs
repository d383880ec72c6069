//! Tests of address allocation: addresses are unique, and a task without one reports why.

use super::*;
use std::net::IpAddr;

/// An overlay with these subnets.
pub(super) fn overlay(id: &str, subnets: &[(&str, &str)]) -> Network {
    let config = subnets.iter().map(|(subnet, gateway)| IpamConfig {
        subnet: (*subnet).into(),
        gateway: (*gateway).into(),
        ..IpamConfig::default()
    });
    Network {
        id: id.into(),
        spec: NetworkSpec {
            name: id.into(),
            driver: "overlay".into(),
            scope: "swarm".into(),
            ipam: Ipam {
                config: config.collect(),
                ..Ipam::default()
            },
            ..NetworkSpec::default()
        },
        vni: 4097,
        ..Network::default()
    }
}

pub(super) fn put(stage: &mut Stage, network: Network) {
    stage.apply(vec![Change::PutNetwork(Box::new(network))]);
}

pub(super) fn attach(spec: &mut ServiceSpec, networks: &[&str]) {
    let attachments = networks.iter().map(|network| NetworkAttachmentConfig {
        target: (*network).into(),
        ..NetworkAttachmentConfig::default()
    });
    spec.task_template.networks = attachments.collect();
}

/// Asserts that no two owners share an address, that no owner has a gateway's address, and that
/// every scheduled task has its addresses.
pub(super) fn check(stage: &Stage) {
    let state = &stage.state;
    let mut owners: BTreeMap<(NetworkId, IpAddr), String> = BTreeMap::new();
    let nodes = state.nodes().map(|of| (of.id.0.clone(), &of.addresses));
    let services = state
        .services()
        .map(|of| (of.id.0.clone(), &of.virtual_ips));
    let tasks = state
        .assignments()
        .map(|of| (of.id.0.clone(), &of.addresses));
    for (owner, addresses) in nodes.chain(services).chain(tasks) {
        for address in addresses {
            let key = (address.network.clone(), address.ip);
            let before = owners.insert(key, owner.clone());
            assert_eq!(before, None, "{address:?} is {owner}'s, too");
            let network = state.network(&address.network);
            let mut configs = network.iter().flat_map(|of| &of.spec.ipam.config);
            let ip = address.ip.to_string();
            assert!(
                configs.all(|of| of.gateway != ip),
                "{owner} has a gateway's"
            );
        }
    }
    for assignment in state.assignments().filter(|of| of.is_live()) {
        let revision = state.revision(&assignment.service, assignment.revision);
        let named = revision.map_or(0, |of| of.task.networks.len());
        let has: BTreeSet<&NetworkId> = assignment.addresses.iter().map(|of| &of.network).collect();
        let has_ended = stage
            .seen
            .get(&assignment.id)
            .is_some_and(|of| of.state().is_terminal());
        let is_bound = assignment.node.is_some();
        assert!(
            has_ended || !is_bound || has.len() >= named,
            "{assignment:?}"
        );
    }
    let again = State::from_snapshot(&state.to_snapshot()).unwrap();
    assert!(
        again == *state,
        "a snapshot knows who has what, and what is next"
    );
}

#[test]
fn services_and_tasks_have_addresses_on_their_networks() {
    let mut stage = Stage::new(2);
    put(
        &mut stage,
        overlay(
            "net",
            &[("10.0.1.0/24", "10.0.1.1"), ("fd00::/64", "fd00::1")],
        ),
    );
    let mut ingress = overlay("ingress", &[("10.0.0.0/24", "10.0.0.1")]);
    ingress.spec.ingress = true;
    put(&mut stage, ingress);
    stage.create("web", 2, |spec| attach(spec, &["net"]));
    stage.publish(
        "web",
        vec![PortConfig {
            publish_mode: "ingress".into(),
            published_port: 80,
            ..PortConfig::default()
        }],
    );
    stage.settle();
    check(&stage);
    let on = |addresses: &[Address]| -> Vec<String> {
        addresses
            .iter()
            .map(|of| format!("{} {}/{}", of.network, of.ip, of.prefix_len))
            .collect()
    };
    let service = stage.service("web");
    let virtual_ips = on(&service.virtual_ips);
    assert_eq!(virtual_ips.len(), 3);
    assert!(virtual_ips[0].starts_with("ingress 10.0.0.") && virtual_ips[0].ends_with("/24"));
    assert_eq!(
        virtual_ips[1..],
        [
            "net 10.0.1.2/24",
            "net fd00::1:2/64".replace(":1:2", ":2").as_str()
        ]
        .map(String::from)
    );
    for task in stage.live("web") {
        assert_eq!(task.addresses.len(), 3, "{task:?}");
    }
    for node in stage.state.nodes() {
        assert_eq!(node.addresses.len(), 1);
        assert_eq!(node.addresses[0].network.as_str(), "ingress");
    }
    // Switch to another network and remove the ports.
    put(&mut stage, overlay("other", &[("10.0.2.0/24", "10.0.2.1")]));
    stage.publish("web", Vec::new());
    stage.update("web", |spec| attach(spec, &["other"]));
    stage.settle();
    check(&stage);
    assert_eq!(on(&stage.service("web").virtual_ips), ["other 10.0.2.2/24"]);
    stage.update("web", |spec| {
        spec.endpoint_spec = Some(EndpointSpec {
            mode: "dnsrr".into(),
            ..EndpointSpec::default()
        });
    });
    stage.settle();
    assert!(stage.service("web").virtual_ips.is_empty());
}

#[test]
fn addresses_come_from_the_ip_range_and_skip_auxiliary_ones() {
    let mut stage = Stage::new(1);
    let mut network = overlay("net", &[("10.0.1.0/24", "10.0.1.1")]);
    let config = &mut network.spec.ipam.config[0];
    config.ip_range = "10.0.1.8/30".into();
    let kept = &mut config.aux_addresses;
    kept.insert("printer".into(), "10.0.1.9".into());
    put(&mut stage, network);
    stage.create("web", 2, |spec| attach(spec, &["net"]));
    stage.settle();
    check(&stage);
    let service = stage.service("web").virtual_ips.clone();
    let mut given: Vec<IpAddr> = service.iter().map(|of| of.ip).collect();
    for task in stage.live("web") {
        given.extend(task.addresses.iter().map(|of| of.ip));
    }
    given.sort();
    assert_eq!(
        given,
        [8, 10, 11].map(|last| IpAddr::from([10, 0, 1, last]))
    );
}

#[test]
fn a_task_without_an_address_stays_pending_with_a_reason() {
    let mut stage = Stage::new(1);
    // Six addresses: one is the gateway's, one the service's.
    put(&mut stage, overlay("small", &[("10.0.1.0/29", "10.0.1.1")]));
    stage.create("web", 5, |spec| attach(spec, &["small"]));
    stage.settle();
    check(&stage);
    assert_eq!(stage.running("web"), 4);
    let why: Vec<&String> = stage.pending[&"web".into()].assignments.values().collect();
    assert_eq!(
        why,
        ["could not find an available IP address: all of network small are taken"]
    );
    stage.update("web", |spec| spec.mode = replicas(3));
    stage.settle();
    assert!(stage.pending.is_empty());
    // Ended tasks stay in the history but release their addresses to pending tasks.
    for image in ["two", "three", "four"] {
        stage.update("web", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
        for _ in 0..6 {
            stage.settle();
            check(&stage);
            stage.now = stage.now.plus(60_000);
        }
        assert_eq!(stage.images("web").get(image), Some(&3));
        assert_eq!(stage.running("web"), 3);
    }
}

#[test]
fn an_exhausted_ingress_network_suggests_a_larger_subnet() {
    let mut stage = Stage::new(6);
    // Six addresses: one for the gateway and the rest for nodes.
    let mut ingress = overlay("ingress", &[("10.0.0.0/29", "10.0.0.1")]);
    ingress.spec.ingress = true;
    put(&mut stage, ingress);
    stage.settle();
    stage.create("web", 1, |_| {});
    let port = PortConfig {
        publish_mode: "ingress".into(),
        published_port: 80,
        ..PortConfig::default()
    };
    stage.publish("web", vec![port]);
    stage.settle();
    let way = "`network create -d overlay --ingress --subnet 10.100.0.0/16 ingress`";
    assert!(stage.why().ends_with(way), "{}", stage.why());
}

/// Tasks on a down node may still be running, so they keep their addresses. Removing the node frees
/// them.
#[test]
fn a_removed_nodes_tasks_hold_no_addresses() {
    let mut stage = Stage::new(2);
    // Six addresses: one is the gateway's, one the service's.
    put(&mut stage, overlay("small", &[("10.0.1.0/29", "10.0.1.1")]));
    stage.create("web", 4, |spec| attach(spec, &["small"]));
    stage.settle();
    assert_eq!((stage.running("web"), stage.on("web", 2)), (4, 2));
    stage.reach(2, Reach::Down);
    for _ in 0..4 {
        stage.now = stage.now.plus(60_000);
        stage.settle();
    }
    assert_eq!(stage.on("web", 1), 2, "the others wait for addresses");
    let why: Vec<&String> = stage.pending[&"web".into()].assignments.values().collect();
    assert!(!why.is_empty());
    assert!(why.iter().all(|why| why.contains("of network small")));
    let node = stage.state.nodes().nth(1).unwrap().id.clone();
    stage.apply(vec![Change::RemoveNode(node)]);
    stage.settle();
    check(&stage);
    assert_eq!(stage.on("web", 1), 4);
    assert!(stage.pending.is_empty());
}

#[test]
fn a_released_address_is_not_reused_immediately() {
    let mut stage = Stage::new(1);
    put(&mut stage, overlay("net", &[("10.0.1.0/27", "10.0.1.1")]));
    let mut last: Vec<IpAddr> = Vec::new();
    for number in 0..20 {
        let name = format!("s{number}");
        stage.create(&name, 1, |spec| attach(spec, &["net"]));
        stage.settle();
        check(&stage);
        let ip = stage.live(&name)[0].addresses[0].ip;
        assert!(!last.iter().rev().take(10).any(|before| *before == ip));
        last.push(ip);
        stage.apply(vec![Change::RemoveService(name.as_str().into())]);
        stage.settle();
    }
}

#[test]
fn a_fixed_address_is_assigned_once_it_is_free() {
    let mut stage = Stage::new(1);
    put(&mut stage, overlay("net", &[("10.0.1.0/24", "10.0.1.1")]));
    let chosen = |spec: &mut ServiceSpec| {
        attach(spec, &["net"]);
        let options = &mut spec.task_template.networks[0].driver_opts;
        options.insert(ADDRESS_OPTION.into(), "10.0.1.50".into());
    };
    stage.create("web", 1, chosen);
    stage.settle();
    assert_eq!(
        stage.live("web")[0].addresses[0].ip.to_string(),
        "10.0.1.50"
    );
    // The successor gets the address once its predecessor has stopped.
    stage.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into()
    });
    for _ in 0..4 {
        stage.settle();
        check(&stage);
    }
    assert_eq!(stage.images("web").get("two"), Some(&1));
    assert_eq!(
        stage.live("web")[0].addresses[0].ip.to_string(),
        "10.0.1.50"
    );
    assert_eq!(stage.running("web"), 1);
    stage.create("other", 1, chosen);
    stage.settle();
    let why: Vec<&String> = stage.pending[&"other".into()]
        .assignments
        .values()
        .collect();
    assert_eq!(why, ["address 10.0.1.50 of network net is taken"]);
}
