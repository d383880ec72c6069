//! Finds a service's URLs as `status` does, from the summaries of tasks that the dashboard has.
//! A service on the host's network publishes nothing, so its URLs have the ports that it exposes.

use super::hub::Hub;
use super::model;
use super::upstream::{REQUEST_TIMEOUT, within};
use skep_client::{Client, RequestResult};
use skep_deploy::urls::urls_of;
use skep_types::node::Node;
use skep_types::service::{Port, Service};
use skep_types::task::{PortStatus, Task, TaskStatus};
use std::sync::Arc;
use std::time::Duration;

/// A range of ports, or a global service in a large fleet, has more URLs than a page can show.
const LINKS_MAX: usize = 16;
/// Pause between two looks for a new task on the host's network, which sends no request.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a round in which a container could not be read.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

pub(super) fn uses_host_network(service: &Service) -> bool {
    let networks = &service.spec.task_template.networks;
    networks.iter().any(|network| network.target == "host")
}

/// Reads one container of each service on the host's network, because only that has its image's ports.
pub(super) async fn read_exposed_ports(hub: Arc<Hub>) {
    loop {
        let tasks = hub.state().tasks_with_unread_ports();
        let mut pause = LOOK_INTERVAL;
        for task in tasks {
            match within(REQUEST_TIMEOUT, exposed_ports(hub.client(), &task)).await {
                Ok(ports) => hub.change(|state| state.set_exposed_ports(task, ports)),
                Err(_) => pause = RETRY_INTERVAL,
            }
        }
        smol::Timer::after(pause).await;
    }
}

/// Returns the TCP ports that a task's container exposes, as if it published them on its node.
async fn exposed_ports(client: &Client, task: &str) -> RequestResult<Vec<Port>> {
    let Some(status) = client.fetch_task(task).await?.status.container_status else {
        return Ok(Vec::new());
    };
    let container = client.fetch_container(&status.container_id).await?;
    let names = container.config.settings.exposed_ports.keys();
    let numbers = names.filter_map(|name| name.strip_suffix("/tcp")?.parse().ok());
    let ports = numbers.take(LINKS_MAX).map(|number| Port {
        protocol: "tcp".to_owned(),
        publish_mode: "host".to_owned(),
        published_port: number,
        target_port: number,
        ..Port::default()
    });
    Ok(ports.collect())
}

/// `running` has the service's running tasks, each with its node.
pub(super) fn of_service<'a>(
    service: &Service,
    exposed: &[Port],
    running: impl Iterator<Item = (&'a model::Task, &'a Node)>,
) -> Vec<String> {
    let mut tasks: Vec<Task> = Vec::new();
    let mut nodes: Vec<Node> = Vec::new();
    for (task, node) in running.take(LINKS_MAX) {
        let mut ports = task.ports.clone();
        if uses_host_network(service) {
            ports.extend_from_slice(exposed);
        }
        // The first task yields all URLs of the ingress ports, so another one matters only for
        // its own ports.
        let serves_ingress = tasks.is_empty() && !service.endpoint.ports.is_empty();
        if ports.is_empty() && !serves_ingress {
            continue;
        }
        tasks.push(Task {
            service_id: service.id.clone(),
            node_id: task.node.clone(),
            status: TaskStatus {
                state: "running".into(),
                port_status: PortStatus { ports },
                ..TaskStatus::default()
            },
            ..Task::default()
        });
        nodes.push(node.clone());
    }
    let urls = urls_of(service, &tasks, &nodes);
    let shown = urls.iter().take(LINKS_MAX);
    shown.map(ToString::to_string).collect()
}
