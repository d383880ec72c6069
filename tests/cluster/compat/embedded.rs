//! Checks the data that 0.2.0 embeds in fields of format 1 that have another purpose.
//!
//! The fixtures of the enclosing types do not cover it, because to them it is any secret, service
//! ID, label or status message. The names and texts here are literals, so that they do not follow a
//! change to the product's constants.

use super::leader::{LEADER, Leader, WALL, WORKER, addr, config, id, labels, peer};
use serde_json::{Value, json};
use skep_control::catalog::reload::RenderStatus;
use skep_control::engine::{
    Engine, Input, Message, NodeMembership, Recovered, Request, TransportEvent,
};
use skep_control::gossip::Keys;
use skep_control::request::UpgradeRequest;
use skep_model::*;
use std::sync::{Arc, Mutex};

const OUTDATED: &str = "waiting to be replaced: a config has changed";

/// Describes a hidden secret. The generated text `random` is masked in its content.
fn hidden_secret(leader: &Leader, id: &str, random: &str) -> Value {
    let file = leader.state().file(&id.into());
    let file = file.unwrap_or_else(|| panic!("there is no secret with the ID {id}"));
    let data = file.spec.data.escape_ascii().to_string();
    json!({
        "kind": file.kind,
        "name": file.spec.name,
        "data": data.replace(random, "RANDOM"),
    })
}

/// Returns a service with one task, on `node`.
fn service(node: u8) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: "app".into(),
        ..ServiceSpec::default()
    };
    let task = &mut spec.task_template;
    task.container_spec.image = "app".into();
    task.placement.get_or_insert_default().constraints = vec![format!("node.hostname==n{node}")];
    spec
}

fn create(leader: &mut Leader, spec: ServiceSpec) -> Assignment {
    leader.request(Request::ServiceCreate(Box::new(spec)));
    leader.settle();
    leader.state().assignments().next().unwrap().clone()
}

#[test]
fn join_token_ledgers_are_hidden_secrets() {
    let mut leader = Leader::new().init(&[
        ("skep.join.worker.uses", "7"),
        ("skep.join.manager.expires-after", "720h"),
    ]);
    leader.join_worker();
    let cluster = leader.cluster();
    let ledgers = json!([
        hidden_secret(&leader, "join-token.worker", &cluster.worker_token),
        hidden_secret(&leader, "join-token.manager", &cluster.manager_token),
    ]);
    skep_compat::value("join-token-secrets", &ledgers);
}

#[test]
fn the_upgrade_is_a_hidden_secret() {
    let mut leader = Leader::new().init(&[]);
    leader.join_worker();
    let change = |request| Request::Upgrade(Box::new(request));
    leader.request(change(UpgradeRequest::Start(UpgradeSpec {
        archives: vec![ReleaseArchive {
            name: "skep.tar.gz".into(),
            architecture: "arm64".into(),
            digest: format!("sha256:{}", "a".repeat(64)),
            size: 9,
        }],
        ..UpgradeSpec::default()
    })));
    let version = leader.state().upgrade_version();
    let failed = UpgradeProgress::Failed("a reason".into());
    let nodes = [(id(LEADER), UpgradeProgress::Waiting), (id(WORKER), failed)].into();
    leader.request(change(UpgradeRequest::Advance { version, nodes }));
    leader.request(change(UpgradeRequest::Cancel));

    let random = leader.state().upgrade().unwrap().id;
    let mut secret = hidden_secret(&leader, "upgrade", &random);
    // The content is JSON, which may gain fields.
    let text = secret["data"].as_str().unwrap().replace("\\\"", "\"");
    secret["data"] = serde_json::from_str(&text).unwrap();
    skep_compat::value("upgrade-secret", &secret);
}

#[test]
fn upgrade_messages_keep_their_fields() {
    skep_compat::json::<Upgrade>("upgrade");
    skep_compat::json::<UpgradeOrder>("upgrade-order");
    skep_compat::json::<UpgradeReport>("upgrade-report");
}

#[test]
fn the_stored_catalogue_keeps_its_fields() {
    skep_compat::json::<skep_control::catalog::feed::Feed>("catalog-feed");
}

#[test]
fn labels_carry_the_arguments_of_requests() {
    const USES: &str = "skep.join.worker.uses";
    let token = format!("SWMTKN-1-{}-{}", "d".repeat(50), "7".repeat(25));
    let mut leader = Leader::new().init(&[("skep.join.worker.token", &token), (USES, "7")]);
    assert_eq!(leader.cluster().worker_token, token);
    leader.join_worker();

    for (restarted, uses_left) in [("", 6), (USES, 7)] {
        let Cluster { meta, mut spec, .. } = leader.cluster();
        let stored = labels(&[(USES, "7"), ("skep.worker-access", "none")]);
        assert_eq!(spec.labels, stored);
        let argument = labels(&[("skep.join.restart", restarted)]);
        spec.labels.extend(argument);
        leader.request(Request::SwarmUpdate {
            version: meta.version.index,
            spec: Box::new(spec),
            rotate_worker_token: false,
            rotate_manager_token: false,
            rotate_manager_unlock_key: false,
        });
        let left = leader.engine.view().join_allowance(NodeRole::Worker);
        assert_eq!(left.unwrap().uses, Some(uses_left));
    }
}

#[test]
fn the_workers_grants_are_the_last_measured_service() {
    let mut leader = Leader::new().init(&[("skep.worker-access", "read")]);
    leader.join_worker();
    let mut spec = service(WORKER);
    // A published port attaches the task and the nodes to the ingress network.
    spec.endpoint_spec.get_or_insert_default().ports = vec![PortConfig {
        target_port: 80,
        published_port: 80,
        ..PortConfig::default()
    }];
    spec.labels = labels(&[("skep.autoscale.max", "2"), ("skep.autoscale.cpu", "60")]);
    let task = create(&mut leader, spec);
    let mut info = leader.info.clone().unwrap();
    // The sample also grants the manager its address, which no node needs.
    let view = leader.engine.view();
    let own = &view.state().node(&id(LEADER)).unwrap().addresses[0];
    let grant = skep_control::wire::Grant {
        addresses: [(own.network.clone(), [own.ip].into())].into(),
        ..Default::default()
    };
    std::sync::Arc::make_mut(&mut info.grants).insert(id(LEADER), grant.into());
    // JSON shows the fields of the layout that is sent.
    let layout = serde_json::to_value(&info).unwrap();
    let [measured, entry] = &layout["measured"].as_array().unwrap()[..] else {
        panic!("{layout}");
    };
    assert_eq!(measured, task.service.as_str());
    let encoded = entry
        .as_str()
        .unwrap()
        .strip_prefix("restrictions:")
        .unwrap();
    let grants = skep_compat::from_base64(encoded).escape_ascii().to_string();
    let grants = grants.replace(task.service.as_str(), "SERVICE");
    let grants = grants.replace(task.addresses[0].network.as_str(), "NETWORK");
    skep_compat::value("worker-grants", &grants);

    // A worker that could not decode the entry would report `None`.
    let mut config = config(WORKER);
    config.member = Some(NodeMembership {
        cluster: info.cluster.clone(),
        node: id(WORKER),
        role: NodeRole::Worker,
        addr: addr(WORKER),
        managers: Vec::new(),
    });
    let mut worker = Engine::new(leader.now, WALL, config, Recovered::default()).unwrap();
    let from = peer(LEADER, NodeRole::Manager);
    let message = Message::ClusterInfo {
        info,
        records: Default::default(),
    };
    let message = Message::read(&message.to_bytes()).unwrap();
    let received = TransportEvent::Received { from, message };
    drop(worker.handle(leader.now, WALL, Input::Heard(received)));
    assert_eq!(worker.view().worker_access(), WorkerAccess::Read);
}

#[test]
fn a_node_asks_for_a_replacement_in_a_status_message() {
    let mut leader = Leader::new().init(&[]);
    let task = TaskId::of(&create(&mut leader, service(LEADER)).id, 1);
    let status = RenderStatus {
        wants_replacement: true,
        ..RenderStatus::default()
    };
    let effects = leader
        .engine
        .handle(leader.now, WALL, Input::Rendered(task.clone(), status));
    leader.apply(effects);
    leader.settle();
    let reported = leader.engine.view().find_task(task.as_str()).unwrap();
    assert_eq!(reported.status.message, OUTDATED);
}

#[test]
fn the_leader_replaces_a_task_with_that_status_message() {
    let mut leader = Leader::new().init(&[]);
    leader.join_worker();
    let mut spec = service(WORKER);
    spec.labels = labels(&[("skep.reload", "restart")]);
    let assignment = create(&mut leader, spec).id;
    for (message, assignments) in [("started", 1), (OUTDATED, 2)] {
        let mut attempt = Attempt {
            task: TaskId::of(&assignment, 1),
            number: 1,
            running_since: Some(Millis(1)),
            ..Attempt::default()
        };
        attempt.status.state = TaskState::Running;
        attempt.status.message = message.into();
        let observed = Observed {
            attempts: vec![attempt],
            ..Observed::default()
        };
        leader.report(Some((assignment.clone(), observed)));
        leader.settle();
        assert_eq!(leader.state().assignments().count(), assignments);
    }
}

#[test]
fn the_autoscalers_reason_ends_the_update_status() {
    let mut status = UpdateStatus {
        state: UpdateState::Completed,
        started_at: WALL,
        completed_at: WALL,
        message: "update completed; scaled from 1 to 2: cpu".into(),
        born: 1,
    };
    assert_eq!(status.scaled(), Some("scaled from 1 to 2: cpu"));
    status.set_scaled(2, 3, "rps");
    assert_eq!(status.message, "update completed; scaled from 2 to 3: rps");
}

/// Keys that keep the last bytes that they signed.
#[derive(Clone, Default)]
struct LastSigned {
    bytes: Arc<Mutex<Vec<u8>>>,
}

impl Keys for LastSigned {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        *self.bytes.lock().unwrap() = bytes.to_vec();
        Vec::new()
    }

    fn public(&self) -> Vec<u8> {
        Vec::new()
    }

    fn verify(&self, _: &NodeId, _: &[u8], _: &[u8], _: &[u8]) -> bool {
        true
    }
}

/// A part is encoded as its kind, its ID and its bytes. The last two begin with their lengths.
#[test]
fn a_gossip_record_has_exposed_ports_managers_and_the_listings_stamp() {
    let mut leader = Leader::new();
    let signed = LastSigned::default();
    let keys = signed.clone();
    leader
        .engine
        .gossip_with(Box::new(move || Box::new(keys.clone())));
    let mut leader = leader.init(&[("skep.worker-access", "none")]);
    create(&mut leader, service(LEADER));
    let spec = Box::new(FileSpec {
        name: "backends".into(),
        data: b"text".to_vec(),
        templating: Some(Driver {
            name: "catalog".into(),
            ..Driver::default()
        }),
        ..FileSpec::default()
    });
    let kind = FileKind::Config;
    leader.request(Request::FileCreate { kind, spec });
    let stamp = u8::try_from(leader.state().version()).unwrap();
    leader.settle();

    let record = signed.bytes.lock().unwrap().clone();
    for (what, part) in [
        // The endpoint's last field, a list with the port 8000, and the key of the next part.
        ("exposed ports", vec![1, 1, 0xc0, 0x3e, 3, 0]),
        (
            "managers",
            [&[15, 0, 27, 1, 25], id(LEADER).as_str().as_bytes()].concat(),
        ),
        ("stamp", vec![16, 0, 1, stamp]),
    ] {
        let has_part = record.windows(part.len()).any(|bytes| bytes == part);
        assert!(has_part, "no {what} in {}", record.escape_ascii());
    }
}
