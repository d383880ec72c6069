//! Tests of when state becomes durable and how it is recovered.

use super::net::SimNetwork;
use super::*;

#[test]
fn a_response_waits_until_the_write_is_durable() {
    let mut engine = Engine::new(Millis(0), WallTime(1), config(1), Recovered::default()).unwrap();
    let request = Request::SwarmInit(Box::default());
    let ticket = Ticket(1);
    let mut effects = engine.handle(Millis(0), WallTime(1), Input::request(ticket, request));
    let mut stores = 0;
    while effects.answers.is_empty() {
        assert!(!effects.writes.is_empty(), "no write is pending");
        let again = engine.handle(Millis(0), WallTime(1), Input::Wake);
        assert!(again.answers.is_empty() && again.writes.is_empty());
        let stored = Input::Stored(effects.stored);
        effects = engine.handle(Millis(0), WallTime(1), stored);
        stores += 1;
    }
    assert_eq!(stores, 2, "once to begin the log, once for the cluster");
}

#[test]
fn the_log_is_compacted_and_reads_back() {
    let mut node = TestNode::with_swarm();
    let cluster = node.engine.view().cluster().unwrap().clone();
    node.request(snapshots_every(10, &cluster)).unwrap();
    node.create("web", |spec| {
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(0) });
    });
    for round in 0..40 {
        node.update("web", |spec| {
            spec.labels.insert("round".into(), format!("{round}"));
        })
        .unwrap();
    }
    assert!(node.raft_log.len() < SEGMENT_BYTES as usize * 2);
    let before = node.service("web");
    let version = node.engine.view().state().version();
    let again = node.restart(Vec::new());
    assert_eq!(again.service("web"), before);
    assert_eq!(again.engine.view().state().version(), version);
}

/// A flipped bit on disk must not stop a node.
#[test]
fn a_manager_with_damaged_logs_recovers_from_the_others() {
    for share in [0, 1] {
        let mut net = SimNetwork::cluster(3, 0);
        net.create("web", 3);
        net.run(1_000);
        let (mut raft_log, mut log) = net.disk_image(2);
        for file in [&mut raft_log, &mut log] {
            let used = file.iter().rposition(|byte| *byte != 0).unwrap();
            // Corrupt the first record or the middle of the file.
            file[(used * share / 2).max(40)] ^= 1;
        }
        net.power_off(2);
        net.restore_disk(2, (raft_log, log));
        net.power_on(2);
        net.run(20_000);
        assert_eq!(net.managers(), [1, 2, 3]);
        let leader = net.leader();
        let leader_state = net.node(leader).engine.state.clone();
        assert_eq!(net.node(2).engine.state, leader_state);
        assert_eq!(net.node(2).engine.view().trouble(), None);
        let tasks: usize = net.tasks_per_node().iter().sum();
        assert_eq!((net.running_count("web"), tasks), (3, 3));
    }
}

/// Neither can become leader without the other, so each must know locally that the other exists.
#[test]
fn either_of_two_managers_recovers_a_damaged_log_from_the_other() {
    for number in [1, 2] {
        let mut net = SimNetwork::cluster(2, 0);
        let (mut raft_log, log) = net.disk_image(number);
        raft_log[40] ^= 1;
        net.power_off(number);
        net.restore_disk(number, (raft_log, log));
        net.power_on(number);
        net.run(20_000);
        assert_eq!(net.managers(), [1, 2]);
        let state = net.node(1).engine.state.clone();
        assert_eq!(net.node(2).engine.state, state);
    }
}

#[test]
fn the_last_remaining_manager_leaves_its_damaged_log_untouched() {
    let mut net = SimNetwork::cluster(2, 0);
    net.change_role(2, NodeRole::Worker).unwrap();
    net.run(5_000);
    let (mut raft_log, log) = net.disk_image(1);
    raft_log[40] ^= 1;
    net.power_off(1);
    net.restore_disk(1, (raft_log.clone(), log));
    net.power_on(1);
    net.run(5_000);
    assert!(
        net.disk_image(1).0 == raft_log,
        "no peer could restore the log"
    );
}

#[test]
fn a_sole_manager_with_a_damaged_log_keeps_it_and_does_not_become_leader() {
    let mut net = SimNetwork::cluster(1, 1);
    net.create("web", 2);
    net.run(1_000);
    let (intact, log) = net.disk_image(1);
    let mut damaged = intact.clone();
    damaged[40] ^= 1;
    net.power_off(1);
    net.restore_disk(1, (damaged.clone(), log));
    net.power_on(1);
    net.run(10_000);
    assert!(net.leaders().is_empty());
    let error = net.request_at(1, Request::Barrier).unwrap_err();
    let expected = "the consensus log is damaged at byte 0: ";
    assert!(error.message.starts_with(expected), "{error}");
    assert_eq!(net.node(1).engine.view().trouble(), Some(error.message));
    assert_eq!(net.tasks_per_node(), [1, 1], "both keep their assignments");
    let (kept, log) = net.disk_image(1);
    assert!(kept == damaged, "the file is kept for repair");
    net.power_off(1);
    net.restore_disk(1, (intact, log));
    net.power_on(1);
    net.run(10_000);
    assert_eq!((net.leader(), net.running_count("web")), (1, 2));
}

#[test]
fn a_sole_manager_recovers_from_a_truncated_log() {
    let mut net = SimNetwork::cluster(1, 1);
    for name in ["one", "two"] {
        net.create(name, 2);
        net.run(1_000);
    }
    let (mut raft_log, log) = net.disk_image(1);
    let frames = frame_offsets(&raft_log);
    raft_log.truncate(frames[frames.len() - 2]);
    net.power_off(1);
    net.restore_disk(1, (raft_log, log));
    net.power_on(1);
    net.run(60_000);
    assert_eq!((net.leader(), net.running_count("one")), (1, 2));
}

/// Uses the old logs that `swarm update --max-snapshots 2` keeps.
#[test]
fn a_sole_manager_recovers_from_an_older_log() {
    let mut net = SimNetwork::cluster(1, 1);
    let cluster = net.node(1).engine.view().cluster().unwrap().clone();
    let keeps = swarm_update(&cluster, |spec| {
        spec.raft.snapshot_interval = 5;
        spec.raft.keep_old_snapshots = Some(2);
    });
    net.request(keeps).unwrap();
    net.create("one", 2);
    net.run(1_000);
    for round in 0..30 {
        net.create(&format!("more{round}"), 0);
    }
    let older = net.node(1).old_raft_logs.clone();
    assert_eq!(older.len(), 2, "and no more");
    let (_, log) = net.disk_image(1);
    net.power_off(1);
    net.restore_disk(1, (older[1].clone(), log));
    net.power_on(1);
    net.run(60_000);
    assert_eq!((net.leader(), net.running_count("one")), (1, 2));
    let state = &net.node(1).engine.state;
    assert!(state.find_service("more0").is_ok());
    assert!(state.find_service("more29").is_err());
}

/// Returns the offsets of a log's frames.
fn frame_offsets(log: &[u8]) -> Vec<usize> {
    let offsets = (0..log.len()).step_by(8);
    offsets
        .filter(|at| log[*at..].starts_with(b"skp1"))
        .collect()
}

#[test]
fn a_node_that_left_starts_no_task_from_a_damaged_log() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    node.run_task(&task);
    let before = frame_offsets(&node.node_log).len();
    node.request(Request::SwarmLeave { force: true }).unwrap();
    node.exit_task(&task, 0);
    node.observe(Observation::Removed { task });
    let left = frame_offsets(&node.node_log)[before];
    node.node_log[left + 24] ^= 1;
    let mut node = node.restart(Vec::new());
    let steps = node.take_steps();
    assert!(!steps.contains(&"prepare".to_owned()), "{steps:?}");
}

/// The readable part may predate a CA rotation or the return of a removed node.
#[test]
fn trust_configuration_is_not_taken_from_a_damaged_log() {
    let mut net = SimNetwork::cluster(1, 1);
    for name in ["one", "two", "three"] {
        net.create(name, 2);
        net.run(1_000);
    }
    let before = net.node(2).trust.clone().unwrap();
    let (raft_log, mut log) = net.disk_image(2);
    let frames = frame_offsets(&log);
    log[frames[frames.len() - 2] + 24] ^= 1;
    net.power_off(2);
    net.restore_disk(2, (raft_log, log));
    net.power_on(2);
    let first = net.node(2).trust.clone().unwrap();
    assert!(first.ca_certs_pem.is_empty(), "as the node does already");
    net.run(10_000);
    assert_eq!(net.node(2).trust, Some(before));
    assert_eq!(net.tasks_per_node().iter().sum::<usize>(), 6);
}

#[test]
fn the_raft_log_is_encrypted_and_opens_only_with_its_key() {
    let mut node = TestNode::with_swarm();
    node.create("very-secret-name", |_| {});
    let has_plaintext = |bytes: &[u8]| bytes.windows(16).any(|it| it == b"very-secret-name");
    assert!(!has_plaintext(&node.raft_log));
    let mut other = config(1);
    other.log_keys = Some(LogKey::new([8; 32]).into());
    let recovered = Recovered {
        consensus: node.raft_log.clone(),
        ..Recovered::default()
    };
    let error = Engine::new(Millis(0), WallTime(1), other, recovered).err();
    assert!(matches!(error, Some(Unreadable::WrongKey(_))), "{error:?}");
    node.restart(Vec::new()).service("very-secret-name");
}

#[test]
fn a_task_exit_is_reported_only_once_it_is_durable() {
    let mut net = SimNetwork::cluster(1, 1);
    net.create("web", 2);
    net.run(2_000);
    let view = net.node(1).engine.view();
    let mut tasks = view.tasks().into_iter();
    let on_worker = tasks.find(|task| task.node == Some(super::net::id(2)));
    let task = on_worker.expect("it runs one").id;
    let node = net.node(2);
    let now = node.now;
    let mut step = |input| node.engine.handle(now, WallTime(1), input);
    let reports = |effects: &Effects| -> usize {
        let sends = effects.sends.iter();
        let reports = sends.filter(|send| matches!(send, (_, Message::Report { .. })));
        reports.count()
    };
    let exit_effects = step(Input::Observed(exited(&task, 3)));
    assert!(!exit_effects.writes.is_empty());
    let again = step(Input::Wake);
    let meanwhile = (
        exit_effects.routes.is_some(),
        reports(&exit_effects) + reports(&again),
    );
    assert_eq!(
        meanwhile,
        (true, 0),
        "backend removed, but not yet reported"
    );
    let stored = step(Input::Stored(exit_effects.stored));
    assert_eq!(reports(&stored), 1);
    let observed = stored.sends.iter().find_map(|(_, message)| match message {
        Message::Report { report, .. } => report.seen[0].1.clone(),
        _ => None,
    });
    let ended = observed.unwrap().attempts[0]
        .status
        .container
        .clone()
        .unwrap();
    assert_eq!(ended.exit_code, 3);
}
