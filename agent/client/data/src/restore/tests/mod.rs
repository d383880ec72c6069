//! Restores against a scripted swarm. The stack `a` has a volume on each of two nodes, and the
//! services of stack `b` mount those too.

mod node;

use super::*;
use node::{Swarm, runs};
use serde_json::json;
use skep_backup::reader::SharedSections;
use skep_backup::sections::{Index, Section, Sections};
use skep_bundle::passphrase::Passphrase;
use skep_client::scripted::{Fault, Request, ScriptedNode};
use skep_console::exit::Exit;
use skep_console::meter::Meter;
use skep_control::state::{Backup, Change};
use skep_model::ServiceSpec;
use skep_model::identity::{DataCopy, DataIdentity};
use skep_model::{PROJECT_DRIVER, STACK_LABEL, WallTime};
use std::io;
use std::ops::Range;

/// An empty section for each of these volumes.
struct EmptySections {
    numbers: Range<usize>,
}

impl io::Read for EmptySections {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Ok(0)
    }
}

impl Sections for EmptySections {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        Ok(self.numbers.next().map(Section::Tar))
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        Ok(true)
    }
}

/// A name that ends with `global` gives a global service.
fn service(name: &str, image: &str, mount: &serde_json::Value) -> ServiceSpec {
    let mode = if name.ends_with("global") {
        json!({"Global": {}})
    } else {
        json!({"Replicated": {"Replicas": 1}})
    };
    let task = json!({"ContainerSpec": {"Image": image, "Mounts": [mount]}, "Placement": {}});
    let mut spec: ServiceSpec =
        serde_json::from_value(json!({"Name": name, "Mode": mode, "TaskTemplate": task})).unwrap();
    if let Some((stack, _)) = name.split_once('_') {
        spec.labels.insert(STACK_LABEL.into(), stack.into());
    }
    spec
}

fn volume(name: &str) -> serde_json::Value {
    json!({"Type": "volume", "Source": name, "Target": "/data"})
}

fn own_services(image: &str) -> [ServiceSpec; 3] {
    [
        service("a_db", image, &volume("a_one")),
        service("a_global", image, &volume("a_two")),
        service("single", image, &volume("a_one")),
    ]
}

fn running_swarm() -> Swarm {
    let mut idle = service("b_idle", "now", &volume("a_one"));
    idle.stop();
    let mut swarm = Swarm::default();
    swarm.put(own_services("now"));
    swarm.put([
        service("b_reader", "now", &volume("a_one")),
        service("b_global", "now", &volume("a_two")),
        idle,
    ]);
    swarm
}

fn copy(origin: u64, marks: &[u32]) -> DataCopy {
    let marks = marks.iter().copied();
    DataCopy {
        has_files: true,
        identity: Some(marks.fold(DataIdentity::new(origin), DataIdentity::marked)),
    }
}

fn backup_of(specs: &[ServiceSpec]) -> Opened {
    let services = specs.iter().map(|spec| {
        Change::PutService(Box::new(skep_model::Service {
            id: spec.name.as_str().into(),
            spec: spec.clone(),
            ..skep_model::Service::default()
        }))
    });
    let mut state = State::default();
    state.apply(
        1,
        WallTime(1),
        services
            .chain([Change::PutCluster(Box::default())])
            .collect(),
    );
    let volumes = ["one", "two"].map(|node| SavedVolume {
        name: format!("a_{node}"),
        node: node.into(),
        hostname: node.into(),
        labels: [(STACK_LABEL.into(), "a".into())].into(),
        ..SavedVolume::default()
    });
    Opened {
        state: Backup::encode(&state, 1),
        has_volumes: true,
        index: Index {
            volumes: volumes.into(),
            copies: [(0, copy(1, &[5, 6]))].into(),
            has_paths: true,
            ..Index::default()
        },
        sections: SharedSections::new("file", Box::new(EmptySections { numbers: 0..2 })),
    }
}

fn restore_from(node: &ScriptedNode<Swarm>, specs: &[ServiceSpec]) -> CliResult<Restored> {
    restore_with(node, specs, Choice::Replace)
}

fn restore_with(
    node: &ScriptedNode<Swarm>,
    specs: &[ServiceSpec],
    choice: Choice,
) -> CliResult<Restored> {
    let file = BackupFile {
        operand: String::new(),
        lists_all: false,
        path: "file".into(),
        passphrase: skep_project::PassphraseSource { file: None },
        is_quiet: true,
    };
    let source = Source {
        stored: None,
        path: file.path.clone(),
        passphrase: Passphrase::new(b""),
        meter: Meter::new(true),
    };
    let options = RestoreOptions {
        file,
        stack: None,
        force: choice == Choice::Replace,
        keep_files: choice == Choice::Keep,
        with_access_keys: false,
    };

    restore_opened(
        &node.client(),
        &options,
        node::nodes(),
        &source,
        backup_of(specs),
    )
}

fn restore(node: &ScriptedNode<Swarm>) -> CliResult {
    Exit::from_failures(restore_from(node, &own_services("saved"))?.failures)
}

fn requests_of_a_restore(before: &Swarm) -> Vec<Request> {
    let node = ScriptedNode::start(before.clone());
    restore(&node).unwrap();
    assert_restored(&node.script(), before, "no fault");
    node.requests()
}

fn assert_restored(swarm: &Swarm, before: &Swarm, case: &str) {
    let mut expected = before.clone();
    expected.put(own_services("saved"));
    assert_eq!(swarm.services, expected.services, "{case}");
    assert_eq!(swarm.restored.len(), 2, "{case}");
}

#[test]
fn a_client_that_is_cut_off_at_any_request_leaves_all_or_nothing_to_the_leader() {
    for before in [running_swarm(), Swarm::default()] {
        fail_each_request(&before);
    }
}

fn fail_each_request(before: &Swarm) {
    for (index, request) in requests_of_a_restore(before).iter().enumerate() {
        let replaces_files =
            request.path.ends_with("/finish") && request.parameter("check").is_none();
        assert!(!request.path.ends_with("/update") && !replaces_files);
        for fault in Fault::ALL {
            let node = ScriptedNode::start(before.clone());
            node.fail(index, fault);
            let outcome = restore(&node).map_err(|error| error.message);
            let case = format!("{fault:?} of {index}, {}: {outcome:?}", request.path);
            let swarm = node.script().clone();
            if swarm.restored.is_empty() {
                assert!(
                    outcome.is_err() && swarm.services == before.services,
                    "{case}"
                );
            } else {
                assert_restored(&swarm, before, &case);
                assert!(!case.contains("nothing was restored"), "{case}");
            }
        }
    }
}

#[test]
fn only_files_that_descend_from_the_backups_stay_without_a_choice() {
    let unknown = DataCopy {
        has_files: true,
        identity: None,
    };
    // `None` stands for a refusal.
    for (present, is_sent_unasked) in [
        (DataCopy::default(), Some(true)),
        (copy(1, &[5, 6]), Some(false)),
        (copy(1, &[5, 6, 7]), Some(false)),
        (copy(1, &[5]), None),
        (copy(1, &[5, 9]), None),
        (copy(2, &[5, 6]), None),
        (unknown, None),
    ] {
        for (choice, is_sent) in [
            (Choice::Unstated, is_sent_unasked),
            (Choice::Keep, Some(!present.has_files)),
            (Choice::Replace, Some(true)),
        ] {
            let node = ScriptedNode::start(Swarm::default());

            node.script().copies.insert("a_one".into(), present.clone());
            let outcome = restore_with(&node, &own_services("saved"), choice);
            let swarm = node.script().clone();
            let case = format!("{present:?} with {choice:?}: {outcome:?}");
            assert_eq!(outcome.is_ok(), is_sent.is_some(), "{case}");
            assert_eq!(swarm.services.is_empty(), is_sent.is_none(), "{case}");
            assert_eq!(swarm.restored.contains_key("a_two"), is_sent.is_some());
            let was_sent = swarm.restored.contains_key("a_one");
            assert_eq!(was_sent, is_sent == Some(true), "{case}");
            assert!(is_sent.is_some() || case.find("--keep-files") < case.find("--force"));
        }
    }
}

#[test]
fn a_refused_restore_has_changed_nothing() {
    for lost in ["Lost", "Ready"] {
        let mut before = running_swarm();
        before.busy = Some("a_two");
        before.services.retain(|_, spec| spec.mode.is_global());
        before.replica_of_lost_primary = Some(lost);
        let node = ScriptedNode::start(before.clone());
        let message = restore(&node).unwrap_err().message;
        assert!(
            message.starts_with("nothing was restored") && message.contains("in use"),
            "{message}"
        );
        assert!(*node.script() == before);
    }
}

#[test]
fn no_service_starts_or_counts_as_restored_without_the_source_of_a_mount() {
    let bind =
        |path: &str| json!({"Type": "bind", "Source": path, "Target": "/www", "ReadOnly": true});
    let driver = json!({"Name": PROJECT_DRIVER, "Options": {"image": "files"}});
    let mut packed = volume("a_skep-project.site");
    packed["VolumeOptions"] = json!({"DriverConfig": driver});
    for (mount, is_there) in [
        (bind("/srv/gone"), false),
        (packed, false),
        (bind("/srv/there"), true),
        (bind("/etc/localtime"), true),
    ] {
        for name in ["a_web", "a_global", "single"] {
            let node = ScriptedNode::start(Swarm::default());
            node.script().paths.insert("/srv/there".into());
            let restored = restore_from(&node, &[service(name, "saved", &mount)]).unwrap();
            let case = format!("{name} with {mount}: {restored:?}");
            assert_eq!(
                node.script().services.values().any(runs),
                is_there,
                "{case}"
            );
            assert_eq!(restored.failures.is_empty(), is_there, "{case}");
            let successes = restored.stacks.len() + restored.services.len();
            assert_eq!(successes, usize::from(is_there), "{case}");
            assert_eq!(node.script().restored.len(), 2, "{case}");
        }
    }
}
