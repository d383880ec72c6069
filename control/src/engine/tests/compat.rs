//! Tests that the engine opens the logs that released versions have left.

use super::*;
use crate::engine::log_version::decode_entry;
use crate::state::VERSION;
use crate::state::datasets::conversion::{self, OlderIdentities, OlderMounts};
use crate::state::records::{KINDS, Record};
use serde_json::json;
use skep_model::replication::{
    Adoption, FailoverLog, PointOrder, PointPolicy, Promotion, ReleaseLog, ReplicatedVolume,
};
use skep_model::stack::{BundlePassphrase, LatestRelease, StackContent, StackHistory};

/// The fixtures with a manager's data directory that 0.5.0 wrote, each with that directory's name.
/// No single swarm has every kind of record, because a site makes no automatic updates.
const DIRECTORIES: [(&str, &str); 3] = [
    ("format1/swarm-0.5.0.tar.xz", "manager"),
    ("format1/swarm-0.5.0-busy.tar.xz", "manager"),
    ("format1/site-0.5.0.tar.xz", "board"),
];
const KINDS_OF_0_5_0: usize = 36;

/// Reads the records of one kind, and returns its name if the states have any.
type Check = fn(&[State]) -> Option<&'static str>;
/// The kinds that 0.5.0 does not have. `note` exists only in tests.
const LATER_KINDS: &[&str] = &[
    "kept-access",
    "kept-images",
    "local-point",
    "restore-hold",
    "note",
    "project",
    "task-result",
];

/// Returns the state after the last entry of a stored Raft log.
fn stored_state(fixture: &str, directory: &str) -> State {
    let read = |name: &str| skep_compat::archived_file(fixture, &format!("{directory}/{name}"));
    let seal = String::from_utf8(read("node/seal")).unwrap();
    let (_checksum, seal) = seal.split_once('\n').unwrap();
    let seal: BTreeMap<String, [u8; KEY_BYTES]> = serde_json::from_str(seal).unwrap();
    let config = Config {
        log_keys: Some(LogKey::new(seal["Plain"]).into()),
        ..config(1)
    };
    let recovered = Recovered {
        consensus: read("consensus/log"),
        ..Recovered::default()
    };
    let engine = Engine::new(Millis(0), WallTime(1), config, recovered).unwrap();
    let mut state = engine.state;
    for (index, entry) in engine.manager.unwrap().raft.log() {
        let entry = decode_entry(entry, VERSION).unwrap();
        state.apply(index, entry.time, entry.changes);
    }
    state
}

/// Checks that each record of a kind is read whole. Returns the kind's name if there is any.
fn check<T: Record>(states: &[State]) -> Option<&'static str> {
    let mut found = None;
    for state in states {
        for id in state.record_ids::<T>(String::new()) {
            let key = T::KIND.key(id);
            let stored = &state.file(&key).unwrap().spec.data;
            let record = T::from_bytes(stored).unwrap_or_else(|| panic!("cannot read {key}"));
            // Only the client that had waited for a restore has read that outcome.
            skep_compat::rewritten_without(
                key.as_str(),
                stored,
                &record.to_bytes().unwrap(),
                &["last_restore"],
            );
            found = Some(T::KIND.name);
        }
    }
    found
}

#[test]
fn data_directories_of_0_5_0_have_every_kind_of_record_and_each_is_read_whole() {
    let states = DIRECTORIES.map(|(fixture, directory)| stored_state(fixture, directory));
    let checks: [Check; KINDS_OF_0_5_0] = [
        check::<StackHistory>,
        check::<StackContent>,
        check::<LatestRelease>,
        check::<project_files::ProjectFiles>,
        check::<BundlePassphrase>,
        check::<skep_model::data_restore::DataRestore>,
        check::<skep_model::data_restore::RestorePlan>,
        check::<access_key::AccessKey>,
        check::<access_key::CaLineage>,
        check::<alerts::AlertSettings>,
        check::<alerts::Ledger>,
        check::<health::AutomaticRollback>,
        check::<crate::volumes::Dataset>,
        check::<OlderMounts>,
        check::<OlderIdentities>,
        check::<backup::BackupLog>,
        check::<backup::BackedUpData>,
        check::<ReleaseLog>,
        check::<HostPath>,
        check::<crate::request::reboot::Reboots>,
        check::<ReplicatedVolume>,
        check::<PointPolicy>,
        check::<FailoverLog>,
        check::<Promotion>,
        check::<Adoption>,
        check::<PointOrder>,
        check::<ImageTag>,
        check::<skep_model::updates::ProjectUpdates>,
        check::<Upgrade>,
        check::<os::OsUpdate>,
        check::<crate::request::join_limits::Ledger>,
        check::<backup::LastBackup>,
        check::<nightly::NightlyBackup>,
        check::<crate::state::key_holders::KeyHolder>,
        check::<site::Site>,
        check::<site::KeyPair>,
    ];
    let found: BTreeSet<&str> = checks.iter().filter_map(|check| check(&states)).collect();
    let names = KINDS.iter().map(|kind| kind.name);
    let missing: Vec<&str> = names
        .filter(|name| !found.contains(name) && !LATER_KINDS.contains(name))
        .collect();
    assert!(missing.is_empty(), "no fixture has the kinds {missing:?}");
    assert_eq!(found.len(), KINDS_OF_0_5_0);
}

#[test]
fn the_records_of_data_of_0_5_0_become_datasets_that_lack_nothing() {
    let mut mounts = 0;
    for (fixture, directory) in DIRECTORIES {
        let mut state = stored_state(fixture, directory);
        let stored = |state: &State, key: FileId| {
            serde_json::from_slice::<serde_json::Value>(&state.file(&key).unwrap().spec.data)
                .unwrap()
        };
        let older = state.clone();
        let changes = conversion::finish(&state).unwrap();
        state.apply(state.version() + 1, WallTime(1), changes);
        assert!(state.datasets().eq(older.datasets()));
        assert_eq!(state.record_ids::<OlderMounts>(String::new()).count(), 0);
        for title in older.record_ids::<OlderIdentities>(String::new()) {
            let copies = stored(&older, OlderIdentities::KIND.key(title))["copies"].clone();
            assert_eq!(
                state.dataset(title).identities,
                serde_json::from_value(copies).unwrap()
            );
        }
        for service in older.record_ids::<OlderMounts>(String::new()) {
            let before = stored(&older, OlderMounts::KIND.key(service));
            let data = crate::volumes::data::ServiceData::of(&state, service).unwrap();
            assert_eq!(data.stack, before["stack"]);
            assert_eq!(serde_json::json!(data.nodes), before["nodes"]);
            for mount in serde_json::from_value::<Vec<Mount>>(before["mounts"].clone()).unwrap() {
                assert!(data.mounts.contains(&mount), "{service}: {mount:?}");
                mounts += 1;
            }
        }
    }
    assert!(mounts > 0);
}

impl TestNode {
    /// Changes a service without the checks of a request, as a version without them did.
    fn store_unchecked(&mut self, name: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let mut service = self.service(name);
        change(&mut service.spec);
        let changes = self.engine.state.revise_service(service);
        let at = Moment {
            now: self.now,
            wall: WallTime(1),
        };
        let mut effects = Effects::default();
        self.engine.propose(at, changes, None, &mut effects);
        self.input(Input::Wake);
    }

    /// Restarts the agent, which then knows how much memory its node has.
    fn restart_with_memory(self, memory_bytes: i64) -> Self {
        let recovered = Recovered {
            consensus: self.raft_log.clone(),
            node: self.node_log.clone(),
            ..Recovered::default()
        };
        let mut node = Self {
            engine: Engine::new(self.now, WallTime(1), config(2), recovered).unwrap(),
            steps: Vec::new(),
            ..self
        };
        let mut description = description();
        description.resources.memory_bytes = memory_bytes;
        node.input(Input::Describe(description));
        node
    }

    fn pass_time(&mut self, ms: u64) {
        let end = self.now.plus(ms);
        while self.wake_at.is_some_and(|at| at <= end) {
            self.wake();
        }
    }

    fn count_placed_tasks(&self) -> usize {
        let tasks = self.engine.state.assignments();
        tasks.filter(|task| task.node.is_some()).count()
    }

    fn remove_service(&mut self, name: &str) {
        let service = name.into();
        self.request(Request::ServiceRemove { service }).unwrap();
    }
}

/// 0.1.0 knew no limits, like a node that does not know its memory. It placed every replica, and
/// its agent then ran out of memory at each start.
#[test]
fn a_stored_service_beyond_the_limits_starts_few_tasks_and_can_be_removed() {
    const REPLICAS: usize = 600;
    /// Too little for that many tasks on a node, and also in a swarm.
    const MEMORY_BYTES: i64 = 8 << 20;
    let mut node = TestNode::with_swarm();
    node.create("many", |spec| {
        spec.mode = serde_json::from_value(json!({"Replicated": {"Replicas": REPLICAS}})).unwrap();
    });
    node.pass_time(5_000);
    assert_eq!(node.count_placed_tasks(), REPLICAS);

    let mut node = node.restart_with_memory(MEMORY_BYTES);
    node.pass_time(30_000);
    let steps = node.take_steps();
    let prepared = steps.iter().filter(|step| *step == "prepare").count();
    assert!((1..REPLICAS / 2).contains(&prepared), "{prepared}");

    node.remove_service("many");
    node.create("next", |_| {});
}

#[test]
fn stored_services_that_a_request_could_no_longer_create_can_be_changed_and_removed() {
    let mut node = TestNode::with_swarm();
    let bomb = r#"{{range .Service.Labels}}{{range 14000}}{{printf "%1000s" ""}}{{end}}{{end}}"#;
    let add_bomb = |spec: &mut ServiceSpec| {
        spec.labels.insert("a".into(), "b".into());
        spec.task_template.container_spec.env = (0..60).map(|n| format!("A{n}={bomb}")).collect();
    };
    let add_address = |spec: &mut ServiceSpec| {
        spec.labels.insert("skep.address".into(), "nonsense".into());
    };
    assert!(node.try_create("bomb", add_bomb).is_err());
    assert!(node.try_create("old", add_address).is_err());
    node.create("bomb", |_| {});
    node.store_unchecked("bomb", add_bomb);
    node.create("old", |_| {});
    node.store_unchecked("old", add_address);

    let mut node = node.restart_with_memory(512 << 20);
    node.pass_time(30_000);
    let stored = node.service("bomb").spec.task_template;
    assert_eq!(stored.container_spec.env.len(), 60);
    node.remove_service("bomb");
    assert_eq!(node.service("old").spec.labels["skep.address"], "nonsense");
    let scaled = node.update("old", |spec| {
        spec.mode = serde_json::from_value(json!({"Replicated": {"Replicas": 2}})).unwrap();
    });
    scaled.unwrap();
}
