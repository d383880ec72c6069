//! Restores volumes on the node `new`. The backup's swarm has the nodes `a` and `b`.

use super::*;
use crate::state::Backup;
use crate::volumes::User;
use skep_model::backup::HeldCopy;
use skep_model::replication::{Epoch, Holdings, Mark, Origin, Position, Step};

const EPOCH: Epoch = Epoch {
    volume: 7,
    number: 3,
    id: 1,
};
const BACKUP_TIME: WallTime = WallTime(1_000);

fn node(id: &str) -> Node {
    Node {
        id: id.into(),
        ..Node::default()
    }
}

fn user() -> User {
    User {
        service: "db".into(),
        slot: 1,
    }
}

/// The service uses `files` on `b`. `data` has its primary on `a`, and its replica on `b`.
fn state() -> State {
    let mut state = State::default();
    let mut files = crate::volumes::Dataset::default();
    files.add(&node("b"), Some(user()), Some(WallTime(5)));
    let data = ReplicatedVolume {
        epoch: EPOCH,
        primary: "a".into(),
        replicas: ["b".into()].into(),
        ..ReplicatedVolume::default()
    };
    let changes = vec![
        Change::PutCluster(Box::default()),
        Change::PutNode(Box::new(node("a"))),
        Change::PutNode(Box::new(node("b"))),
        state.put_record("files", &files).unwrap().unwrap(),
        state.put_record("data", &data).unwrap().unwrap(),
    ];
    state.apply(1, WallTime(1), changes);
    state
}

fn saved(name: &str, node: &str) -> SavedVolume {
    SavedVolume {
        name: name.into(),
        node: node.into(),
        hostname: node.into(),
        is_replicated: name == "data",
        current_at: BACKUP_TIME,
        ..SavedVolume::default()
    }
}

fn restore(
    volumes: &[SavedVolume],
    available: &[usize],
    survivors: &[(&str, Survivor)],
) -> (VolumePlan, State) {
    let mut restore = SwarmRestore {
        init: SwarmInit::default(),
        backup: Backup::decode(&Backup::encode(&state(), 1)).unwrap(),
        witnessed: Vec::new(),
    };
    restore.init.founding.node = "new".into();
    let survivors = survivors.iter().cloned();
    let plan = restore.take_volumes(&VolumeRestore {
        volumes,
        available: &available.iter().copied().collect(),
        survivors: &survivors.map(|(id, found)| (id.into(), found)).collect(),
        hostname: "new",
        wall: WallTime(2),
        seed: [1; 32],
    });
    (plan.unwrap(), restore.backup.into_state())
}

fn with_copy(held: Holdings, changed: WallTime) -> Survivor {
    Survivor {
        copies: [("data".into(), HeldCopy { held, changed })].into(),
    }
}

fn replica(number: u64) -> Holdings {
    let epoch = Epoch { number, ..EPOCH };
    Holdings {
        has_replica: true,
        replica: Some(Position { epoch, round: 9 }),
        ..Holdings::default()
    }
}

fn primary(number: u64) -> Holdings {
    let epoch = Epoch { number, ..EPOCH };
    Holdings {
        has_directory: true,
        primary: Some(Mark { epoch, seal: None }),
        ..Holdings::default()
    }
}

fn node_of_user(state: &State) -> NodeId {
    let record = state.dataset("files");
    record.copy_of(&user()).unwrap().node.clone()
}

#[test]
fn the_used_volume_keeps_its_name_and_its_user() {
    let volumes = [saved("files", "a"), saved("files", "b")];
    let (plan, state) = restore(&volumes, &[0, 1], &[]);
    assert_eq!(plan.names[&0], "files.from-a");
    assert_eq!(plan.names[&1], "files");
    assert_eq!(node_of_user(&state).as_str(), "new");

    let (plan, state) = restore(&volumes, &[0], &[]);
    assert_eq!(plan.names.values().collect::<Vec<_>>(), ["files.from-a"]);
    assert_eq!(node_of_user(&state).as_str(), "b");
}

#[test]
fn a_survivor_keeps_its_local_volume_and_its_user() {
    let volumes = [saved("files", "a"), saved("files", "b")];
    let (plan, state) = restore(&volumes, &[0, 1], &[("b", Survivor::default())]);
    assert_eq!(plan.names.keys().collect::<Vec<_>>(), [&0]);
    assert_eq!(node_of_user(&state).as_str(), "b");
}

#[test]
fn a_surviving_primary_stays_wherever_it_has_moved() {
    for survivor in [
        ("a", with_copy(primary(3), WallTime::NEVER)),
        ("b", with_copy(primary(4), WallTime::NEVER)),
    ] {
        let (plan, after) = restore(&[saved("data", "a")], &[0], &[survivor]);
        assert!(plan.names.is_empty());
        assert_eq!(
            after.replicated_volume("data"),
            state().replicated_volume("data")
        );
    }
}

#[test]
fn a_replica_that_is_newer_than_the_backup_is_promoted() {
    for (held, changed) in [(replica(3), WallTime(1_001)), (replica(8), WallTime(1))] {
        let survivors = [("b", with_copy(held, changed))];
        let (plan, state) = restore(&[saved("data", "a")], &[0], &survivors);
        assert!(plan.names.is_empty());
        let record = state.replicated_volume("data").unwrap();
        assert_eq!(held.step(&"b".into(), &record), Some(Step::Promote));
    }
}

#[test]
fn every_other_copy_is_set_aside_when_the_backup_becomes_the_primary() {
    let survivors = [("b", with_copy(replica(3), WallTime(999)))];
    let (plan, state) = restore(&[saved("data", "a")], &[0], &survivors);
    assert_eq!(plan.names[&0], "data");
    let mut record = state.replicated_volume("data").unwrap();
    assert_eq!(record.primary.as_str(), "new");
    assert_eq!(record.origin.take(), Some(Origin::Directory));
    for number in 1..9 {
        let step = |held: Holdings| held.step(&"b".into(), &record);
        assert_eq!(step(replica(number)), Some(Step::SetReplicaAside));
        assert_eq!(step(primary(number)), Some(Step::SetAside));
    }
}
