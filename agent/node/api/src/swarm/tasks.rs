//! The `/tasks` routes. A task is one attempt to run a service's slot.

use super::spec::task_json;
use super::{read_state, to_json};
use crate::http::filters::Filters;
use crate::http::omitempty::without_empty;
use crate::http::request::{Call, Origin};
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use serde_json::Value;
use skep_backend::SwarmView;
use skep_base::error::Result;
use skep_control::engine::View;
use skep_control::plan::RevisionComparer;
use skep_model::{Driver, Labels, Network, NetworkId, NodeId, ServiceId, Task, TaskStatus};
use skep_types::task as types;
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &[
    "_final",
    "_up-to-date",
    "desired-state",
    "id",
    "label",
    "name",
    "node",
    "runtime",
    "service",
];

/// Valid values of the `desired-state` filter.
const STATES: &[&str] = &[
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "remove",
    "orphaned",
];

pub(super) fn routes<B: SwarmView>(router: &mut Router<B>) {
    router.get("/tasks", list);
    router.get("/tasks/{id}", inspect);
}

/// Tasks and the networks that they are on.
struct TaskList {
    tasks: Vec<Task>,
    networks: BTreeMap<NetworkId, Network>,
}

impl TaskList {
    fn new(view: &View<'_>, tasks: Vec<Task>) -> Self {
        let ids = tasks
            .iter()
            .flat_map(|task| task.addresses.iter().map(|a| &a.network));
        let networks = ids
            .collect::<BTreeSet<_>>()
            .into_iter()
            .filter_map(|id| Some((id.clone(), view.state().network(id)?.clone())))
            .collect();
        Self { tasks, networks }
    }

    fn into_bodies(mut self, origin: Origin) -> impl Iterator<Item = types::Task<Value>> {
        if !origin.is_trusted() {
            super::redact::tasks(&mut self.tasks);
        }
        let tasks = self.tasks.into_iter();
        tasks.map(move |task| task_body(&task, &self.networks))
    }
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    filters.check_values("desired-state", STATES)?;
    let up_to_date = filters.flag("_up-to-date")?;
    let is_final = filters.flag("_final")?;
    let task_list = read_state(&call.node, move |view| {
        let resolved = ResolvedFilters::new(&view, &filters);
        let mut tasks = match (&resolved.services[..], filters.values("service")) {
            ([service], [_]) => view.tasks_of(service),
            _ => view.tasks(),
        };
        tasks.retain(|task| resolved.matches(&filters, task));
        tasks.retain(|task| is_final.is_none_or(|value| value == view.is_final(task)));
        if let Some(value) = up_to_date {
            let state = view.state();
            let mut up_to_date = RevisionComparer::default();
            tasks.retain(|task| {
                let revision = task.revision.number;
                let node = task.node.as_ref();
                let service = state.service(&task.service);
                value
                    == service
                        .is_some_and(|item| up_to_date.is_up_to_date(state, item, revision, node))
            });
        }
        Ok(TaskList::new(&view, tasks))
    })
    .await?;
    Ok(response::json_list(task_list.into_bodies(call.origin)))
}

async fn inspect<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let id = call.param("id").to_owned();
    let task_list = read_state(&call.node, move |view| {
        Ok(TaskList::new(&view, vec![view.find_task(&id)?]))
    })
    .await?;
    Ok(response::json(&task_list.into_bodies(call.origin).next()))
}

/// The ids of the services and nodes that the filters name.
struct ResolvedFilters {
    services: Vec<ServiceId>,
    nodes: Vec<NodeId>,
}

impl ResolvedFilters {
    fn new(view: &View<'_>, filters: &Filters) -> Self {
        let services = filters.values("service").iter();
        let nodes = filters.values("node").iter();
        Self {
            services: services
                .filter_map(|name| Some(view.state().find_service(name).ok()?.id.clone()))
                .collect(),
            nodes: nodes
                .filter_map(|name| {
                    Some(
                        view.state()
                            .find_node(name, view.node_id())
                            .ok()?
                            .id
                            .clone(),
                    )
                })
                .collect(),
        }
    }

    fn matches(&self, filters: &Filters, task: &Task) -> bool {
        // A removed service matches by its full ID for as long as its tasks exist.
        let service =
            |value: &str| self.services.contains(&task.service) || task.service.as_str() == value;
        let node = |_: &str| {
            task.node
                .as_ref()
                .is_some_and(|node| self.nodes.contains(node))
        };
        filters.matches_any("service", service)
            && filters.matches_any("node", node)
            && matches_filters(filters, task)
    }
}

fn matches_filters(filters: &Filters, task: &Task) -> bool {
    filters.matches_prefix("id", task.id.as_str())
        && filters.matches_prefix("name", &task.name)
        && filters.matches_labels("label", &task.revision.service_labels)
        && filters.matches_any("desired-state", |value| {
            value.eq_ignore_ascii_case(task.desired.as_str())
        })
        && filters.matches_exact("runtime", "container")
}

fn task_body(task: &Task, networks: &BTreeMap<NetworkId, Network>) -> types::Task<Value> {
    let generic_resources: Vec<_> = task.generic_resources.iter().map(Into::into).collect();
    types::Task {
        assigned_generic_resources: generic_resources.clone(),
        created_at: task.meta.created_at,
        desired_state: task.desired.as_str().into(),
        generic_resources,
        id: task.id.to_string(),
        job_iteration: task.revision.job,
        labels: Labels::new(),
        networks_attachments: attachments(task, networks),
        node_id: task.node.as_ref().map_or("", NodeId::as_str).to_owned(),
        service_id: task.service.to_string(),
        slot: slot(task),
        spec: task_json(&task.revision.task),
        status: status_body(&task.status),
        updated_at: task.meta.updated_at,
        version: task.meta.version,
    }
}

/// Returns the slot as Docker numbers it. Job slots start at 0, and Docker's client uses them to
/// track progress.
pub(super) fn slot(task: &Task) -> u64 {
    match task.revision.job {
        Some(_) => task.slot.saturating_sub(1),
        None => task.slot,
    }
}

fn status_body(status: &TaskStatus) -> types::TaskStatus {
    let container = status.container.as_ref();
    types::TaskStatus {
        container_status: container.map(|container| types::ContainerStatus {
            container_id: container.container.to_string(),
            exit_code: container.exit_code,
            pid: container.pid.into(),
        }),
        err: status.err.clone(),
        message: status.message.clone(),
        port_status: types::PortStatus {
            ports: status.ports.iter().map(Into::into).collect(),
        },
        state: status.state.as_str().into(),
        timestamp: status.timestamp,
    }
}

fn network_body(network: &Network) -> types::Network {
    let ipam = &network.spec.ipam;
    let configs = ipam.config.iter().map(|config| types::IpamConfig {
        gateway: config.gateway.clone(),
        range: config.ip_range.clone(),
        subnet: config.subnet.clone(),
    });
    types::Network {
        created_at: network.meta.created_at,
        driver_state: Driver {
            name: network.spec.driver.clone(),
            options: network.driver_options(),
        },
        id: network.id.to_string(),
        ipam_options: types::IpamOptions {
            configs: configs.collect(),
            driver: types::IpamDriver {
                name: ipam.driver.clone(),
            },
        },
        spec: without_empty(to_json(&network.spec)),
        updated_at: network.meta.updated_at,
        version: network.meta.version,
    }
}

/// Returns the task's attachments to swarm networks. Node-local networks are omitted.
fn attachments(
    task: &Task,
    networks: &BTreeMap<NetworkId, Network>,
) -> Vec<types::NetworkAttachment> {
    let mut by_network: Vec<(&Network, Vec<String>)> = Vec::new();
    for address in &task.addresses {
        let Some(network) = networks.get(&address.network) else {
            continue;
        };
        let text = format!("{}/{}", address.ip, address.prefix_len);
        match by_network
            .iter_mut()
            .find(|(item, _)| item.id == network.id)
        {
            Some((_, addresses)) => addresses.push(text),
            None => by_network.push((network, vec![text])),
        }
    }
    let attachment = |(network, addresses)| types::NetworkAttachment {
        addresses,
        network: network_body(network),
    };
    by_network.into_iter().map(attachment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_model::{
        ContainerStatus, GenericResource, Meta, NamedResource, Revision, TaskState, WallTime,
        task_name,
    };

    fn task() -> Task {
        let mut revision = Revision::default();
        revision
            .service_labels
            .insert("tier".into(), "front".into());
        Task {
            id: "t1".into(),
            assignment: "a1".into(),
            attempt: 1,
            meta: Meta::default(),
            service: "s1".into(),
            slot: 2,
            node: None,
            name: task_name("web", 2, None, &"t1".into()),
            revision: revision.into(),
            desired: TaskState::Running,
            status: TaskStatus {
                state: TaskState::Failed,
                timestamp: WallTime(1),
                message: "started".into(),
                err: "task: non-zero exit (3)".into(),
                container: Some(ContainerStatus {
                    container: "c1".into(),
                    pid: 0,
                    exit_code: 3,
                }),
                ports: vec![],
            },
            addresses: vec![],
            generic_resources: vec![],
        }
    }

    #[test]
    fn status_of_a_failed_task_has_the_error_and_exit_code() {
        let value = to_json(&task_body(&task(), &BTreeMap::new()));
        assert_eq!(
            value["Status"],
            json!({
                "Timestamp": "1970-01-01T00:00:00.000000001Z", "State": "failed",
                "Message": "started", "Err": "task: non-zero exit (3)",
                "ContainerStatus": {"ContainerID": "c1", "PID": 0, "ExitCode": 3},
                "PortStatus": {},
            })
        );
        assert_eq!(value["Slot"], 2);
        assert!(value.get("NodeID").is_none() && value.get("NetworksAttachments").is_none());
        assert!(value.get("AssignedGenericResources").is_none());
    }

    #[test]
    fn a_task_lists_its_assigned_generic_resources() {
        let mut task = task();
        task.generic_resources = vec![GenericResource {
            named_resource_spec: Some(NamedResource {
                kind: "gpu".into(),
                value: "uuid-1".into(),
            }),
            discrete_resource_spec: None,
        }];
        let value = to_json(&task_body(&task, &BTreeMap::new()));
        let expected = json!([{"NamedResourceSpec": {"Kind": "gpu", "Value": "uuid-1"}}]);
        assert_eq!(value["AssignedGenericResources"], expected);
        assert_eq!(value["GenericResources"], expected);
    }

    #[test]
    fn members_are_sent_in_alphabetical_order() {
        let mut body = task_body(&task(), &BTreeMap::new());
        body.networks_attachments.push(Default::default());
        let sent = serde_json::to_string(&body).unwrap();
        assert_eq!(sent, to_json(&body).to_string());
    }

    #[test]
    fn filters() {
        let value = |raw: &str| matches_filters(&Filters::parse(raw, FILTERS).unwrap(), &task());
        assert!(value(
            r#"{"name":["web.2"],"label":["tier=front"],"id":["t"]}"#
        ));
        assert!(value(
            r#"{"desired-state":["running"],"runtime":["container"]}"#
        ));
        assert!(!value(r#"{"desired-state":["shutdown"]}"#) && !value(r#"{"name":["web.3"]}"#));
    }
}
