//! Changes a service's spec from the meaning of `docker stack` to that of Compose.

use super::{SpecBuilder, invalid, swarm_name};
use crate::error::ComposeError;
use crate::model::Service;
use crate::value::Scalar;
use skep_model::*;
use std::collections::BTreeSet;

/// Passes the service's `expose` on to its containers.
fn expose_ports(service: &Service, spec: &mut ServiceSpec) {
    // Versions up to 0.4.0 accepted any entry, so one that is no port must not fail a deploy.
    let entries = service.expose.iter().map(|Scalar(entry)| entry.as_str());
    let ports: Vec<&str> = entries
        .filter(|entry| exposed_port_names(entry).is_ok())
        .collect();
    if !ports.is_empty() {
        let label = spec.labels.entry(EXPOSE_LABEL.to_owned());
        label.or_insert_with(|| ports.join(","));
    }
}

impl SpecBuilder<'_> {
    pub(super) fn apply_compose(
        &self,
        name: &str,
        service: &Service,
        spec: &mut ServiceSpec,
    ) -> Result<(), ComposeError> {
        spec.labels
            .entry(COMPOSE_LABEL.to_owned())
            .or_insert("true".to_owned());
        if !service.container_name.is_empty() {
            let label = spec.labels.entry(CONTAINER_NAME_LABEL.to_owned());
            label.or_insert_with(|| service.container_name.clone());
        }
        expose_ports(service, spec);
        let hooks = crate::hooks::read(service)?;
        if !hooks.is_empty() {
            let text = serde_json::json!(hooks).to_string();
            spec.labels.insert(HOOKS_LABEL.to_owned(), text);
        }
        self.join_namespaces(service, spec)?;
        self.check_drivers(service)?;
        let task = &mut spec.task_template;
        if task.restart_policy.is_none() {
            // Compose's default is "no" too, but a server on a board without an operator must return
            // after a power cut. The leader takes this policy from what is no server.
            let runs_once = service.restart == "no" || self.is_awaited_to_complete(name);
            let condition = Some(if runs_once {
                RestartCondition::None
            } else {
                RestartCondition::OnFailure
            });
            task.restart_policy = Some(RestartPolicy {
                condition,
                ..RestartPolicy::default()
            });
        }
        // Compose has no templates.
        for variable in &mut task.container_spec.env {
            if let Some((name, value)) = variable.split_once('=') {
                *variable = format!("{name}={}", skep_templates::golang::quote(value));
            }
        }
        let links = self.stack.services.values().flat_map(|it| &it.links);
        let aliases = links.filter_map(|link| link.strip_prefix(name)?.strip_prefix(':'));
        let mut aliases: BTreeSet<String> = aliases
            .filter(|it| *it != name)
            .map(str::to_owned)
            .collect();
        aliases.extend(
            service
                .container_name
                .is_empty()
                .then(|| format!("{}-{name}-1", self.name)),
        );
        for network in task.networks.iter_mut().filter(|it| !it.aliases.is_empty()) {
            network.aliases.extend(aliases.clone());
        }
        Ok(())
    }

    /// Returns the conditions with which other services wait for this one.
    fn awaited_conditions(&self, name: &str) -> impl Iterator<Item = Condition> {
        let services = self.stack.services.values();
        let all = services
            .flat_map(|service| Dependency::all(&service.deploy.labels.0).unwrap_or_default());
        let name = swarm_name(name);
        all.filter(move |dependency| dependency.service == name)
            .map(|dependency| dependency.condition)
    }

    fn is_awaited_to_complete(&self, name: &str) -> bool {
        self.awaited_conditions(name)
            .any(|condition| condition == Condition::Completed)
    }

    /// Returns true if the file neither names the service's restart policy nor shows it to be a server.
    pub(super) fn lacks_restart(&self, name: &str, service: &Service, spec: &ServiceSpec) -> bool {
        if !service.restart.is_empty() || service.deploy.restart_policy.is_some() {
            return false;
        }
        let container = &spec.task_template.container_spec;
        let has_check = container
            .healthcheck
            .as_ref()
            .is_some_and(|check| check.test.first().is_none_or(|kind| kind != "NONE"));
        let is_on_lan = |key: &String| {
            let network = self.stack.networks.get(key);
            network.is_some_and(|network| network.driver == "macvlan")
        };
        let is_joined = self.stack.services.values().any(|other| {
            let mut modes = [&other.network_mode, &other.pid.0, &other.ipc].into_iter();
            modes.any(|mode| {
                self.stack
                    .service_of(mode)
                    .is_ok_and(|(owner, _)| owner == name)
            })
        });
        let is_server = !service.ports.0.is_empty()
            || !service.expose.is_empty()
            || has_check
            || service.deploy.replicas.is_some()
                && service
                    .extensions
                    .get(crate::extensions::SCALED_KEY)
                    .is_none()
            || super::host_namespaces::uses_host_network(service)
            || service.networks.0.keys().any(is_on_lan)
            || is_joined;
        // A global service or a job has a mode that says how it runs, and a step runs once anyway.
        !is_server
            && spec.mode.replicated.is_some()
            && self.awaited_conditions(name).next().is_none()
    }

    fn join_namespaces(
        &self,
        service: &Service,
        spec: &mut ServiceSpec,
    ) -> Result<(), ComposeError> {
        for (key, label, mode) in [
            ("network_mode", NETWORK_MODE_LABEL, &service.network_mode),
            ("pid", PID_LABEL, &service.pid.0),
            ("ipc", IPC_LABEL, &service.ipc),
        ] {
            let value = match (key, mode.as_str()) {
                (_, "" | "host")
                | ("ipc", "private")
                | ("network_mode", "none" | "bridge" | "default") => continue,
                ("ipc", "shareable") => mode.clone(),
                _ => {
                    let (owner, _) = self
                        .stack
                        .service_of(mode)
                        .map_err(|e| invalid(e).within(key))?;
                    format!("{OWNER_PREFIX}{}", self.scoped_name(&swarm_name(owner), ""))
                }
            };
            spec.labels.insert(label.to_owned(), value);
        }
        let refuse = |message: &str| Err(invalid(message).within("network_mode"));
        match service.network_mode.as_str() {
            "" => {}
            _ if !service.networks.0.is_empty() => {
                return refuse("cannot be combined with networks: remove one of them");
            }
            "host" => {}
            "bridge" | "default" => spec.task_template.networks.clear(),
            _ if !service.ports.0.is_empty() => {
                return refuse(
                    "leaves the service no network for its ports: remove them, or move them to the service whose network it joins",
                );
            }
            // A node that does not know the label must not give the task a way around a VPN.
            _ => {
                spec.task_template.networks = vec![NetworkAttachmentConfig {
                    target: "none".to_owned(),
                    ..NetworkAttachmentConfig::default()
                }]
            }
        }
        Ok(())
    }

    /// Refuses what no node could start.
    fn check_drivers(&self, service: &Service) -> Result<(), ComposeError> {
        let driver = service.logging.as_ref().map_or("", |it| &it.driver);
        if !driver.is_empty() && !LOG_DRIVERS.contains(&driver) {
            let message = format!("cannot be {driver}: use one of {}", LOG_DRIVERS.join(", "));
            return Err(invalid(message).within("driver").within("logging"));
        }
        for (index, mount) in service.volumes.0.iter().enumerate() {
            let driver = self
                .stack
                .volumes
                .get(&mount.source)
                .map_or("", |it| &it.driver);
            let message = match mount.kind.as_str() {
                "volume" if !["", "local", skep_model::replication::DRIVER].contains(&driver) => {
                    format!(
                        "needs the volume driver {driver}, but there are no plugins: use local, with driver_opts, or replicated"
                    )
                }
                "bind" if !mount.source.starts_with('/') => format!(
                    "has the source {}, which no node can have: use a path of Linux",
                    mount.source
                ),
                "volume" | "bind" | "tmpfs" if mount.target.starts_with('/') => continue,
                // Docker reads one letter before a colon as a drive of Windows.
                "volume" if mount.target.get(1..3) == Some(":/") => format!(
                    "has the target {:?}: a volume's name needs at least two characters",
                    mount.target
                ),
                "volume" | "bind" | "tmpfs" => {
                    format!("has the target {:?}: use an absolute path", mount.target)
                }
                kind => format!("has the type {kind}: use volume, bind or tmpfs"),
            };
            return Err(invalid(message).within(index.to_string()).within("volumes"));
        }
        Ok(())
    }
}
