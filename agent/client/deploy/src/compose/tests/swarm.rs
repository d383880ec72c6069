//! A scripted swarm of the nodes `pi1` and `pi2`, whose tasks follow their services at once.

use serde_json::{Value, json};
use skep_bundle::stack_file::StackFile;
use skep_client::scripted::{Reply, Request, Script};
use skep_images::Digest;
use skep_images::bundle::Bundle;
use skep_model::project::{OperationStatus, Patience, Receipt, StatusQuery};
use skep_model::stack::{
    RevisionStatus, ServiceAction, ServiceChange, ServicePhase, ServiceProgress, StackHistory,
    StackReport, StackRevision,
};
use skep_model::{HELD_LABEL, ServiceSpec, WallTime};
use skep_types::bundle::{DeployEvent, DeployRequest, LatestLoad, ProjectDeploy, Step};
use skep_types::container::WrittenFile;
use skep_types::service::Service;
use skep_types::stack::{Operate, Stack};
use skep_types::state::TaskState;
use skep_types::task::{ContainerStatus, Task};
use skep_types::volume::Location;
use std::collections::BTreeMap;

/// A service's ID is its name. A container's ID is that name and the number of its task, as `shop_db.1`.
#[derive(Clone, Default)]
pub(super) struct Swarm {
    pub(super) services: BTreeMap<String, Service>,
    /// The oldest comes first. All run on `pi2`.
    pub(super) tasks: Vec<Task>,
    pub(super) volumes: Vec<Location>,
    pub(super) is_pi2_down: bool,
    /// The phases of the services whose tasks do not start.
    pub(super) stuck: BTreeMap<String, ServicePhase>,
    /// A request whose path starts with one of these gets that status.
    pub(super) refusals: BTreeMap<&'static str, u16>,
    /// It takes the place of the history, whose one revision is otherwise deployed.
    pub(super) history: Option<StackHistory>,
    /// The last deploy has asked for a rollback if it fails.
    pub(super) rolls_back: bool,
    /// The body of the last verb that deploys no files.
    pub(super) last_request: Operate,
    /// What the client has changed, in order.
    pub(super) changes: Vec<String>,
    /// The archives that the client has copied into containers.
    pub(super) uploads: Vec<Vec<u8>>,
    /// What every container has written, each with the archive in which it comes.
    pub(super) written: Vec<(WrittenFile, Vec<u8>)>,
}

impl Script for Swarm {
    fn answer(&mut self, request: &Request) -> Reply {
        for (start, status) in &self.refusals {
            if request.path.starts_with(start) {
                return Reply::error(*status, "refused");
            }
        }
        let path: Vec<&str> = request.path.split('/').skip(1).collect();
        match (request.method.as_str(), path.as_slice()) {
            ("GET", ["nodes"]) => Reply::json(&[node("pi1", false), node("pi2", self.is_pi2_down)]),
            ("GET", ["version"]) => Reply::json(&json!({"Platform": {"Name": "skep"}})),
            ("GET", ["info"]) => Reply::json(&json!({"Swarm": {"NodeID": "pi1"}})),
            ("GET", ["services"]) => Reply::json(&self.services.values().collect::<Vec<_>>()),
            ("GET", ["services", name]) => Reply::json(&self.services[*name]),
            ("GET", ["tasks"]) => self.list_tasks(request),
            ("GET", ["containers", id, "json"]) => {
                let (service, _) = id.rsplit_once('.').unwrap();
                let Some(service) = self.services.get(service) else {
                    return Reply::error(404, "no such container");
                };
                let container = &service.spec.task_template.container_spec;
                Reply::json(&json!({"Config": {"User": container.user}}))
            }
            ("GET", ["containers", _, "archive"]) => {
                let path = request.parameter("path").unwrap();
                match self
                    .written
                    .iter()
                    .find(|(file, _)| file.container_path == path)
                {
                    Some((_, archive)) => Reply::bytes(archive.clone()),
                    None => Reply::error(404, "no such file"),
                }
            }
            ("GET", ["skep", "v1", "containers", _, "written-files"]) => {
                let files = self
                    .written
                    .iter()
                    .map(|(file, _)| file)
                    .collect::<Vec<_>>();
                Reply::json(&json!({"Files": files}))
            }
            ("HEAD", ["containers", _, "archive"]) => Reply::error(404, "no such file"),
            ("POST", ["skep", "v1", "stacks", _, "status"]) => {
                Reply::json(&self.status(&request.json()))
            }
            (
                "POST",
                [
                    "skep",
                    "v1",
                    "stacks",
                    "shop",
                    verb @ ("start" | "stop" | "restart" | "scale" | "kill" | "down"),
                ],
            ) => Reply::json(&self.operate(verb, request.json())),
            ("GET", ["skep", "v1", "stacks", "shop"]) => Reply::json(&self.stack()),
            ("GET", ["skep", "v1", "volumes"]) => Reply::json(&self.volumes),
            ("GET", ["secrets" | "configs"] | ["containers", _, "top"] | ["skep", "v1", _])
            | (
                "POST",
                ["skep", "v1", "docker", "survey"]
                | ["skep", "v1", "stacks", "shop", "images" | "files"],
            ) => Reply::json(&()),
            ("POST", ["skep", "v1", "blobs", "missing"]) => Reply::json(&json!([])),
            ("POST", ["skep", "v1", "images", "loads"]) => Reply::json(&[LatestLoad {
                name: "busybox".to_owned(),
                digest: Digest::of(b"busybox"),
                is_available: true,
                is_update: false,
            }]),
            ("POST", ["skep", "v1", "bundles", "deploy"]) => self.deploy(&request.body),
            _ => {
                let change = self.change(request, &path);
                self.changes.push(change);
                Reply::json(&())
            }
        }
    }
}

fn node(name: &str, is_down: bool) -> Value {
    json!({
        "ID": name,
        "Description": {"Hostname": name, "Platform": {"OS": "linux", "Architecture": "arm64"}},
        "Status": {"State": if is_down { "down" } else { "ready" }},
    })
}

impl Swarm {
    /// Adds a task, which has a container unless it is pending or assigned.
    pub(super) fn add_task(
        &mut self,
        service: &str,
        slot: u64,
        desired: TaskState,
        state: TaskState,
    ) {
        let number = self.tasks_of(service).count() + 1;
        let mut task = Task {
            id: format!("{service}.{number}"),
            service_id: service.to_owned(),
            slot,
            created_at: WallTime(number as i64),
            desired_state: desired,
            ..Task::default()
        };
        if state != TaskState::Pending {
            task.node_id = "pi2".to_owned();
        }
        if state.step() > TaskState::Assigned.step() {
            task.status.container_status = Some(ContainerStatus {
                container_id: task.id.clone(),
                ..ContainerStatus::default()
            });
        }
        task.status.state = state;
        self.tasks.push(task);
    }

    /// Lets the containers of a service exit by themselves.
    pub(super) fn complete(&mut self, service: &str) {
        for task in self.tasks_of(service) {
            task.desired_state = TaskState::Shutdown;
            task.status.state = TaskState::Complete;
        }
    }

    /// Lets the running containers of a service fail with `code`.
    pub(super) fn fail(&mut self, service: &str, code: i64) {
        for task in self.tasks_of(service) {
            if task.status.state == TaskState::Running {
                task.desired_state = TaskState::Shutdown;
                task.status.state = TaskState::Failed;
                task.status.container_status.as_mut().unwrap().exit_code = code;
            }
        }
    }

    fn tasks_of(&mut self, service: &str) -> impl Iterator<Item = &mut Task> {
        self.tasks
            .iter_mut()
            .filter(move |task| task.service_id == service)
    }

    fn list_tasks(&self, request: &Request) -> Reply {
        let filters: Value = serde_json::from_str(&request.parameter("filters").unwrap()).unwrap();
        let is_listed = |task: &&Task| {
            filters
                .get("service")
                .is_none_or(|ids| ids.get(&task.service_id).is_some())
        };
        Reply::json(&self.tasks.iter().filter(is_listed).collect::<Vec<_>>())
    }

    fn stack(&self) -> Stack {
        let mut stack = Stack { ..Stack::default() };
        let revision = StackRevision {
            status: RevisionStatus::Deployed,
            ..StackRevision::default()
        };
        stack.history.revisions.push(revision);
        if let Some(history) = &self.history {
            stack.history.clone_from(history);
        }
        for name in self.services.keys() {
            let mut progress = ServiceProgress {
                is_settled: true,
                ..ServiceProgress::default()
            };
            if let Some(phase) = self.stuck.get(name) {
                progress.is_settled = false;
                progress.phase = *phase;
                progress.reason = "it is stuck".to_owned();
            }
            stack.services.insert(name.clone(), progress);
        }
        stack
    }

    fn status(&self, query: &StatusQuery) -> OperationStatus {
        let mut services = query.receipt.services.iter();
        let is_stuck =
            !query.receipt.verb.stops() && services.any(|name| self.stuck.contains_key(name));
        OperationStatus {
            is_done: !is_stuck,
            patience: is_stuck.then(|| Patience {
                milliseconds: 600_000,
                failure: "it is stuck".to_owned(),
            }),
            ..OperationStatus::default()
        }
    }

    fn has_exited(&self, service: &str) -> bool {
        let mut tasks = self.tasks.iter().filter(|task| task.service_id == service);
        tasks.all(|task| task.status.state.is_terminal())
    }

    fn operate(&mut self, verb: &str, request: Operate) -> StackReport {
        let order = request.order.clone();
        self.last_request = request;
        for name in order.services.iter().filter(|_| !order.is_dry_run) {
            let mut spec = self.services[name].spec.clone();
            for edit in order.edits.iter().filter(|edit| edit.service == *name) {
                let mut mounts = spec.task_template.container_spec.mounts.iter_mut();
                let mount = mounts.find(|mount| mount.target == edit.target).unwrap();
                mount.set_project_image(edit.image.as_deref());
            }
            match verb {
                "stop" | "kill" => spec.stop(),
                "down" => {
                    self.services.remove(name);
                    self.stop_tasks(name);
                    self.changes.push(format!("remove {name}"));
                    continue;
                }
                _ => spec.start(),
            }
            if let Some(replicas) = order.replicas.get(name) {
                spec.set_replicas(*replicas);
            }
            let starts = verb == "restart" || verb == "start" && self.has_exited(name);
            if starts || spec != self.services[name].spec {
                self.changes.push(format!("{verb} {name}"));
                self.apply(spec);
            }
        }
        if order.removes_all && self.services.is_empty() {
            self.changes.push("remove network shop_default".to_owned());
        }
        StackReport {
            receipt: Some(Receipt {
                verb: serde_json::from_value(json!(verb)).unwrap(),
                services: order.services,
                ..Receipt::default()
            }),
            ..StackReport::default()
        }
    }

    /// Performs a request, and describes it.
    fn change(&mut self, request: &Request, path: &[&str]) -> String {
        match (request.method.as_str(), path) {
            ("POST", ["services", name, "update"]) => {
                self.apply(request.json());
                format!("update {name}")
            }
            ("DELETE", ["images", name]) => {
                format!("remove image {name} on {}", request.node.as_ref().unwrap())
            }
            ("POST", ["skep", "v1", "volumes", name, "remove"]) => {
                format!(
                    "remove volume {name} on {}",
                    request.parameter("node").unwrap()
                )
            }
            ("POST", ["containers", id, "kill"]) => {
                format!("{} {id}", request.parameter("signal").unwrap())
            }
            ("POST", ["skep", "v1", "containers", _, "fetched-files"]) => {
                format!("record {} fetched", request.json::<Vec<Value>>().len())
            }
            ("PUT", ["containers", id, "archive"]) => {
                // The node gives the synced files to the container's user.
                assert_eq!(request.parameter("copyUIDGID").as_deref(), Some("true"));
                self.uploads.push(request.body.clone());
                format!("upload to {id}")
            }
            _ => panic!("unexpected request: {} {}", request.method, request.path),
        }
    }

    fn stop_tasks(&mut self, service: &str) {
        let obeys = !self.is_pi2_down;
        for task in self.tasks_of(service) {
            task.desired_state = TaskState::Shutdown;
            if obeys && !task.status.state.is_terminal() {
                task.status.state = TaskState::Shutdown;
            }
        }
    }

    /// Stores a spec, and replaces the tasks of its service.
    fn apply(&mut self, spec: ServiceSpec) {
        let id = spec.name.clone();
        self.stop_tasks(&id);
        let state = if !self.stuck.is_empty() {
            TaskState::Pending
        } else if spec.labels.contains_key(HELD_LABEL) {
            TaskState::Ready
        } else {
            TaskState::Running
        };
        let replicas = if spec.mode.is_global() {
            1
        } else {
            spec.mode.replicas()
        };
        for slot in 1..=replicas {
            self.add_task(&id, slot, TaskState::Running, state.clone());
        }
        self.services.insert(
            id.clone(),
            Service {
                id,
                spec,
                ..Service::default()
            },
        );
    }

    fn deploy(&mut self, body: &[u8]) -> Reply {
        let newline = body.iter().position(|byte| *byte == b'\n').unwrap();
        let request: DeployRequest = serde_json::from_slice(&body[..newline]).unwrap();
        let Some(ProjectDeploy { services, up, .. }) = request.project else {
            if request.until == Step::Checked {
                return Reply::json(&DeployEvent::Missing(BTreeMap::new()));
            }
            self.changes.push("load".to_owned());
            return Reply::json(&DeployEvent::Loaded);
        };
        let is_plan = request.until == Step::Checked;
        let mut report = StackReport {
            receipt: Some(Receipt {
                services: services.clone(),
                ..Receipt::default()
            }),
            ..StackReport::default()
        };
        let stack_file = stack_file_in(&body[newline + 1..]);
        self.rolls_back = stack_file.settings.rollback_on_failure;
        let mut specs = stack_file.specs("shop").unwrap().services;
        specs.retain(|spec| services.contains(&spec.name));
        for mut spec in specs {
            if let Some(old) = self.services.get(&spec.name) {
                spec.task_template.force_update = old.spec.task_template.force_update;
            }
            let action = match self.services.get(&spec.name) {
                None => ServiceAction::Create,
                Some(_)
                    if up
                        .as_ref()
                        .is_some_and(|up| up.recreated.contains(&spec.name)) =>
                {
                    ServiceAction::Recreate
                }
                Some(_) if up.is_some() && self.has_exited(&spec.name) => ServiceAction::Start,
                Some(old)
                    if old.spec.mode == spec.mode
                        && old.spec.task_template.container_spec
                            == spec.task_template.container_spec =>
                {
                    ServiceAction::Keep
                }
                Some(old)
                    if old.spec.is_stopped()
                        && old.spec.task_template.container_spec
                            == spec.task_template.container_spec =>
                {
                    ServiceAction::Start
                }
                Some(_) => ServiceAction::Recreate,
            };
            report.changes.push(ServiceChange {
                service: spec.name.clone(),
                action,
                details: Vec::new(),
            });
            if action != ServiceAction::Keep && !is_plan {
                report.revision = Some(0);
                self.changes.push(format!("deploy {}", spec.name));
                self.apply(spec);
            }
        }
        let events = if is_plan {
            vec![
                DeployEvent::Planned(report),
                DeployEvent::Missing(BTreeMap::new()),
            ]
        } else {
            vec![DeployEvent::Accepted {
                stack: "shop".to_owned(),
                services: services.into_iter().collect(),
                report,
                has_verdict: false,
            }]
        };
        let lines: String = events
            .iter()
            .map(|event| serde_json::to_string(event).unwrap() + "\n")
            .collect();
        Reply::bytes(lines.into_bytes())
    }
}

fn stack_file_in(bundle: &[u8]) -> StackFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bundle).unwrap();
    let bundle = Bundle::open(file.path(), &[]).unwrap();
    StackFile::parse(bundle.stack().unwrap()).unwrap()
}
