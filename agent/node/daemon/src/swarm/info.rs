//! Reports this node's description and swarm status, and locates the leader and the nodes of tasks.

use super::membership::join::JoinState;
use super::{Swarm, lock, tls_description};
use crate::host::{info, labels};
use skep_backend::{Leadership, RemoteTask, SwarmInfo, SwarmState};
use skep_base::error::Result;
use skep_control::engine::{Input, Request, View, WAS_REMOVED};
use skep_control::view::LOCKED;
use skep_model::{ComposeNames, DEVICES_LABEL, NodeDescription, Task, TaskState};

/// The engine's part of the swarm status.
struct EngineStatus {
    is_manager: bool,
    /// Why this manager does not participate in Raft, such as an unreadable log.
    error: Option<String>,
    managers: Vec<(String, String)>,
}

impl Swarm {
    /// Returns this node's current description.
    pub(crate) fn description(&self) -> NodeDescription {
        let mut description = self.shared.description.clone();
        description.hostname = self.hostname();
        for (key, value) in lock(&self.shared.labels).clone() {
            // The user's labels override measured ones, except for the devices label.
            if key == DEVICES_LABEL || !description.engine.labels.contains_key(&key) {
                description.engine.labels.insert(key, value);
            }
        }
        if let Some(member) = lock(&self.shared.identity).member() {
            match tls_description(&member.ca_certs_pem, &member.chain_pem) {
                Ok(tls) => description.tls = tls,
                Err(error) => log::error!("failed to read this node's certificate: {error}"),
            }
        }
        description
    }

    pub(crate) fn hostname(&self) -> String {
        lock(&self.shared.hostname).clone()
    }

    /// Reads the node's labels and name again, and reports a change.
    pub(crate) async fn measure_labels(&self) {
        let run_dir = self.shared.flags.run_dir.clone();
        let memory = self.shared.description.resources.memory_bytes;
        let current = skep_base::threads::unblock(move || labels::measure(&run_dir, memory)).await;
        let before = std::mem::replace(&mut *lock(&self.shared.labels), current.clone());
        let name = info::node_name(&self.shared.flags);
        let old_name = std::mem::replace(&mut *lock(&self.shared.hostname), name.clone());
        if before != current || old_name != name {
            self.send_description().await;
        }
    }

    /// Sends this node's current description to the engine.
    pub(crate) async fn send_description(&self) {
        self.send_input(Input::Describe(self.description())).await;
    }

    /// Returns the swarm section of `info`.
    pub(crate) async fn facts(&self) -> SwarmInfo {
        let member = self.membership();
        if self.is_locked() {
            let (state, error) = match self.key_loss() {
                Some(loss) => (SwarmState::Error, loss),
                None => (SwarmState::Locked, LOCKED.to_owned()),
            };
            return SwarmInfo {
                state,
                node_addr: member.map_or_else(String::new, |it| it.addr.ip().to_string()),
                error,
                ..SwarmInfo::default()
            };
        }
        let Some(member) = member else {
            return self.non_member_facts();
        };
        let status = self.shared.engine.view(engine_status).await;
        let mut managers = status.managers;
        if managers.is_empty() {
            let known = member.managers.iter();
            managers = known
                .map(|manager| (manager.node.0.clone(), manager.addr.to_string()))
                .collect();
        }
        let error = if self.is_removed() {
            WAS_REMOVED.to_owned()
        } else {
            let trouble = lock(&self.shared.last_error).clone();
            trouble.or(status.error).unwrap_or_default()
        };
        SwarmInfo {
            state: if error.is_empty() {
                SwarmState::Active
            } else {
                SwarmState::Error
            },
            node_id: lock(&self.shared.identity).node.0.clone(),
            node_addr: member.addr.ip().to_string(),
            manager: status.is_manager,
            error,
            managers,
        }
    }

    /// Returns the status of a node that is not in a swarm, or is still joining one.
    fn non_member_facts(&self) -> SwarmInfo {
        match &*lock(&self.shared.joining) {
            JoinState::Idle => SwarmInfo::default(),
            JoinState::Failed(reason) => SwarmInfo {
                error: reason.clone(),
                ..SwarmInfo::default()
            },
            JoinState::Pending {
                managers,
                last_error: trouble,
                ..
            } => SwarmInfo {
                state: SwarmState::Pending,
                error: trouble.clone(),
                managers: managers
                    .iter()
                    .map(|addr| (String::new(), addr.clone()))
                    .collect(),
                ..SwarmInfo::default()
            },
        }
    }

    pub(crate) async fn leader(&self) -> Leadership {
        if self.membership().is_none() || self.is_removed() || self.is_locked() {
            return Leadership::NoSwarm;
        }
        let leadership = self
            .shared
            .engine
            .view(|view| (view.is_leader(), view.leader()))
            .await;
        match leadership {
            (true, _) => Leadership::Local,
            (false, Some(leader)) => Leadership::Remote(leader),
            (false, None) => Leadership::Unknown,
        }
    }

    pub(crate) async fn barrier(&self) -> Result<()> {
        self.shared.engine.request(Request::Barrier).await.map(drop)
    }

    /// Returns the node that has the given task or container, unless it is this node.
    pub(crate) async fn locate(&self, name_or_id: &str) -> Option<RemoteTask> {
        let name_or_id = name_or_id.trim_start_matches('/').to_owned();
        self.shared
            .engine
            .view(move |view| locate_task(view, &name_or_id))
            .await
    }
}

fn engine_status(view: View<'_>) -> EngineStatus {
    let managers = view.managers().into_iter();
    EngineStatus {
        is_manager: view.is_manager(),
        error: view.trouble(),
        managers: managers
            .map(|manager| (manager.node.0, manager.addr.to_string()))
            .collect(),
    }
}

fn locate_task(view: View<'_>, name_or_id: &str) -> Option<RemoteTask> {
    if name_or_id.is_empty() {
        return None;
    }
    let tasks = view.tasks();
    let has_compose_name = |task: &&Task| {
        let revision = &task.revision;
        let names = ComposeNames::of(&revision.service_name, &revision.service_labels);
        task.status.container.is_some()
            && names.is_some_and(|names| names.container(task.slot) == name_or_id)
    };
    // An update may already have prepared the successor of the task that runs.
    let named = tasks.iter().filter(has_compose_name);
    let named = named
        .min_by_key(|task| !matches!(task.status.state, TaskState::Starting | TaskState::Running));
    let named = named.or_else(|| find_task(&tasks, name_or_id));
    let task = named.or_else(|| find_by_id_prefix(&tasks, name_or_id))?;
    let node = task.node.as_ref()?;
    if Some(node) == view.node_id() {
        return None;
    }
    Some(RemoteTask {
        contact: view.contact(node)?,
        is_id_prefix: named.is_none(),
    })
}

/// Finds a task by full ID or by name. `tasks` is sorted newest first, so a short name matches its
/// latest attempt.
fn find_task<'a>(tasks: &'a [Task], name_or_id: &str) -> Option<&'a Task> {
    let exact = |task: &&Task| {
        task.id.as_str() == name_or_id
            || task.name == name_or_id
            || container_id(task) == name_or_id
    };
    let short = |task: &&Task| {
        task.name
            .rsplit_once('.')
            .is_some_and(|(name, _)| name == name_or_id)
    };
    tasks
        .iter()
        .find(exact)
        .or_else(|| tasks.iter().find(short))
}

/// Finds the only task or container whose ID begins with `prefix`, and returns its latest task.
fn find_by_id_prefix<'a>(tasks: &'a [Task], prefix: &str) -> Option<&'a Task> {
    let mut matching = tasks.iter().filter(|task| {
        task.id.as_str().starts_with(prefix) || container_id(task).starts_with(prefix)
    });
    let latest = matching.next()?;
    // Each task of a slot has the same lasting container, which is still one meaning of the prefix.
    let is_same_container =
        |task: &Task| !container_id(task).is_empty() && container_id(task) == container_id(latest);
    matching.all(is_same_container).then_some(latest)
}

fn container_id(task: &Task) -> &str {
    let info = task.status.container.as_ref();
    info.map_or("", |status| status.container.as_str())
}
