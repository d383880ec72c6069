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

pub(super) fn put_network(cluster: &mut TestCluster, network: Network) {
    cluster.apply(vec![Change::PutNetwork(Box::new(network))]);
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
pub(super) fn check(cluster: &TestCluster) {
    let state = &cluster.state;
    let mut owners: BTreeMap<(NetworkId, IpAddr), String> = BTreeMap::new();
    let nodes = state.nodes().map(|it| (it.id.0.clone(), &it.addresses));
    let services = state
        .services()
        .map(|it| (it.id.0.clone(), &it.virtual_ips));
    let tasks = state
        .assignments()
        .map(|it| (it.id.0.clone(), &it.addresses));
    for (owner, addresses) in nodes.chain(services).chain(tasks) {
        for address in addresses {
            let key = (address.network.clone(), address.ip);
            let before = owners.insert(key, owner.clone());
            assert_eq!(before, None, "{address:?} is {owner}'s, too");
            let network = state.network(&address.network);
            let mut configs = network.iter().flat_map(|it| &it.spec.ipam.config);
            let ip = address.ip.to_string();
            assert!(
                configs.all(|it| it.gateway != ip),
                "{owner} has a gateway's address"
            );
        }
    }
    for assignment in state.assignments().filter(|it| it.is_live()) {
        let revision = state.revision(&assignment.service, assignment.revision);
        let required = revision.map_or(0, |it| it.task.networks.len());
        let networks: BTreeSet<&NetworkId> =
            assignment.addresses.iter().map(|it| &it.network).collect();
        let has_ended = cluster
            .observed
            .get(&assignment.id)
            .is_some_and(|it| it.state().is_terminal());
        // A trial has no address, and is never told to start.
        let is_trial = assignment.desired == TaskState::Ready && networks.is_empty();
        let is_bound = assignment.node.is_some() && !is_trial;
        assert!(
            has_ended || !is_bound || networks.len() >= required,
            "{assignment:?}"
        );
    }
    let restored = State::from_snapshot(&state.to_snapshot()).unwrap();
    assert!(
        restored == *state,
        "a snapshot preserves the allocator state"
    );
}

#[test]
fn services_and_tasks_have_addresses_on_their_networks() {
    let mut cluster = TestCluster::new(2);
    put_network(
        &mut cluster,
        overlay(
            "net",
            &[("10.0.1.0/24", "10.0.1.1"), ("fd00::/64", "fd00::1")],
        ),
    );
    let mut ingress = overlay("ingress", &[("10.0.0.0/24", "10.0.0.1")]);
    ingress.spec.ingress = true;
    put_network(&mut cluster, ingress);
    cluster.create("web", 2, |spec| attach(spec, &["net"]));
    cluster.publish(
        "web",
        vec![PortConfig {
            publish_mode: "ingress".into(),
            published_port: 80,
            ..PortConfig::default()
        }],
    );
    cluster.settle();
    check(&cluster);
    let describe = |addresses: &[Address]| -> Vec<String> {
        addresses
            .iter()
            .map(|it| format!("{} {}/{}", it.network, it.ip, it.prefix_len))
            .collect()
    };
    let service = cluster.service("web");
    let virtual_ips = describe(&service.virtual_ips);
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
    for task in cluster.live("web") {
        assert_eq!(task.addresses.len(), 3, "{task:?}");
    }
    for node in cluster.state.nodes() {
        assert_eq!(node.addresses.len(), 1);
        assert_eq!(node.addresses[0].network.as_str(), "ingress");
    }
    // Switch to another network and remove the ports.
    put_network(
        &mut cluster,
        overlay("other", &[("10.0.2.0/24", "10.0.2.1")]),
    );
    cluster.publish("web", Vec::new());
    cluster.update("web", |spec| attach(spec, &["other"]));
    cluster.settle();
    check(&cluster);
    assert_eq!(
        describe(&cluster.service("web").virtual_ips),
        ["other 10.0.2.2/24"]
    );
    cluster.update("web", |spec| {
        spec.endpoint_spec = Some(EndpointSpec {
            mode: "dnsrr".into(),
            ..EndpointSpec::default()
        });
    });
    cluster.settle();
    assert!(cluster.service("web").virtual_ips.is_empty());
}

#[test]
fn addresses_come_from_the_ip_range_and_skip_auxiliary_ones() {
    let mut cluster = TestCluster::new(1);
    let mut network = overlay("net", &[("10.0.1.0/24", "10.0.1.1")]);
    let config = &mut network.spec.ipam.config[0];
    config.ip_range = "10.0.1.8/30".into();
    let reserved = &mut config.aux_addresses;
    reserved.insert("printer".into(), "10.0.1.9".into());
    put_network(&mut cluster, network);
    cluster.create("web", 2, |spec| attach(spec, &["net"]));
    cluster.settle();
    check(&cluster);
    let service = cluster.service("web").virtual_ips.clone();
    let mut allocated: Vec<IpAddr> = service.iter().map(|it| it.ip).collect();
    for task in cluster.live("web") {
        allocated.extend(task.addresses.iter().map(|it| it.ip));
    }
    allocated.sort();
    assert_eq!(
        allocated,
        [8, 10, 11].map(|last| IpAddr::from([10, 0, 1, last]))
    );
}

#[test]
fn a_task_without_an_address_stays_pending_with_a_reason() {
    let mut cluster = TestCluster::new(1);
    // Six addresses: one is the gateway's, one the service's.
    put_network(
        &mut cluster,
        overlay("small", &[("10.0.1.0/29", "10.0.1.1")]),
    );
    cluster.create("web", 5, |spec| attach(spec, &["small"]));
    cluster.settle();
    check(&cluster);
    assert_eq!(cluster.running("web"), 4);
    let reasons: Vec<&String> = cluster.pending[&"web".into()]
        .assignments
        .values()
        .collect();
    assert_eq!(
        reasons,
        ["could not find an available IP address: all of network small are taken"]
    );
    cluster.update("web", |spec| spec.mode = replicas(3));
    cluster.settle();
    assert!(cluster.pending.is_empty());
    // Ended tasks stay in the history but release their addresses to pending tasks.
    for image in ["two", "three", "four"] {
        cluster.update("web", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
        for _ in 0..6 {
            cluster.settle();
            check(&cluster);
            cluster.now = cluster.now.plus(60_000);
        }
        assert_eq!(cluster.images("web").get(image), Some(&3));
        assert_eq!(cluster.running("web"), 3);
    }
}

#[test]
fn an_exhausted_ingress_network_suggests_a_larger_subnet() {
    let mut cluster = TestCluster::new(6);
    // Six addresses: one for the gateway and the rest for nodes.
    let mut ingress = overlay("ingress", &[("10.0.0.0/29", "10.0.0.1")]);
    ingress.spec.ingress = true;
    put_network(&mut cluster, ingress);
    cluster.settle();
    cluster.create("web", 1, |_| {});
    let port = PortConfig {
        publish_mode: "ingress".into(),
        published_port: 80,
        ..PortConfig::default()
    };
    cluster.publish("web", vec![port]);
    cluster.settle();
    let hint = "`network create -d overlay --ingress --subnet 10.100.0.0/16 ingress`";
    assert!(
        cluster.pending_reason().ends_with(hint),
        "{}",
        cluster.pending_reason()
    );
}

/// Tasks on a down node may still be running, so they keep their addresses. Removing the node frees
/// them.
#[test]
fn a_removed_nodes_tasks_hold_no_addresses() {
    let mut cluster = TestCluster::new(2);
    // Six addresses: one is the gateway's, one the service's.
    put_network(
        &mut cluster,
        overlay("small", &[("10.0.1.0/29", "10.0.1.1")]),
    );
    cluster.create("web", 4, |spec| attach(spec, &["small"]));
    cluster.settle();
    assert_eq!((cluster.running("web"), cluster.tasks_on("web", 2)), (4, 2));
    cluster.set_liveness(2, NodeLiveness::Down);
    for _ in 0..4 {
        cluster.now = cluster.now.plus(6_000);
        cluster.settle();
    }
    assert_eq!(
        cluster.tasks_on("web", 1),
        2,
        "the others wait for addresses"
    );
    let reasons: Vec<&String> = cluster.pending[&"web".into()]
        .assignments
        .values()
        .collect();
    assert!(!reasons.is_empty());
    assert!(
        reasons
            .iter()
            .all(|reasons| reasons.contains("of network small"))
    );
    let node = cluster.state.nodes().nth(1).unwrap().id.clone();
    cluster.apply(vec![Change::RemoveNode(node)]);
    cluster.settle();
    check(&cluster);
    assert_eq!(cluster.tasks_on("web", 1), 4);
    assert!(cluster.pending.is_empty());
}

#[test]
fn a_released_address_is_not_reused_immediately() {
    let mut cluster = TestCluster::new(1);
    put_network(&mut cluster, overlay("net", &[("10.0.1.0/27", "10.0.1.1")]));
    let mut last: Vec<IpAddr> = Vec::new();
    for number in 0..20 {
        let name = format!("s{number}");
        cluster.create(&name, 1, |spec| attach(spec, &["net"]));
        cluster.settle();
        check(&cluster);
        let ip = cluster.live(&name)[0].addresses[0].ip;
        assert!(!last.iter().rev().take(10).any(|before| *before == ip));
        last.push(ip);
        cluster.apply(vec![Change::RemoveService(name.as_str().into())]);
        cluster.settle();
    }
}

#[test]
fn a_fixed_address_is_assigned_once_it_is_free() {
    let mut cluster = TestCluster::new(1);
    put_network(&mut cluster, overlay("net", &[("10.0.1.0/24", "10.0.1.1")]));
    let fixed_ip = |spec: &mut ServiceSpec| {
        attach(spec, &["net"]);
        let options = &mut spec.task_template.networks[0].driver_opts;
        options.insert(ADDRESS_OPTION.into(), "10.0.1.50".into());
    };
    cluster.create("web", 1, fixed_ip);
    cluster.settle();
    assert_eq!(
        cluster.live("web")[0].addresses[0].ip.to_string(),
        "10.0.1.50"
    );
    // The successor gets the address once its predecessor has stopped.
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into()
    });
    for _ in 0..4 {
        cluster.settle();
        check(&cluster);
    }
    assert_eq!(cluster.images("web").get("two"), Some(&1));
    assert_eq!(
        cluster.live("web")[0].addresses[0].ip.to_string(),
        "10.0.1.50"
    );
    assert_eq!(cluster.running("web"), 1);
    cluster.create("other", 1, fixed_ip);
    cluster.settle();
    let reasons: Vec<&String> = cluster.pending[&"other".into()]
        .assignments
        .values()
        .collect();
    assert_eq!(reasons, ["address 10.0.1.50 of network net is taken"]);
}
