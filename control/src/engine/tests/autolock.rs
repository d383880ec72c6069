//! Tests of autolock and Raft log encryption.

use super::net::SimNetwork;
use super::*;
use skep_model::error::LOCKED;

const LEAVE_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.";

fn key(number: u8) -> LogKey {
    LogKey::new([number; 32])
}

/// Returns the request for `swarm update --autolock=…` or `unlock-key --rotate`.
fn autolock_request(cluster: &Cluster, locks: bool, rotates: bool) -> Request {
    let mut spec = cluster.spec.clone();
    spec.encryption_config.auto_lock_managers = locks;
    Request::SwarmUpdate {
        version: cluster.meta.version.index,
        spec: Box::new(spec),
        rotate_worker_token: false,
        rotate_manager_token: false,
        rotate_manager_unlock_key: rotates,
    }
}

impl TestNode {
    fn set_autolock(&mut self, locks: bool, rotates: bool) -> Lock {
        let cluster = self.engine.view().cluster().unwrap().clone();
        self.request(autolock_request(&cluster, locks, rotates))
            .unwrap();
        self.engine.view().state().lock().clone()
    }

    /// Starts a new engine with `keys` from the current disk contents, as after a power loss.
    fn start_with(&self, keys: Option<LogKeys>) -> Result<Engine, Unreadable> {
        let member = NodeMembership {
            cluster: self.engine.view().cluster_id().unwrap().clone(),
            node: self.engine.view().node_id().unwrap().clone(),
            role: NodeRole::Manager,
            addr: "192.0.2.1:2377".parse().unwrap(),
            managers: Vec::new(),
        };
        let config = Config {
            member: Some(member),
            log_keys: keys,
            ..config(9)
        };
        let recovered = Recovered {
            consensus: self.raft_log.clone(),
            node: self.node_log.clone(),
            found: self.tasks().iter().map(|task| started(&task.id)).collect(),
            ..Recovered::default()
        };
        Engine::new(self.now, WallTime(1), config, recovered)
    }

    /// Returns this node restarted without keys, and therefore locked.
    fn restart_locked(&self) -> Self {
        let engine = self.start_with(None).unwrap();
        let mut node = Self::new();
        node.engine = engine;
        node.now = self.now;
        node.lock = None;
        node.raft_log = self.raft_log.clone();
        node.node_log = self.node_log.clone();
        node.input(Input::Describe(description()));
        node
    }
}

#[test]
fn the_unlock_key_follows_the_autolock_setting_and_rotation() {
    let mut node = TestNode::with_swarm();
    let open = Lock {
        key: None,
        version: 1,
    };
    assert_eq!(node.lock, Some(open), "this cluster's setting: unlocked");
    let first = node.set_autolock(true, false);
    assert!(first.key.is_some());
    assert_eq!(node.lock.as_ref(), Some(&first), "the agent is notified");
    assert_eq!(node.set_autolock(true, false), first, "it is on already");
    let second = node.set_autolock(true, true);
    assert!(second.key != first.key && second.version > first.version);
    assert_eq!(node.lock.as_ref(), Some(&second));
    let restarted = node.restart(Vec::new());
    assert_eq!(
        restarted.lock.as_ref(),
        Some(&second),
        "emitted after each start"
    );
    let mut node = restarted;
    let off = node.set_autolock(false, true);
    assert!(off.key.is_none() && off.version > second.version);
    assert_eq!(node.lock.as_ref(), Some(&off));
    assert_eq!(node.set_autolock(false, true), off, "nothing to rotate");
    node.request(Request::SwarmLeave { force: true }).unwrap();
    assert_eq!(node.lock, Some(Lock::default()), "leaving resets the lock");
}

#[test]
fn swarm_init_can_enable_autolock() {
    let mut node = TestNode::new();
    // As in Docker, only the spec enables autolock. This flag alone does not.
    let mut init = SwarmInit {
        auto_lock_managers: true,
        ..SwarmInit::default()
    };
    node.request(Request::SwarmInit(Box::new(init.clone())))
        .unwrap();
    assert_eq!(node.engine.view().state().lock().key, None);
    let mut node = TestNode::new();
    init.spec.encryption_config.auto_lock_managers = true;
    node.request(Request::SwarmInit(Box::new(init))).unwrap();
    let lock = node.engine.view().state().lock().clone();
    assert!(lock.key.is_some());
    assert_eq!(node.lock, Some(lock));
}

#[test]
fn the_log_is_rewritten_under_a_new_data_key() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let changing = LogKeys {
        now: key(8),
        before: vec![key(7)],
    };
    // Power is lost after the agent has stored the new key but before the log is re-encrypted.
    let mut before = node.start_with(Some(changing.clone())).unwrap();
    let effects = before.handle(node.now, WallTime(1), Input::Wake);
    let only = &effects.writes[..];
    assert!(matches!(only, [Write::Replace { older, .. }] if *older == OldLogPolicy::Go));
    assert_eq!(effects.rekeyed, None, "not durable yet");
    let stored = Input::Stored(effects.stored);
    let effects = before.handle(node.now, WallTime(1), stored);
    assert_eq!(effects.rekeyed, Some(key(8)));

    node.input(Input::Rekey(key(8)));
    assert_eq!(node.rekeyed, [key(8)]);
    node.create("more", |_| {});
    for keys in [key(8).into(), changing] {
        let mut restarted = node.start_with(Some(keys)).unwrap();
        restarted.handle(node.now, WallTime(1), Input::Wake);
        assert!(restarted.view().state().find_service("more").is_ok());
    }
    let old = node.start_with(Some(key(7).into())).err();
    assert!(matches!(old, Some(Unreadable::WrongKey(_))), "{old:?}");
    // Nothing is rewritten when no record uses an older key.
    assert_eq!(node.rekeyed, [key(8)]);
}

#[test]
fn a_damaged_log_keeps_its_key() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    node.raft_log[40] ^= 1;
    let changing = LogKeys {
        now: key(8),
        before: vec![key(7)],
    };
    let mut engine = node.start_with(Some(changing)).unwrap();
    let effects = engine.handle(node.now, WallTime(1), Input::Wake);
    assert_eq!(effects.rekeyed, None, "a repair needs the old key");
    let stored = Input::Stored(effects.stored);
    let effects = engine.handle(node.now, WallTime(1), stored);
    assert_eq!(effects.rekeyed, None);
}

#[test]
fn a_locked_manager_keeps_its_log_and_its_tasks() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    node.observe(prepared(&task));
    node.observe(started(&task));
    let mut locked = node.restart_locked();
    locked.now = locked.now.plus(60_000);
    locked.input(Input::Wake);
    assert!(locked.engine.is_locked());
    assert!(
        locked.steps.is_empty(),
        "tasks keep running: {:?}",
        locked.steps
    );
    assert_eq!(locked.raft_log, node.raft_log);
    assert_eq!(locked.lock, None, "it knows of no lock");
    let view = locked.engine.view();
    assert!(view.is_member() && !view.is_manager());
    let service = "web".to_owned();
    let outcome = locked.request(Request::ServiceRemove { service });
    assert_eq!(error_of(outcome), (503, LOCKED.into()));
    let outcome = locked.request(Request::SwarmLeave { force: false });
    assert_eq!(error_of(outcome), (503, LEAVE_LOCKED.into()));

    let wrong = locked.engine.unlock(&key(1).into());
    assert!(matches!(wrong, Err(Unreadable::WrongKey(_))));
    assert!(locked.engine.is_locked());
    locked.engine.unlock(&key(7).into()).unwrap();
    locked.input(Input::Wake);
    assert_eq!(locked.service("web"), node.service("web"));
    assert!(locked.engine.view().is_leader());
    assert!(
        locked.steps.is_empty(),
        "tasks still run: {:?}",
        locked.steps
    );
    locked.create("more", |_| {});
}

#[test]
fn a_locked_manager_can_leave_by_force() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let mut locked = node.restart_locked();
    locked.request(Request::SwarmLeave { force: true }).unwrap();
    assert!(!locked.engine.is_locked() && !locked.engine.view().is_member());
    assert!(locked.raft_log.is_empty(), "the unreadable log is erased");
    // The agent has generated new keys.
    locked.engine.unlock(&key(3).into()).unwrap();
    locked.input(Input::Wake);
    locked.request(Request::SwarmInit(Box::default())).unwrap();
    let encrypted = locked.start_with(Some(key(3).into()));
    assert!(encrypted.is_ok(), "{:?}", encrypted.err());
    assert!(locked.start_with(Some(key(4).into())).is_err());
}

#[test]
fn autolock_applies_on_promotion_and_ends_on_demotion() {
    let mut net = SimNetwork::cluster(2, 1);
    let leader = net.leader();
    let cluster = net.node(leader).engine.view().cluster().unwrap().clone();
    net.request(autolock_request(&cluster, true, false))
        .unwrap();
    let lock = net.node(leader).engine.view().state().lock().clone();
    net.run(500);
    assert_eq!(net.node(1).lock.as_ref(), Some(&lock));
    assert_eq!(net.node(2).lock.as_ref(), Some(&lock));
    assert_eq!(net.node(3).lock, Some(Lock::default()), "a worker");
    net.change_role(3, NodeRole::Manager).unwrap();
    net.run(5_000);
    assert_eq!(net.managers(), [1, 2, 3]);
    assert_eq!(net.node(3).lock.as_ref(), Some(&lock));
    net.change_role(3, NodeRole::Worker).unwrap();
    net.run(5_000);
    assert_eq!(net.managers(), [1, 2]);
    assert_eq!(net.node(3).lock, Some(Lock::default()));
    assert_eq!(net.node(1).lock.as_ref(), Some(&lock));
}
