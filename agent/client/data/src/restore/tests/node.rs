//! A scripted swarm of the nodes `one` and `two`, with services, volumes and sessions of a restore.

use serde_json::json;
use skep_client::scripted::{Reply, Request, Script};
use skep_control::state::{may_run_on, uses_saved};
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
    /// That container starts only after the containers have been listed.
    pub(super) is_busy_late: bool,
    /// The directories that the nodes have.
    pub(super) paths: BTreeSet<String>,
    /// What the nodes have in the place of each volume, by its name.
    pub(super) copies: BTreeMap<String, DataCopy>,
    /// The services fit one request, so the leader takes the restore over. It finishes it at once.
    pub(super) fits_one_request: bool,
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
        for body in handover.plan.stacks.into_values() {
            self.put(serde_json::from_value::<Deploy>(body).unwrap().services);
        }
        self.put(handover.plan.services);
        self.record = Some(DataRestore {
            id: handover.id,
            stage: RestoreStage::Done,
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
                let wanted = volumes.keys().copied().collect();
                let volumes = volumes.into_values().collect();
                self.sessions
                    .insert(node.clone(), Session { volumes, staged: 0 });
                return Reply::json(&RestoreSession { id: node, wanted });
            }
            "stage" => self.sessions.get_mut(&node).unwrap().staged += 1,
            "cancel" => drop(self.sessions.remove(&node)),
            _ => {
                let session = &self.sessions[&node];
                assert_eq!(session.staged, session.volumes.len());
                let is_used = |saved: &SavedVolume| {
                    self.busy == Some(&saved.name)
                        || self
                            .services
                            .values()
                            .any(|spec| runs(spec) && uses_saved(spec, saved))
                };
                if session.volumes.iter().any(is_used) {
                    return Reply::error(409, "the volume is in use");
                }
                if request.parameter("check").is_none() {
                    for saved in self.sessions.remove(&node).unwrap().volumes {
                        self.restored.insert(saved.name, node.clone());
                    }
                }
            }
        }
        Reply::json(&())
    }
}

impl Script for Swarm {
    fn answer(&mut self, request: &Request) -> Reply {
        let path = request.path.trim_start_matches("/skep/v1");
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        match (request.method.as_str(), &parts[..]) {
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
            ("GET", ["containers", "json"]) => {
                let listed = self.busy.iter().filter(|_| !self.is_busy_late);
                list(listed.map(|name| json!({"Names": ["/shell"], "Mounts": [{"Name": name}]})))
            }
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
            ("POST", ["services", "create"] | ["services", _, "update"]) => {
                self.put([request.json()]);
                Reply::json(&())
            }
            ("POST", ["stacks", _, "deploy"]) => {
                let deploy: Deploy = request.json();
                if !deploy.options.dry_run {
                    self.put(deploy.services);
                }
                let report = StackReport {
                    revision: Some(1),
                    ..StackReport::default()
                };
                Reply::json(&report)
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
