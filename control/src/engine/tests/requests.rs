//! Tests of API requests and their responses.

use super::net::SimNetwork;
use super::*;

#[test]
fn tasks_use_the_swarms_log_driver_unless_their_service_sets_one() {
    let mut node = TestNode::with_swarm();
    let driver = |name: &str| {
        Some(Driver {
            name: name.into(),
            options: Labels::new(),
        })
    };
    let cluster = node.engine.view().cluster().unwrap().clone();
    let mut spec = cluster.spec.clone();
    spec.task_defaults.log_driver = driver("journald");
    node.request(Request::SwarmUpdate {
        version: cluster.meta.version.index,
        spec: Box::new(spec),
        rotate_worker_token: false,
        rotate_manager_token: false,
        rotate_manager_unlock_key: false,
    })
    .unwrap();
    node.create("silent", |_| {});
    node.create("web", |spec| {
        spec.task_template.log_driver = driver("local");
    });
    let drivers = node.steps.iter().filter_map(|step| match step {
        Step::Prepare(run) => run.spec.log_driver.as_ref(),
        _ => None,
    });
    let drivers: Vec<&str> = drivers.map(|driver| driver.name.as_str()).collect();
    assert_eq!(drivers, ["journald", "local"]);
}

#[test]
fn requests_without_a_swarm_fail_with_dockers_errors() {
    let mut node = TestNode::new();
    let (status, message) = error_of(node.try_create("web", |_| {}));
    assert_eq!(status, 503);
    assert!(message.starts_with("This node is not a swarm manager."));
    let leave = node.request(Request::SwarmLeave { force: true });
    let expected = (503, "This node is not part of a swarm".to_owned());
    assert_eq!(error_of(leave), expected);
    assert!(node.raft_log.is_empty() && node.node_log.is_empty());
}

#[test]
fn init_makes_a_cluster_with_dockers_defaults() {
    let node = TestNode::with_swarm();
    let view = node.engine.view();
    let cluster = view.cluster().unwrap();
    let spec = &cluster.spec;
    assert_eq!(spec.orchestration.task_history_retention_limit, Some(5));
    assert_eq!(spec.raft.snapshot_interval, 10_000);
    assert_eq!(spec.dispatcher.heartbeat_period, 5 * SECOND);
    assert_eq!(spec.ca_config.node_cert_expiry, 2160 * 3600 * SECOND);
    assert_eq!(cluster.data_path_port, 4789);
    let token: Vec<usize> = cluster.worker_token.split('-').map(str::len).collect();
    assert_eq!(token, [6, 1, 50, 25]);
    let nodes: Vec<_> = view.state().nodes().collect();
    assert_eq!(nodes[0].description.hostname, "pi");
    assert_eq!(nodes[0].addr, "192.0.2.1:2377");
    assert_eq!(nodes[0].spec.role, NodeRole::Manager);
    assert!(view.state().network_named("ingress").is_some());
}

#[test]
fn the_last_manager_leaves_only_by_force_and_erases_all_state() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    node.run_task(&task);
    node.take_steps();
    let (status, message) = error_of(node.request(Request::SwarmLeave { force: false }));
    assert_eq!(status, 503);
    assert!(message.starts_with("You are attempting to leave the swarm on a node that is participating as a manager. Removing the last manager erases all current state of the swarm."));
    assert_eq!(
        node.request(Request::SwarmLeave { force: true }),
        Ok(RequestReply::Done)
    );
    assert_eq!(node.take_steps(), ["stop"]);
    assert!(node.routes.services.is_empty());
    assert!(node.raft_log.is_empty());
    node.exit_task(&task, 0);
    assert_eq!(node.take_steps(), ["remove"]);
    node.observe(Observation::Removed { task });
    assert!(node.engine.view().cluster().is_none());
    assert!(node.restart(Vec::new()).engine.view().node_id().is_none());
}

#[test]
fn a_port_is_published_at_one_address_and_free_at_others() {
    let mut node = TestNode::with_swarm();
    let publish = |host: &str| {
        let port = PortConfig {
            target_port: 80,
            published_port: 8000,
            host_ip: host.into(),
            ..PortConfig::default()
        };
        Some(EndpointSpec {
            ports: vec![port],
            ..EndpointSpec::default()
        })
    };
    let label = |spec: &mut ServiceSpec, address: &str| {
        let label = format!("{PUBLISH_LABEL}8000");
        spec.labels.insert(label, address.into());
    };
    node.create("x", |spec| spec.endpoint_spec = publish("192.0.2.1"));
    node.create("y", |spec| {
        spec.endpoint_spec = publish("");
        label(spec, "192.0.2.2");
    });
    let view = node.engine.view();
    let y = view.state().find_service("y").unwrap();
    assert_eq!(y.ports[0].host_ip, "192.0.2.2");
    for (host, status) in [("192.0.2.1", 400), ("", 400), ("0.0.0.0", 400), ("::1", 0)] {
        let outcome = node.try_create("z", |spec| spec.endpoint_spec = publish(host));
        assert_eq!(outcome.is_ok(), status == 0, "{host}: {outcome:?}");
    }
    // Only each node knows an interface's addresses, so an interface name conflicts too.
    let outcome = node.try_create("v", |spec| spec.endpoint_spec = publish("eth0"));
    assert_eq!(error_of(outcome).0, 400);
    let outcome = node.try_create("w", |spec| {
        spec.endpoint_spec = publish("");
        label(spec, "300.0.0.1");
    });
    let expected = "invalid IP address: 300.0.0.1 (port 8000 is to be published there)";
    assert_eq!(error_of(outcome), (400, expected.into()));
}

#[test]
fn invalid_service_requests_fail_with_dockers_messages() {
    let mut node = TestNode::with_swarm();
    let publish = |mode: &str| {
        let port = PortConfig {
            target_port: 80,
            published_port: 8000,
            publish_mode: mode.into(),
            ..PortConfig::default()
        };
        Some(EndpointSpec {
            ports: vec![port],
            ..EndpointSpec::default()
        })
    };
    let id = node.create("x", |spec| spec.endpoint_spec = publish("ingress"));
    let taken = format!("port '8000' is already in use by service 'x' ({id}) as an ingress port");
    let outcome = node.try_create("y", |spec| spec.endpoint_spec = publish("ingress"));
    assert_eq!(error_of(outcome), (400, taken));
    let taken = "name conflicts with an existing object: service x already exists";
    let outcome = node.try_create("x", |_| {});
    assert_eq!(error_of(outcome), (409, taken.into()));
    let outcome = node.try_create("", |spec| spec.task_template.container_spec.image.clear());
    let expected = "ContainerSpec: image reference must be provided";
    assert_eq!(error_of(outcome), (400, expected.into()));
    let outcome = node.try_create("z", |spec| {
        spec.task_template.networks = vec![NetworkAttachmentConfig {
            target: "nowhere".into(),
            ..NetworkAttachmentConfig::default()
        }];
    });
    assert_eq!(error_of(outcome), (404, "network nowhere not found".into()));

    let outcome = node.update("x", |spec| spec.name = "other".into());
    let expected = "renaming services is not supported";
    assert_eq!(error_of(outcome), (501, expected.into()));
    let outcome = node.update("x", |spec| {
        spec.mode = ServiceMode {
            global: Some(Empty {}),
            ..ServiceMode::default()
        };
    });
    let expected = "service mode change is not allowed";
    assert_eq!(error_of(outcome), (501, expected.into()));
    let outcome = node.request(Request::ServiceUpdate {
        service: "x".into(),
        version: 1,
        spec: Box::default(),
        rollback: false,
    });
    assert_eq!(error_of(outcome), (500, "update out of sequence".into()));
    let service = "nothing".to_owned();
    let outcome = node.request(Request::ServiceRemove { service });
    assert_eq!(error_of(outcome), (404, "service nothing not found".into()));
}

#[test]
fn a_port_used_by_a_host_process_is_rejected_unless_already_published() {
    let mut node = TestNode::with_swarm();
    let publish = |number: u32, mode: &str| {
        let port = PortConfig {
            target_port: 80,
            published_port: number,
            publish_mode: mode.into(),
            ..PortConfig::default()
        };
        Some(EndpointSpec {
            ports: vec![port],
            ..EndpointSpec::default()
        })
    };
    node.create("early", |spec| spec.endpoint_spec = publish(80, ""));
    let listener = |port: u16, process: &str| Listener {
        protocol: "tcp".into(),
        port,
        process: process.into(),
    };
    node.input(Input::Condition(Condition {
        listeners: vec![
            listener(22, "sshd"),
            listener(80, "nginx"),
            listener(2049, ""),
            listener(30_000, "x"),
        ],
        ..Condition::default()
    }));
    for (number, by) in [(22, " by sshd"), (2049, "")] {
        let outcome = node.try_create("late", |spec| spec.endpoint_spec = publish(number, ""));
        let expected = format!("port {number}/tcp is already in use on node pi{by}");
        let hint = format!(
            ": choose another port, or publish at one interface or address with the label skep.publish.{number}=eth0"
        );
        assert_eq!(error_of(outcome), (400, expected + &hint));
    }
    let outcome = node.update("early", |spec| spec.endpoint_spec = publish(22, "ingress"));
    assert_eq!(error_of(outcome).0, 400);
    let repeated = node.update("early", |spec| {
        spec.labels.insert("a".into(), "b".into());
    });
    let warning = "port 80/tcp is not published on node pi: nginx has it";
    assert_eq!(warnings(repeated), [warning]);
    let own = node.try_create("own", |spec| spec.endpoint_spec = publish(22, "host"));
    assert!(error_of(own).1.contains("by sshd: choose another port"));
    node.create("open", |spec| spec.endpoint_spec = publish(0, ""));
    assert_eq!(node.service("open").ports[0].published_port, 30_001);
}

fn warnings(outcome: Result<RequestReply, ApiError>) -> Vec<String> {
    match outcome.unwrap() {
        RequestReply::Service { warnings, .. } => warnings,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_port_in_use_on_some_nodes_is_published_on_the_others() {
    let mut net = SimNetwork::cluster(1, 5);
    for number in 1..=5 {
        let listener = |port: u16| Listener {
            protocol: "tcp".into(),
            port,
            process: "nginx".into(),
        };
        net.node(number).input(Input::Condition(Condition {
            listeners: vec![listener(80), listener(443)],
            ..Condition::default()
        }));
    }
    net.run(3_000);
    let publish = |net: &mut SimNetwork, number: u32| {
        let mut spec = ServiceSpec {
            name: format!("web{number}"),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "web:1".into();
        spec.endpoint_spec.get_or_insert_default().ports = vec![PortConfig {
            target_port: 80,
            published_port: number,
            ..PortConfig::default()
        }];
        net.request(Request::ServiceCreate(Box::new(spec)))
    };
    assert!(warnings(publish(&mut net, 8080)).is_empty());
    let expected = [
        "port 80/tcp is not published on node pi: nginx has it",
        "port 80/tcp is not published on node pi: nginx has it",
        "port 80/tcp is not published on node pi: nginx has it",
        "port 80/tcp is not published on 2 more of 6 nodes",
    ];
    assert_eq!(warnings(publish(&mut net, 80)), expected);
    net.power_off(6);
    net.run(20_000);
    let expected = "port 443/tcp is already in use on node pi by nginx, and so on every other node that is up: choose another port, or publish at one interface or address with the label skep.publish.443=eth0";
    assert_eq!(error_of(publish(&mut net, 443)), (400, expected.into()));

    let open = (30_000..=32_767).map(|port| Listener {
        protocol: "tcp".into(),
        port,
        process: "x".into(),
    });
    net.node(1).input(Input::Condition(Condition {
        listeners: open.collect(),
        ..Condition::default()
    }));
    let expected = "port 30000/tcp is not published on node pi: x has it";
    assert_eq!(warnings(publish(&mut net, 0)), [expected]);
}

#[test]
fn an_automatic_published_port_is_stable_across_updates() {
    let mut node = TestNode::with_swarm();
    node.create("web", |spec| {
        let port = PortConfig {
            target_port: 80,
            ..PortConfig::default()
        };
        spec.endpoint_spec = Some(EndpointSpec {
            ports: vec![
                port.clone(),
                PortConfig {
                    target_port: 81,
                    ..port
                },
            ],
            ..EndpointSpec::default()
        });
    });
    let ports = |node: &TestNode| -> Vec<u32> {
        let service = node.service("web");
        service
            .ports
            .iter()
            .map(|port| port.published_port)
            .collect()
    };
    assert_eq!(ports(&node), [30000, 30001]);
    node.update("web", |spec| {
        let endpoint = spec.endpoint_spec.as_mut().unwrap();
        endpoint.ports.remove(0);
    })
    .unwrap();
    assert_eq!(ports(&node), [30001]);
}

#[test]
fn removing_a_network_in_use_names_the_service() {
    let mut node = TestNode::with_swarm();
    let spec = NetworkSpec {
        name: "back".into(),
        ..NetworkSpec::default()
    };
    let create = Request::NetworkCreate(Box::new(spec));
    let Ok(RequestReply::Network(id)) = node.request(create.clone()) else {
        panic!("no network");
    };
    let taken = "network with name back already exists";
    assert_eq!(error_of(node.request(create)), (409, taken.into()));
    node.create("web", |spec| {
        spec.task_template.networks = vec![NetworkAttachmentConfig {
            target: "back".into(),
            ..NetworkAttachmentConfig::default()
        }];
    });
    let network = "back".to_owned();
    let outcome = node.request(Request::NetworkRemove { network });
    let expected = format!("network {id} is in use by service web");
    assert_eq!(error_of(outcome), (400, expected));
    let attached = &node.service("web").spec.task_template.networks[0];
    assert_eq!(attached.target, id.0, "names become ids");
    let config = &node
        .engine
        .view()
        .state()
        .network(&id)
        .unwrap()
        .spec
        .ipam
        .config[0];
    assert_eq!(config.subnet, "10.0.1.0/24", "ingress has the first one");
    assert_eq!(config.gateway, "10.0.1.1");
}

#[test]
fn join_tokens_rotate_independently() {
    let mut node = TestNode::with_swarm();
    let cluster = node.engine.view().cluster().unwrap().clone();
    node.request(Request::SwarmUpdate {
        version: cluster.meta.version.index,
        spec: Box::new(cluster.spec.clone()),
        rotate_worker_token: true,
        rotate_manager_token: false,
        rotate_manager_unlock_key: false,
    })
    .unwrap();
    let after = node.engine.view().cluster().unwrap().clone();
    assert_ne!(after.worker_token, cluster.worker_token);
    assert_eq!(after.worker_token[..59], cluster.worker_token[..59]);
    assert_eq!(after.manager_token, cluster.manager_token);
}

#[test]
fn an_external_ca_must_use_cfssl_over_https() {
    let mut node = TestNode::with_swarm();
    let cluster = node.engine.view().cluster().unwrap().clone();
    let mut name = |protocol: &str, url: &str| {
        let mut spec = cluster.spec.clone();
        spec.ca_config.external_cas.push(ExternalCa {
            protocol: protocol.into(),
            url: url.into(),
            ..ExternalCa::default()
        });
        node.request(Request::SwarmUpdate {
            version: cluster.meta.version.index,
            spec: Box::new(spec),
            rotate_worker_token: false,
            rotate_manager_token: false,
            rotate_manager_unlock_key: false,
        })
    };
    assert_eq!(error_of(name("acme", "https://ca")).0, 400);
    assert_eq!(error_of(name("cfssl", "http://ca")).0, 400);
    name("cfssl", "https://ca").unwrap();
}

/// Each rotation adds a certificate cross-signed by the previous CA. Retiring the old CAs removes
/// them all.
#[test]
fn ca_rotation_keeps_cross_certificates_until_the_old_cas_are_retired() {
    let mut node = TestNode::with_swarm();
    let mut rotate = |to: &str, cross: &str| {
        node.request(Request::CaRotate(Box::new(CaRotate {
            ca_cert_pem: to.into(),
            ca_key_pem: "key".into(),
            ca_digest: "0".repeat(50),
            ca_cross_pem: cross.into(),
        })))
        .unwrap();
        node.engine.view().cluster().unwrap().clone()
    };
    assert_eq!(rotate("B", "B by A").ca_crosses_pem, ["B by A"]);
    assert_eq!(rotate("C", "C by B").ca_crosses_pem, ["C by B", "B by A"]);
    // A rotation without a cross-signed certificate keeps the existing ones.
    assert_eq!(rotate("D", "").ca_crosses_pem, ["C by B", "B by A"]);
    rotate("E", "E by D");
    let after = rotate("F", "F by E");
    assert_eq!(after.ca_crosses_pem, ["F by E", "E by D", "C by B"]);
    assert_eq!(after.ca_certs_pem(), ["F", "E", "D", "C"]);
    let actual = crate::dispatcher::assignments::cluster_info(node.engine.view().state());
    assert_eq!(actual.ca_crosses_pem, after.ca_crosses_pem);
    node.request(Request::CaRetire).unwrap();
    let after = node.engine.view().cluster().unwrap().clone();
    assert_eq!(after.ca_certs_pem(), ["F"]);
    assert!(after.ca_crosses_pem.is_empty());
}

#[test]
fn the_last_manager_is_neither_demoted_nor_removed() {
    let mut node = TestNode::with_swarm();
    let this = node.engine.view().state().nodes().next().unwrap().clone();
    let mut spec = this.spec.clone();
    spec.role = NodeRole::Worker;
    let outcome = node.request(Request::NodeUpdate {
        node: "self".into(),
        version: this.meta.version.index,
        spec: Box::new(spec),
    });
    let expected = "attempting to demote the last manager of the swarm";
    assert_eq!(error_of(outcome), (400, expected.into()));
    let outcome = node.request(Request::NodeRemove {
        node: "pi".into(),
        force: true,
    });
    let expected = format!(
        "node {} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal",
        this.id
    );
    assert_eq!(error_of(outcome), (400, expected));
}

#[test]
fn service_changes_emit_events_that_a_restart_does_not_replay() {
    let mut node = TestNode::with_swarm();
    node.events.clear();
    node.create("web", |spec| {
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(0) });
    });
    node.update("web", |spec| {
        spec.labels.insert("a".into(), "b".into());
    })
    .unwrap();
    let service = "web".to_owned();
    node.request(Request::ServiceRemove { service }).unwrap();
    let expected = [
        "service create web",
        "service update web",
        "service remove web",
    ];
    let actual = node.events.iter().map(|event| {
        let name = &event.attributes["name"];
        format!("{} {} {name}", event.kind, event.action)
    });
    assert_eq!(actual.collect::<Vec<_>>(), expected);
    let repeated = node.restart(Vec::new());
    assert!(
        repeated.events.is_empty(),
        "replayed entries emit no events"
    );
}

#[test]
fn a_manual_rollback_restores_the_previous_spec() {
    let mut node = TestNode::with_swarm();
    node.create("web", |spec| {
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(0) });
    });
    let rollback = |node: &mut TestNode| {
        let version = node.service("web").meta.version.index;
        node.request(Request::ServiceUpdate {
            service: "web".into(),
            version,
            spec: Box::default(),
            rollback: true,
        })
    };
    let id = node.service("web").id;
    let expected = format!("service {id} does not have a previous spec");
    assert_eq!(error_of(rollback(&mut node)), (400, expected));
    node.update("web", |spec| {
        spec.task_template.container_spec.image = "web:2".into();
    })
    .unwrap();
    rollback(&mut node).unwrap();
    let service = node.service("web");
    assert_eq!(service.spec.task_template.container_spec.image, "web:1");
    let state = service.update_status.map(|status| status.state);
    assert_eq!(state, Some(UpdateState::RollbackCompleted));
}
