//! Builds a service's mode, placement, resources, endpoint, restart policy and update settings.

use super::host_namespaces::uses_host_network;
use super::invalid;
use crate::docker_keys::kept_key;
use crate::error::ComposeError;
use crate::model::{self, Deploy, Service};
use crate::value::Scalar;
use skep_model::{
    DiscreteResource, Empty, EndpointSpec, GenericResource, Limits, Placement, PlacementPreference,
    PortConfig, ReplicatedJob, ReplicatedService, ResourceRequirements, Resources,
    RestartCondition, RestartPolicy, ServiceMode, SpreadOver, UpdateConfig,
};
use std::collections::BTreeSet;

pub(super) fn mode(deploy: &Deploy) -> Result<ServiceMode, ComposeError> {
    let replicas = deploy.replicas;
    let mut mode = ServiceMode::default();
    match deploy.mode.as_str() {
        "" | "replicated" => mode.replicated = Some(ReplicatedService { replicas }),
        "replicated-job" => {
            mode.replicated_job = Some(ReplicatedJob {
                max_concurrent: replicas,
                total_completions: replicas,
            });
        }
        "global" | "global-job" if replicas.is_some() => {
            let message = "replicas can only be used with replicated or replicated-job mode";
            return Err(invalid(message).within("replicas"));
        }
        "global" => mode.global = Some(Empty {}),
        "global-job" => mode.global_job = Some(Empty {}),
        unknown => {
            let message = format!(
                "unknown mode {unknown:?}: must be replicated, global, replicated-job or \
                 global-job"
            );
            return Err(invalid(message).within("mode"));
        }
    }
    Ok(mode)
}

pub(super) fn endpoint_spec(service: &Service) -> EndpointSpec {
    let port = |port: &crate::ports::Port| PortConfig {
        protocol: port.protocol.clone(),
        // The parser has limited these to 65535.
        target_port: port.target as u32,
        published_port: port.published as u32,
        publish_mode: port.mode.clone(),
        host_ip: port.host_ip.0.clone(),
        ..PortConfig::default()
    };
    let published = if uses_host_network(service) {
        &[][..]
    } else {
        &service.ports.0[..]
    };
    let mut ports: Vec<PortConfig> = published.iter().map(port).collect();
    // Compose takes a port that is listed twice only once.
    let mut seen = BTreeSet::new();
    ports.retain(|it| {
        it.published_port == 0
            || seen.insert((
                it.published_port,
                it.target_port,
                it.protocol().to_owned(),
                it.host_ip.clone(),
            ))
    });
    ports.sort_by_key(|port| port.published_port);
    EndpointSpec {
        mode: service.deploy.endpoint_mode.to_ascii_lowercase(),
        ports,
    }
}

pub(super) fn placement(placement: &model::Placement) -> Placement {
    let preference = |preference: &model::Preference| PlacementPreference {
        spread: Some(SpreadOver {
            spread_descriptor: preference.spread.clone(),
        }),
    };
    Placement {
        constraints: placement.constraints.clone(),
        preferences: placement.preferences.iter().map(preference).collect(),
        max_replicas: placement.max_replicas_per_node,
        ..Placement::default()
    }
}

pub(super) fn update_config(rollout: &model::Rollout) -> UpdateConfig {
    UpdateConfig {
        parallelism: rollout.parallelism.unwrap_or(1),
        delay: rollout.delay.0,
        failure_action: rollout.failure_action.clone(),
        monitor: rollout.monitor.0,
        max_failure_ratio: (f64::from(rollout.max_failure_ratio.0) * 1e6).round() as i32,
        order: rollout.order.clone(),
    }
}

pub(super) fn resources(
    resources: &model::Resources,
) -> Result<ResourceRequirements, ComposeError> {
    let limits = resources.limits.as_ref().map(|limits| {
        Ok(Limits {
            nano_cpus: nano_cpus(&limits.cpus).map_err(|p| p.within("limits"))?,
            memory_bytes: limits.memory.0,
            pids: limits.pids,
        })
    });
    let reservations = resources.reservations.as_ref().map(|reserved| {
        Ok(Resources {
            nano_cpus: nano_cpus(&reserved.cpus).map_err(|p| p.within("reservations"))?,
            memory_bytes: reserved.memory.0,
            generic_resources: reserved
                .generic_resources
                .iter()
                .map(generic_resource)
                .collect(),
        })
    });
    let within = |error: ComposeError| error.within("resources");
    Ok(ResourceRequirements {
        limits: limits.transpose().map_err(within)?,
        reservations: reservations.transpose().map_err(within)?,
        ..ResourceRequirements::default()
    })
}

/// Applies `memswap_limit`, which counts memory and swap together.
pub(super) fn add_compose_limits(
    service: &Service,
    resources: &mut ResourceRequirements,
) -> Result<(), ComposeError> {
    const KEY: &str = "memswap_limit";
    let Some(node) = service.extensions.get(&kept_key(KEY)) else {
        return Ok(());
    };
    let memory = resources.limits.as_ref().map_or(0, |it| it.memory_bytes);
    let text = node.scalar().unwrap_or_default();
    resources.swap_bytes = match skep_units::ram_in_bytes(&text) {
        _ if text == "-1" => (memory > 0).then_some(-1),
        Ok(0) => None,
        Ok(both) if (1..=both).contains(&memory) => Some(both - memory),
        _ => {
            return Err(
                invalid("must be -1, or a size of at least mem_limit, which must be set")
                    .within(KEY),
            );
        }
    };
    Ok(())
}

fn nano_cpus(cpus: &Scalar) -> Result<i64, ComposeError> {
    if cpus.0.is_empty() {
        return Ok(0);
    }
    skep_units::nano_cpus(&cpus.0).map_err(|message| invalid(message).within("cpus"))
}

fn generic_resource(resource: &model::GenericResource) -> GenericResource {
    let discrete = resource.discrete_resource_spec.as_ref();
    GenericResource {
        discrete_resource_spec: discrete.map(|discrete| DiscreteResource {
            kind: discrete.kind.clone(),
            value: discrete.value.unwrap_or(0),
        }),
        ..GenericResource::default()
    }
}

/// Returns `deploy.restart_policy`, or else the Swarm equivalent of the older `restart` field.
pub(super) fn restart_policy(service: &Service) -> Result<Option<RestartPolicy>, ComposeError> {
    let Some(policy) = &service.deploy.restart_policy else {
        return legacy_restart_policy(&service.restart).map_err(|error| error.within("restart"));
    };
    let condition = match policy.condition.as_str() {
        "" => None,
        "none" | "no" => Some(RestartCondition::None),
        "on-failure" => Some(RestartCondition::OnFailure),
        "any" | "always" | "unless-stopped" => Some(RestartCondition::Any),
        unknown => {
            let message = format!("unknown condition {unknown:?}: it is none, on-failure or any");
            let error = invalid(message)
                .within("condition")
                .within("restart_policy");
            return Err(error.within("deploy"));
        }
    };
    Ok(Some(RestartPolicy {
        condition,
        delay: policy.delay.map(|delay| delay.0),
        max_attempts: policy.max_attempts,
        window: policy.window.map(|window| window.0),
    }))
}

fn legacy_restart_policy(restart: &str) -> Result<Option<RestartPolicy>, ComposeError> {
    let (condition, attempts) = match restart.split_once(':') {
        Some(("on-failure", attempts)) => ("on-failure", attempts.parse().ok()),
        Some(_) => ("", None),
        None => (restart, Some(0)),
    };
    match (condition, attempts) {
        _ if restart.is_empty() || restart == "no" => Ok(None),
        ("always" | "unless-stopped", _) => Ok(Some(RestartPolicy {
            condition: Some(RestartCondition::Any),
            ..RestartPolicy::default()
        })),
        ("on-failure", Some(attempts)) => Ok(Some(RestartPolicy {
            condition: Some(RestartCondition::OnFailure),
            max_attempts: Some(attempts),
            ..RestartPolicy::default()
        })),
        _ => Err(invalid(format!(
            "unknown policy {restart:?}: it is no, always, unless-stopped or on-failure[:ATTEMPTS]"
        ))),
    }
}
