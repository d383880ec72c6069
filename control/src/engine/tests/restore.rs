//! Tests of restoring a swarm from a backup, on the blank node `n9`.

use super::net::{SimNetwork, addr, id};
use super::*;
use crate::request::SwarmRestore;
use crate::state::{Backup, LogPosition};

/// The time within which restricted workers follow a restored manager, as the manual says.
const FOLLOW_MS: u64 = 120_000;

pub(super) fn backup_of(node: &TestNode) -> Backup {
    let view = node.engine.view();
    Backup::decode(&Backup::encode(view.state(), view.log_position().term)).unwrap()
}

pub(super) fn restore_on(number: usize, backup: &Backup) -> SwarmRestore {
    let mut init = SwarmInit {
        advertise_addr: addr(&id(number)).to_string(),
        ..SwarmInit::default()
    };
    init.founding.node = id(number);
    SwarmRestore {
        init,
        backup: backup.clone(),
        witnessed: Vec::new(),
    }
}

fn create_on_workers(net: &mut SimNetwork, name: &str, replicas: u64) {
    net.create_with(name, replicas, |spec| {
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints = vec!["node.role==worker".into()];
    });
    net.run(2_000);
}

pub(super) fn update_service(
    net: &mut SimNetwork,
    name: &str,
    change: impl FnOnce(&mut ServiceSpec),
) {
    let leader = net.leader();
    let service = net.node(leader).service(name);
    let mut spec = service.spec;
    change(&mut spec);
    let request = Request::ServiceUpdate {
        service: name.into(),
        version: service.meta.version.index,
        spec: Box::new(spec),
        rollback: false,
    };
    net.request(request).unwrap();
    net.run(10_000);
}

#[test]
fn workers_follow_a_restored_manager_and_keep_the_tasks_of_the_backup() {
    for access in [WorkerAccess::Full, WorkerAccess::None] {
        let mut net = SimNetwork::with_access(access, 3, 2);
        create_on_workers(&mut net, "web", 4);
        let backup = backup_of(net.node(2));
        let tasks = [4, 5].map(|number| net.running_on(number));

        // The swarm moves on, also by the largest jump of the term that it can make.
        create_on_workers(&mut net, "later", 2);
        net.power_off(1);
        net.power_off(2);
        let force = SwarmInit {
            force_new_cluster: true,
            ..SwarmInit::default()
        };
        net.request_at(3, Request::SwarmInit(Box::new(force)))
            .unwrap();
        net.run(5_000);
        let reached = net.node(4).engine.view().log_position();
        assert!(reached.term > backup.position().term);
        net.power_off(3);
        net.run(10_000);

        net.restore(9, restore_on(9, &backup));
        net.run(100_000);
        assert_eq!([4, 5].map(|it| net.running_on(it)), tasks, "{access:?}");
        assert_eq!((net.managers(), net.running_count("web")), (vec![9], 4));
        assert!(net.node(4).engine.view().log_position().index > reached.index);
        let restored = net.node(9).engine.view().cluster().unwrap().clone();
        assert_eq!(Some(&restored), backup.state().cluster());
    }
}

#[test]
fn tasks_that_were_replaced_after_the_backup_run_again() {
    let mut net = SimNetwork::cluster(1, 1);
    create_on_workers(&mut net, "web", 2);
    let backup = backup_of(net.node(1));
    update_service(&mut net, "web", |spec| spec.task_template.force_update += 1);
    let newer = net.running_on(2);
    net.power_off(1);
    net.restore(9, restore_on(9, &backup));
    net.run(FOLLOW_MS);
    let tasks = net.running_on(2);
    assert_eq!((tasks.len(), net.running_count("web")), (2, 2));
    assert!(tasks.is_disjoint(&newer));
    net.restart(2);
    net.run(5_000);
    assert_eq!(net.running_on(2), tasks, "the node log has the revival");
}

#[test]
fn a_second_restore_of_one_backup_overtakes_the_first() {
    let mut net = SimNetwork::with_access(WorkerAccess::Full, 1, 1);
    let backup = backup_of(net.node(1));
    let mut lost = 1;
    for number in 5..9 {
        net.power_off(lost);
        let mut restore = restore_on(number, &backup);
        let reached = net.node(2).engine.view().log_position();
        let absurd = LogPosition {
            term: u64::MAX,
            index: u64::MAX,
        };
        restore.witnessed = vec![absurd, reached];
        net.restore(number, restore);
        net.run(3_000);
        let view = net.node(2).engine.view();
        assert_eq!(view.leader().map(|it| it.node), Some(id(number)));
        assert!(view.log_position().index > reached.index);
        lost = number;
    }
}

#[test]
fn old_managers_return_as_workers_and_can_be_promoted() {
    let mut net = SimNetwork::with_access(WorkerAccess::Full, 3, 1);
    let backup = backup_of(net.node(1));
    (1..=3).for_each(|number| net.power_off(number));
    net.restore(9, restore_on(9, &backup));
    net.run(5_000);
    (1..=3).for_each(|number| net.power_on(number));
    net.run(40_000);
    assert_eq!(net.managers(), [9]);
    net.change_role(1, NodeRole::Manager).unwrap();
    net.run(10_000);
    assert_eq!(net.managers(), [1, 9]);
}

#[test]
fn a_node_that_joined_after_the_backup_is_added_unless_it_is_removed() {
    let mut net = SimNetwork::cluster(1, 1);
    let backup = backup_of(net.node(1));
    net.join(3, NodeRole::Worker).unwrap();
    create_on_workers(&mut net, "later", 2);
    assert_eq!(net.tasks_on(3), 1);
    net.power_off(1);
    net.restore(9, restore_on(9, &backup));
    net.run(FOLLOW_MS);
    assert_eq!(net.stored_node(3).description, description());
    assert_eq!(net.tasks_on(3), 0, "the backup has no such service");
    let node = id(3).to_string();
    let force = true;
    net.request(Request::NodeRemove { node, force }).unwrap();
    net.restart(3);
    net.run(20_000);
    assert_eq!(net.node(9).engine.view().state().node(&id(3)), None);
}

#[test]
fn a_worker_that_is_slow_to_return_keeps_its_tasks() {
    let mut net = SimNetwork::cluster(1, 2);
    create_on_workers(&mut net, "web", 2);
    let backup = backup_of(net.node(1));
    let tasks = net.running_on(3);
    net.power_off(1);
    net.isolate(3);
    net.run(10_000);
    net.restore(9, restore_on(9, &backup));
    net.run(40_000);
    net.reconnect(3);
    net.run(30_000);
    assert_eq!(net.running_on(3), tasks);
}

#[test]
fn a_power_cut_leaves_all_of_the_swarm_or_none() {
    let mut source = TestNode::with_swarm();
    source.create("web", |_| {});
    let request = Request::Restore(Box::new(restore_on(9, &backup_of(&source))));
    let mut node = TestNode::new();
    let ticket = Ticket(1);
    let effects = node
        .engine
        .handle(node.now, WallTime(1), Input::request(ticket, request));
    assert_eq!(effects.answers, []);
    let [write @ Write::Replace { .. }] = &effects.writes[..] else {
        panic!("not one atomic write: {:?}", effects.writes);
    };
    node.apply_write(write.clone());
    let node = node.restart(Vec::new());
    assert!(node.engine.view().is_leader());
    assert_eq!(node.service("web").spec, source.service("web").spec);
}

#[test]
fn a_restore_applies_valid_settings_and_needs_a_node_in_no_swarm() {
    let mut source = TestNode::with_swarm();
    let mut restore = restore_on(9, &backup_of(&source));
    let request = |restore: &SwarmRestore| Request::Restore(Box::new(restore.clone()));
    let (_, message) = error_of(source.request(request(&restore)));
    assert!(message.contains("already part of a swarm"), "{message}");

    let mut node = TestNode::new();
    restore.init.spec.ca_config.node_cert_expiry = 1;
    assert_eq!(error_of(node.request(request(&restore))).0, 400);
    assert!(!node.engine.view().is_member() && node.raft_log.is_empty());
    restore.init.spec.ca_config.node_cert_expiry = 0;
    restore.init.spec.encryption_config.auto_lock_managers = true;
    assert_eq!(
        node.request(request(&restore)),
        Ok(RequestReply::Node(id(9)))
    );
    assert!(node.lock.unwrap().key.is_some());
}
