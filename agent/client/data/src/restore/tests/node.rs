//! A scripted swarm of the nodes `one` and `two`, with services, volumes and sessions of a restore.

use serde_json::json;
use skep_client::scripted::{Reply, Request, Script};
use skep_control::state::may_run_on;
use skep_model::ServiceSpec;
use skep_model::backup::SavedVolume;
use skep_model::data_restore::{DataRestore, Handover, RestoreStage};
use skep_model::identity::DataCopy;
use skep_model::stack::{RevisionStatus, StackReport, StackRevision};
use skep_types::backup::{Replacement, RestoreSession};
use skep_types::node::Node;
use skep_types::service::Service;
use skep_types::stack::{Deploy, Stack};
use skep_types::state::NodeState;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Default, PartialEq)]
pub(super) struct Swarm {
    /// By their names, which are also their IDs.
    pub(super) services: BTreeMap<String, ServiceSpec>,
    /// The node of each volume that has the backup's files.
    pub(super) restored: BTreeMap<String, String>,
    /// The volume that a standalone container mounts.
    pub(super) busy: Option<&'static str>,
    /// Volume `a_one` has lost its primary, and has a replica in this state on node `one`.
    pub(super) replica_of_lost_primary: Option<&'static str>,
    /// The directories that the nodes have.
    pub(super) paths: BTreeSet<String>,
    /// What the nodes have in the place of each volume, by its name.
    pub(super) copies: BTreeMap<String, DataCopy>,
    /// The leader finishes a restore at once.
    record: Option<DataRestore>,
    sessions: BTreeMap<String, Session>,
}

#[derive(Clone, PartialEq)]
struct Session {
    volumes: Vec<SavedVolume>,
    staged: usize,
}

pub(super) fn nodes() -> Vec<Node> {
    let node = |name: &str| {
        let mut node = Node {
            id: name.into(),
            ..Node::default()
        };
        node.description.hostname = name.into();
        node.status.state = NodeState::Ready;
        node
    };
    vec![node("one"), node("two")]
}

pub(super) fn runs(spec: &ServiceSpec) -> bool {
    (spec.mode.is_global() || spec.mode.replicas() > 0)
        && may_run_on(spec, &skep_model::Node::default())
}

fn list<T: serde::Serialize>(items: impl Iterator<Item = T>) -> Reply {
    Reply::json(&items.collect::<Vec<_>>())
}

impl Swarm {
    pub(super) fn put(&mut self, specs: impl IntoIterator<Item = ServiceSpec>) {
        self.services
            .extend(specs.into_iter().map(|spec| (spec.name.clone(), spec)));
    }

    fn take_over(&mut self, handover: Handover) {
        for part in handover.parts {
            let session = self.sessions.remove(&part.session).unwrap();
            assert_eq!(session.staged, session.volumes.len());
            let names = session.volumes.into_iter().map(|saved| saved.name);
            self.restored
                .extend(names.map(|name| (name, part.node.to_string())));
        }
        let report = StackReport {
            revision: Some(1),
            ..StackReport::default()
        };
        let reports = handover
            .plan
            .stacks
            .keys()
            .map(|stack| (stack.clone(), report.clone()))
            .collect();
        for body in handover.plan.stacks.into_values() {
            self.put(serde_json::from_value::<Deploy>(body).unwrap().services);
        }
        self.put(handover.plan.services);
        self.record = Some(DataRestore {
            id: handover.id,
            stage: RestoreStage::Done,
            reports,
            ..DataRestore::default()
        });
    }

    fn replace(&mut self, step: &str, request: &Request) -> Reply {
        let node = request.node.clone().unwrap();
        match step {
            "look" => {
                let Replacement { volumes, .. } = request.json();
                let copies = volumes.iter();
                let copies = copies
                    .filter_map(|(number, saved)| Some((number, self.copies.get(&saved.name)?)));
                return Reply::json(&copies.collect::<BTreeMap<_, _>>());
            }
            "begin" => {
                let Replacement { volumes, .. } = request.json();
                if volumes.values().any(|saved| self.busy == Some(&saved.name)) {
                    return Reply::error(409, "the volume is in use");
                }
                let wanted = volumes.keys().copied().collect();
                let volumes = volumes.into_values().collect();
                self.sessions
                    .insert(node.clone(), Session { volumes, staged: 0 });
                return Reply::json(&RestoreSession { id: node, wanted });
            }
            "stage" => self.sessions.get_mut(&node).unwrap().staged += 1,
            "cancel" => drop(self.sessions.remove(&node)),
            _ => assert!(
                request.parameter("check").is_some(),
                "only the leader exchanges files"
            ),
        }
        Reply::json(&())
    }
}

impl Script for Swarm {
    fn answer(&mut self, request: &Request) -> Reply {
        let path = request.path.trim_start_matches("/skep/v1");
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        match (request.method.as_str(), &parts[..]) {
            (method, ["replicated-volumes"]) if let Some(state) = self.replica_of_lost_primary => {
                let mut copies = vec![
                    json!({"NodeID": "gone", "State": "Lost"}),
                    json!({"NodeID": "one", "State": state}),
                ];
                if method == "POST" {
                    assert_eq!(
                        request.json::<serde_json::Value>()["Promote"]["IsDryRun"],
                        true
                    );
                    copies.reverse();
                }
                Reply::json(&json!({"Volumes": [{"Name": "a_one", "Copies": copies}]}))
            }
            (
                "GET",
                ["data" | "replicated-volumes" | "networks"] | ["swarm", "backup", "images"],
            ) => Reply::json(&()),
            ("GET", ["info"]) => Reply::json(&json!({"Swarm": {"NodeID": "one"}})),
            ("GET", ["nodes"]) => Reply::json(&nodes()),
            ("GET", ["images", ..]) => Reply::error(404, "no such image"),
            ("GET", ["volumes"]) => list(
                self.restored
                    .iter()
                    .map(|(name, node)| json!({"Name": name, "NodeID": node})),
            ),

            ("GET", ["data", "sources"]) => {
                let path = request.parameter("path").unwrap();
                let found = if self.paths.contains(&path) {
                    "File"
                } else {
                    "Missing"
                };
                Reply::json(&json!({path: {"Found": found, "IsEmpty": false, "ComposeFiles": []}}))
            }
            ("GET", ["services"]) => list(self.services.values().map(|spec| Service {
                id: spec.name.as_str().into(),
                spec: spec.clone(),
                ..Service::default()
            })),
            ("GET", ["tasks"]) => {
                let running = self.services.values().filter(|spec| runs(spec));
                let status = json!({"State": "running"});
                list(
                    running.map(
                        |spec| json!({"ServiceID": spec.name, "NodeID": "one", "Status": status}),
                    ),
                )
            }

            ("POST", ["stacks", _, "deploy"]) => {
                assert!(request.json::<Deploy>().options.dry_run);
                Reply::json(&StackReport::default())
            }
            ("GET", ["stacks", _]) => {
                let revision = StackRevision {
                    number: 1,
                    status: RevisionStatus::Deployed,
                    ..StackRevision::default()
                };
                let mut stack = Stack::default();
                stack.history.revisions.push(revision);
                Reply::json(&stack)
            }
            ("GET", ["data", "restore"]) => list(self.record.iter()),
            ("POST", ["data", "restore"]) => {
                self.take_over(request.json());
                Reply::json(&())
            }
            ("DELETE", ["data", "restore"]) => Reply::json(&self.record.take()),
            ("POST", ["data", "replace", step]) => self.replace(step, request),
            _ => panic!("unexpected request: {request:?}"),
        }
    }
}
