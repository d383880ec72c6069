//! `GET /containers/json`: `docker ps`.

use super::inspect::mount_body;
use super::{compose_view, fleet};
use crate::http::filters::Filters;
use crate::http::query::Query;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::time;
use skep_backend::{Container, ContainerStatus, Containers, HealthStatus, Images, Peers};
use skep_base::error::{Error, Result};
use skep_model::WallTime;
use skep_types::container::{ContainerSummary, Port, SummaryHostConfig, SummaryNetworkSettings};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &[
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "isolation",
    "is-task",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
const STATUSES: &[&str] = &[
    "created",
    "running",
    "paused",
    "restarting",
    "removing",
    "exited",
    "dead",
];
const HEALTH_STATUSES: &[&str] = &["starting", "healthy", "unhealthy", "none"];
/// The label that marks a container as a service's task.
pub(super) const TASK_LABEL: &str = "com.docker.swarm.task";
/// The label that holds that task's `SERVICE.SLOT.TASK`.
pub(crate) const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";

pub(super) async fn list<B: Containers + Images + Peers>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    let other_nodes = fleet::other_nodes_for(&call).await;
    let mut bounds = CreationBounds::default();
    for name in filters.values("since") {
        bounds.after = Some(fleet::creation_time(&call.node, &other_nodes, name).await?);
    }
    for name in filters.values("before") {
        bounds.before = Some(fleet::creation_time(&call.node, &other_nodes, name).await?);
    }
    let mut listed = list_here(&call, filters, bounds).await?;
    if !other_nodes.is_empty() {
        let query = bounds.to_query(&call.query);
        listed.extend(fleet::list(&call.node, &other_nodes, &query).await?);
        fleet::put_in_order(&mut listed);
    }
    if let Ok(limit @ 1..) = usize::try_from(call.query.number("limit")?.unwrap_or(0)) {
        listed.truncate(limit);
    }
    Ok(response::json(&listed))
}

/// Lists this node's part of what another node shows to a project's container.
pub(super) async fn list_for_node<B: Containers + Images>(call: Call<B>) -> Result<Reply> {
    let bounds = CreationBounds {
        after: call.query.number("after")?.map(WallTime),
        before: call.query.number("before")?.map(WallTime),
    };
    let mut listed = list_here(&call, call.filters(FILTERS)?, bounds).await?;
    // No other node could inspect a standalone container, or reach its address.
    listed.retain(|container| container.labels.contains_key(TASK_LABEL));
    Ok(response::json(&listed))
}

async fn list_here<B: Containers + Images>(
    call: &Call<B>,
    filters: Filters,
    bounds: CreationBounds,
) -> Result<Vec<ContainerSummary>> {
    let all = call.query.flag("all") || call.query.number("limit")?.unwrap_or(0) > 0;
    let filter = ContainerFilter::new(&call.node, filters, all, bounds).await?;
    let mut containers = call.node.containers(call.query.flag("size")).await;
    containers.iter_mut().for_each(compose_view::apply);
    containers.retain(|container| filter.matches(container));
    sort_newest_first(&mut containers);
    if !call.origin.is_trusted() {
        containers
            .iter_mut()
            .for_each(crate::swarm::redact::container);
    }
    Ok(summaries(&call.node, &containers).await)
}

/// The times at which the containers of the filters `since` and `before` were created.
#[derive(Clone, Copy, Default)]
struct CreationBounds {
    after: Option<WallTime>,
    before: Option<WallTime>,
}

impl CreationBounds {
    /// Returns the query for [`list_for_node`], whose node may not know those containers.
    fn to_query(self, client: &Query) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        for key in ["all", "limit", "size", "filters"] {
            if !client.text(key).is_empty() {
                query.append_pair(key, client.text(key));
            }
        }
        for (key, bound) in [("after", self.after), ("before", self.before)] {
            if let Some(WallTime(nanos)) = bound {
                query.append_pair(key, &nanos.to_string());
            }
        }
        query.finish()
    }
}

/// Returns all containers with their sizes, newest first.
pub(crate) async fn summaries_with_sizes<B: Containers + Images>(
    node: &B,
) -> Vec<ContainerSummary> {
    let mut containers = node.containers(true).await;
    containers.iter_mut().for_each(compose_view::apply);
    sort_newest_first(&mut containers);
    summaries(node, &containers).await
}

/// Sorts by key, because a container is too large to move often.
fn sort_newest_first(containers: &mut [Container]) {
    containers.sort_by_cached_key(|container| (Reverse(container.created), container.id.clone()));
}

async fn summaries<B: Images>(node: &B, containers: &[Container]) -> Vec<ContainerSummary> {
    let names: BTreeSet<String> = containers
        .iter()
        .map(|c| c.create.config.image.clone())
        .collect();
    let ids = image_ids(node, names).await;
    let now = time::now();
    containers
        .iter()
        .map(|container| {
            let name = &container.create.config.image;
            let is_current = ids.get(name).is_some_and(|id| *id == container.image_id);
            summary(
                container,
                if is_current {
                    name
                } else {
                    &container.image_id
                },
                now,
            )
        })
        .collect()
}

/// Resolves each image name to its current image ID.
async fn image_ids<B: Images>(node: &B, names: BTreeSet<String>) -> BTreeMap<String, String> {
    if names.is_empty() {
        return BTreeMap::new();
    }
    let store = node.images().clone();
    let resolve = move || {
        let found = |name: String| Some((store.resolve(&name, None).ok()?.id.to_string(), name));
        names
            .into_iter()
            .filter_map(found)
            .map(|(id, name)| (name, id))
            .collect()
    };
    skep_base::threads::unblock(resolve).await
}

/// The filters, with their container and image references resolved.
struct ContainerFilter {
    filters: Filters,
    all: bool,
    bounds: CreationBounds,
    ancestors: BTreeMap<String, String>,
    is_task: Option<bool>,
    exit_codes: Vec<i64>,
}

impl ContainerFilter {
    async fn new<B: Images>(
        node: &B,
        filters: Filters,
        all: bool,
        bounds: CreationBounds,
    ) -> Result<Self> {
        let check = |key: &str, known: &[&str]| match filters
            .values(key)
            .iter()
            .find(|value| !known.contains(&value.as_str()))
        {
            Some(value) => Err(Error::invalid(format!("invalid filter '{key}={value}'"))),
            None => Ok(()),
        };
        check("status", STATUSES)?;
        check("health", HEALTH_STATUSES)?;
        let exit_codes = filters
            .values("exited")
            .iter()
            .map(|code| code.parse())
            .collect::<Result<_, _>>()
            .map_err(|_| Filters::bad_value("exited", filters.values("exited")))?;
        let ancestors = image_ids(node, filters.values("ancestor").iter().cloned().collect()).await;
        Ok(Self {
            all: all || filters.contains("status"),
            is_task: filters.flag("is-task")?,
            bounds,
            ancestors,
            exit_codes,
            filters,
        })
    }

    fn matches(&self, c: &Container) -> bool {
        let filters = &self.filters;
        let labels = &c.create.config.labels;
        let has_name = |name: &String| {
            filters.matches_pattern("name", name)
                || filters.matches_pattern("name", &format!("/{name}"))
        };
        // Scripts find a project's container by its task's name too.
        let task_name = c.project.as_ref().and(labels.get(TASK_NAME_LABEL));
        (self.all || is_listed_by_default(c.state.status))
            && self.bounds.after.is_none_or(|time| c.created > time)
            && self.bounds.before.is_none_or(|time| c.created < time)
            && filters.matches_exact("status", c.state.status.as_str())
            && filters.matches_exact("health", health_status(c))
            && filters.matches_prefix("id", c.id.as_str())
            && (has_name(&c.name) || task_name.is_some_and(has_name))
            && filters.matches_labels("label", labels)
            && self
                .is_task
                .is_none_or(|is_task| is_task == labels.contains_key(TASK_LABEL))
            && (self.exit_codes.is_empty()
                || self.exit_codes.contains(&c.state.exit_code)
                    && c.state.status == ContainerStatus::Exited)
            && filters.matches_any("ancestor", |name| self.is_ancestor(c, name))
            && filters.matches_any("network", |network| {
                c.network.endpoints.iter().any(|(name, endpoint)| {
                    name == network
                        || !endpoint.network_id.is_empty()
                            && endpoint.network_id.starts_with(network)
                })
            })
            && filters.matches_any("volume", |volume| {
                c.mounts
                    .iter()
                    .any(|m| m.name == volume || m.destination == volume || m.source == volume)
            })
            && filters.matches_any("publish", |port| {
                c.network.ports.iter().any(|(container_port, bindings)| {
                    bindings.iter().any(|binding| {
                        port_filter_matches(port, &binding.host_port, container_port)
                    })
                })
            })
            && filters.matches_any("expose", |port| {
                c.create.config.exposed_ports.keys().any(|container_port| {
                    port_filter_matches(
                        port,
                        container_port.split('/').next().unwrap_or(""),
                        container_port,
                    )
                })
            })
    }

    fn is_ancestor(&self, c: &Container, name: &str) -> bool {
        c.create.config.image == name || self.ancestors.get(name) == Some(&c.image_id)
    }
}

fn is_listed_by_default(status: ContainerStatus) -> bool {
    status.is_running() || status == ContainerStatus::Restarting
}

fn health_status(c: &Container) -> &'static str {
    c.state
        .health
        .as_ref()
        .map_or("none", |health| health.status.as_str())
}

/// Returns whether a filter such as `80`, `80/tcp` or `80-90/udp` matches port `number`. The
/// protocol is taken from `container_port`.
fn port_filter_matches(filter: &str, number: &str, container_port: &str) -> bool {
    let (range, protocol) = filter.split_once('/').unwrap_or((filter, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let Ok(first) = first.parse::<u16>() else {
        return false;
    };
    let Ok(last) = last.parse::<u16>() else {
        return false;
    };
    let Ok(number) = number.parse::<u16>() else {
        return false;
    };
    (first..=last).contains(&number) && container_port.ends_with(&format!("/{protocol}"))
}

fn summary(c: &Container, image: &str, now: WallTime) -> ContainerSummary {
    ContainerSummary {
        command: command_line(c),
        created: c.created.seconds(),
        host_config: SummaryHostConfig {
            network_mode: c.create.host.network_mode.clone(),
        },
        id: c.id.0.clone(),
        image: image.to_owned(),
        image_id: c.image_id.clone(),
        labels: c.create.config.labels.clone(),
        mounts: c.mounts.iter().map(mount_body).collect(),
        names: vec![format!("/{}", c.name)],
        network_settings: SummaryNetworkSettings {
            networks: c.network.endpoints.clone(),
        },
        ports: ports(c),
        size_root_fs: c.size.map(|size| size.root),
        size_rw: c.size.map_or(0, |size| size.writable),
        state: c.state.status.as_str().into(),
        status: status_text(c, now),
    }
}

fn command_line(c: &Container) -> String {
    let mut line = c.path.clone();
    for arg in &c.args {
        line.push(' ');
        if arg.contains(' ') {
            line.push_str(&format!("'{arg}'"));
        } else {
            line.push_str(arg);
        }
    }
    line
}

fn ports(c: &Container) -> Vec<Port> {
    let mut ports = Vec::new();
    for (port, bindings) in &c.network.ports {
        let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        let exposed = Port {
            private_port: number.parse().unwrap_or(0),
            protocol: protocol.to_owned(),
            ..Port::default()
        };
        ports.extend(bindings.iter().map(|binding| Port {
            ip: Some(binding.host_ip.clone()),
            public_port: Some(binding.host_port.parse().unwrap_or(0)),
            ..exposed.clone()
        }));
        if bindings.is_empty() {
            ports.push(exposed);
        }
    }
    ports
}

/// Formats the status, such as `Up 5 minutes (healthy)` or `Exited (0) 2 seconds ago`.
fn status_text(c: &Container, now: WallTime) -> String {
    let state = &c.state;
    let since = |time: WallTime| time::human_duration(now.0.saturating_sub(time.0));
    match state.status {
        ContainerStatus::Running => {
            let health = match state.health.as_ref().map(|health| health.status) {
                None => "",
                Some(HealthStatus::Starting) => " (health: starting)",
                Some(HealthStatus::Healthy) => " (healthy)",
                Some(HealthStatus::Unhealthy) => " (unhealthy)",
            };
            format!("Up {}{health}", since(state.started_at))
        }
        ContainerStatus::Paused => format!("Up {} (Paused)", since(state.started_at)),
        ContainerStatus::Restarting => {
            format!(
                "Restarting ({}) {} ago",
                state.exit_code,
                since(state.finished_at)
            )
        }
        ContainerStatus::Removing => "Removal In Progress".into(),
        ContainerStatus::Dead => "Dead".into(),
        ContainerStatus::Created => "Created".into(),
        ContainerStatus::Exited if state.finished_at.is_never() => String::new(),
        ContainerStatus::Exited => {
            format!(
                "Exited ({}) {} ago",
                state.exit_code,
                since(state.finished_at)
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_backend::Health;
    use skep_model::{EndpointSettings, PortBinding, SECOND};

    fn container() -> Container {
        let mut c = Container {
            id: "4fa6e0f0c6786287e131c3852c58a2e01cc697a68231826813597e4994f1d6e2".into(),
            name: "web".into(),
            created: WallTime(1_700_000_000 * SECOND),
            image_id: "sha256:aa".into(),
            path: "sh".into(),
            args: vec!["-c".into(), "sleep 1".into()],
            ..Container::default()
        };
        c.state.status = ContainerStatus::Running;
        c.state.started_at = WallTime(1_700_000_001 * SECOND);
        c.create.config.image = "busybox".into();
        c.create.host.network_mode = "bridge".into();
        c.network
            .endpoints
            .insert("bridge".into(), EndpointSettings::default());
        c.network.ports.insert(
            "80/tcp".into(),
            vec![PortBinding {
                host_ip: "0.0.0.0".into(),
                host_port: "8080".into(),
            }],
        );
        c.network.ports.insert("53/udp".into(), vec![]);
        c
    }

    #[test]
    fn summary_has_the_fields_of_docker_ps() {
        let now = WallTime(1_700_000_301 * SECOND);
        let value = json!(summary(&container(), "busybox", now));
        assert_eq!(value["Names"], json!(["/web"]));
        assert_eq!(value["Command"], "sh -c 'sleep 1'");
        assert_eq!(value["Status"], "Up 5 minutes");
        assert_eq!(value["Created"], 1_700_000_000);
        assert_eq!(
            value["Ports"],
            json!([
                {"PrivatePort": 53, "Type": "udp"},
                {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"}
            ])
        );
        assert!(value.get("SizeRw").is_none());
    }

    #[test]
    fn status_text_matches_docker() {
        let now = WallTime(1_700_000_010 * SECOND);
        let mut c = container();
        c.state.health = Some(Health {
            status: HealthStatus::Starting,
            ..Health::default()
        });
        assert_eq!(status_text(&c, now), "Up 9 seconds (health: starting)");
        c.state.status = ContainerStatus::Paused;
        assert_eq!(status_text(&c, now), "Up 9 seconds (Paused)");
        c.state.status = ContainerStatus::Exited;
        assert_eq!(status_text(&c, now), "");
        c.state.finished_at = WallTime(1_700_000_008 * SECOND);
        c.state.exit_code = 137;
        assert_eq!(status_text(&c, now), "Exited (137) 2 seconds ago");
    }

    #[test]
    fn filters() {
        let filter = |raw: &str| ContainerFilter {
            filters: Filters::parse(raw, FILTERS).unwrap(),
            all: true,
            bounds: CreationBounds::default(),
            ancestors: BTreeMap::from([("bb".into(), "sha256:aa".into())]),
            is_task: None,
            exit_codes: vec![],
        };
        let c = container();
        for yes in [
            r#"{"name":["^/web$"]}"#,
            r#"{"name":["we"]}"#,
            r#"{"id":["4fa6"]}"#,
            r#"{"ancestor":["bb"]}"#,
            r#"{"publish":["8000-9000"]}"#,
            r#"{"status":["running"]}"#,
            r#"{"network":["bridge"]}"#,
            r#"{"health":["none"]}"#,
        ] {
            assert!(filter(yes).matches(&c), "{yes}");
        }
        for no in [
            r#"{"name":["^we$"]}"#,
            r#"{"ancestor":["x"]}"#,
            r#"{"publish":["8080/udp"]}"#,
            r#"{"label":["a"]}"#,
            r#"{"status":["exited"]}"#,
            r#"{"network":["x"]}"#,
        ] {
            assert!(!filter(no).matches(&c), "{no}");
        }
    }
}
