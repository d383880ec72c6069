//! Validates specs, with Docker's error messages. Does not use the cluster state.

use super::ApiError;
use crate::catalog;
use crate::catalog::reload::{RELOAD_LABEL, Reload};
use crate::limits::PORTS_MAX;
use crate::template;
use skep_model::calendar::CronSchedule;
use skep_model::constraint::Constraint;
use skep_model::labels::{self, Scope};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Smallest memory limit or reservation, in bytes (Docker's 4 MiB).
const MEMORY_BYTES_MIN: i64 = 4 << 20;
/// Smallest CPU limit or reservation, in billionths of a CPU (Docker's 0.001).
const NANO_CPUS_MIN: i64 = 1_000_000;
/// Longest name of a node or of a Swarm service.
const NAME_LEN_MAX: usize = 63;
/// Longest name of a network or of a project's service. A volume's name adds to it, and is a file's.
const FREE_NAME_LEN_MAX: usize = 200;
/// Maximum replicas of one service, and the size at which the planner is benchmarked. Prevents a
/// typo from filling the log.
const REPLICAS_MAX: u64 = 100_000;
/// Shortest interval of a health check: Docker's 1 ms.
const HEALTH_NANOS_MIN: i64 = 1_000_000;

pub(super) fn name(name: &str) -> Result<(), ApiError> {
    if name.is_empty() {
        return Err(ApiError::invalid("meta: name must be provided"));
    }
    if !is_dns_name(name) {
        let message = "name must be valid as a DNS name component";
        return Err(ApiError::invalid(message));
    }
    if name.len() > NAME_LEN_MAX {
        let message = format!("name must be {NAME_LEN_MAX} characters or fewer");
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

/// Validates a name that Compose takes, although it may be no DNS label.
pub(super) fn free_name(name: &str) -> Result<(), ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(is_allowed)
        && name.len() <= FREE_NAME_LEN_MAX;
    if is_valid {
        return Ok(());
    }
    Err(ApiError::invalid(format!(
        "invalid name {name:?}: use up to {FREE_NAME_LEN_MAX} letters, digits, dots, hyphens and \
         underscores, and start with a letter or a digit"
    )))
}

/// `[a-zA-Z0-9](?:[-_]*[A-Za-z0-9]+)*`
fn is_dns_name(name: &str) -> bool {
    let is_alnum = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    is_alnum(name.chars().next())
        && is_alnum(name.chars().last())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
}

/// Validates a service spec. `before` is the current spec. Parts of it that an older version
/// accepted are not checked again, so that the service can always be scaled down.
pub(super) fn service(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), ApiError> {
    // A dot would end the service's part of its tasks' names. A project's services have hyphens for them.
    if is_compose(&spec.labels) && !spec.name.contains('.') {
        free_name(&spec.name)?;
    } else {
        name(&spec.name)?;
    }
    let runtime = spec.task_template.runtime.as_str();
    if !["", "container"].contains(&runtime) {
        let message = format!("unsupported runtime {runtime}: tasks are containers");
        return Err(ApiError::invalid(message));
    }
    resources(&spec.task_template)?;
    restart(&spec.task_template)?;
    placement(&spec.task_template)?;
    if spec.mode.is_job() && spec.update_config.is_some() {
        let message = "Jobs may not have an update config";
        return Err(ApiError::invalid(message));
    }
    update(spec.update_config.as_ref())?;
    update(spec.rollback_config.as_ref())?;
    container(&spec.task_template.container_spec)?;
    if before.is_none_or(|before| !template::has_same_templates(spec, before)) {
        template::check(spec).map_err(ApiError::invalid)?;
        no_control_chars(&spec.task_template.container_spec)?;
    }
    if before.is_none_or(|it| {
        it.task_template.container_spec.mounts != spec.task_template.container_spec.mounts
    }) {
        replication::check_mounts(spec).map_err(ApiError::invalid)?;
    }
    let ports = |spec: &ServiceSpec| spec.endpoint_spec.as_ref().map_or(0, |it| it.ports.len());
    if ports(spec) > PORTS_MAX.max(before.map_or(0, ports)) {
        return Err(ApiError::invalid(format!(
            "the limit \"published ports of a service\" is {PORTS_MAX}: publish fewer, or use the network host"
        )));
    }
    endpoint(spec.endpoint_spec.as_ref(), &spec.labels)?;
    label_values(&spec.labels)?;
    crate::floating::validate::check(spec, before).map_err(ApiError::invalid)?;
    mode(&spec.mode)?;
    catalog_labels(spec, before).map_err(ApiError::invalid)?;
    label_modes(spec)
}

/// Validates the spec of a new service.
pub(crate) fn check_service(spec: &ServiceSpec) -> Result<(), ApiError> {
    service(spec, None)
}

/// Validates those labels of the service catalogue that differ from `before`.
fn catalog_labels(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), String> {
    let labels = &spec.labels;
    let before = before.map(|before| &before.labels);
    if before.map(catalog::used_labels) != Some(catalog::used_labels(labels)) {
        catalog::check_labels(labels)?;
    }
    let is_new = before.is_none_or(|before| before.get(RELOAD_LABEL) != labels.get(RELOAD_LABEL));
    if is_new && Reload::from_labels(labels)? == Reload::Restart && spec.mode.is_job() {
        return Err(format!(
            "label {RELOAD_LABEL}: a job's tasks are not replaced: name a signal instead"
        ));
    }
    Ok(())
}

/// Validates the labels that apply only to some service modes or networks.
fn label_modes(spec: &ServiceSpec) -> Result<(), ApiError> {
    let invalid = |message: &str| Err(ApiError::invalid(message));
    let scale = Autoscale::of(&spec.labels).map_err(ApiError::invalid)?;
    if scale.is_some() && spec.mode.replicated.is_none() {
        return invalid(
            "only replicated services support autoscaling: remove the skep.autoscale labels",
        );
    }
    let mut networks = spec.task_template.networks.iter();
    let is_on_host = networks.any(|network| network.target == "host");
    if is_on_host && scale.is_some_and(|scale| scale.rate.is_some()) {
        return invalid(
            "skep.autoscale.rps cannot be measured for a task on the host network, where the connections of the whole node are counted: use skep.autoscale.cpu",
        );
    }
    let schedule = CronSchedule::from_labels(&spec.labels).map_err(ApiError::invalid)?;
    if schedule.is_some() && !spec.mode.is_job() {
        return invalid("skep.schedule is for jobs: make the mode replicated-job or global-job");
    }
    let policy = skep_model::calendar::UpdatePolicy::from_labels(&spec.labels);
    if policy.map_err(ApiError::invalid)?.is_some() && !spec.labels.contains_key(STACK_LABEL) {
        return invalid("skep.update is for the services of a stack: deploy this one from a file");
    }
    Dependency::all(&spec.labels).map_err(ApiError::invalid)?;
    Ok(())
}

/// Validates the values of skep's own labels.
fn label_values(labels: &Labels) -> Result<(), ApiError> {
    let invalid = |reason| ApiError::invalid(format!("label {DEVICES_LABEL}: {reason}"));
    DeviceMapping::of_service(labels).map_err(invalid)?;
    device_rules(labels).map_err(ApiError::invalid)?;
    labels::check(Scope::Service, labels).map_err(ApiError::invalid)
}

fn mode(mode: &ServiceMode) -> Result<(), ApiError> {
    let set = [
        mode.replicated.is_some(),
        mode.global.is_some(),
        mode.replicated_job.is_some(),
        mode.global_job.is_some(),
    ];
    if set.iter().filter(|is_set| **is_set).count() > 1 {
        return Err(ApiError::invalid("must specify only one service mode"));
    }
    if mode.slots() > REPLICAS_MAX {
        let message = format!("Number of replicas must be at most {REPLICAS_MAX}");
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

fn resources(task: &TaskSpec) -> Result<(), ApiError> {
    let Some(resources) = &task.resources else {
        return Ok(());
    };
    let limits = resources.limits.as_ref();
    let reserved = resources.reservations.as_ref();
    let pairs = [
        limits.map(|it| (it.nano_cpus, it.memory_bytes)),
        reserved.map(|it| (it.nano_cpus, it.memory_bytes)),
    ];
    for (nano_cpus, memory) in pairs.into_iter().flatten() {
        if nano_cpus != 0 && nano_cpus < NANO_CPUS_MIN {
            let cpus = nano_cpus as f64 / 1e9;
            let message = format!("invalid cpu value {cpus}: Must be at least 0.001");
            return Err(ApiError::invalid(message));
        }
        if memory != 0 && memory < MEMORY_BYTES_MIN {
            let message = format!("invalid memory value {memory}: Must be at least 4MiB");
            return Err(ApiError::invalid(message));
        }
    }
    Ok(())
}

fn restart(task: &TaskSpec) -> Result<(), ApiError> {
    let Some(policy) = &task.restart_policy else {
        return Ok(());
    };
    not_negative("restart-delay", policy.delay)?;
    not_negative("restart-window", policy.window)
}

fn placement(task: &TaskSpec) -> Result<(), ApiError> {
    let Some(placement) = &task.placement else {
        return Ok(());
    };
    for constraint in &placement.constraints {
        Constraint::parse(constraint).map_err(ApiError::invalid)?;
    }
    Ok(())
}

fn update(config: Option<&UpdateConfig>) -> Result<(), ApiError> {
    let Some(config) = config else { return Ok(()) };
    not_negative("update-delay", Some(config.delay))?;
    not_negative("update-monitor", Some(config.monitor))?;
    if !(0..=1_000_000).contains(&config.max_failure_ratio) {
        let message = "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1";
        return Err(ApiError::invalid(message));
    }
    let actions = ["", "pause", "continue", "rollback"];
    if !actions.contains(&config.failure_action.as_str()) {
        let action = &config.failure_action;
        let message = format!("unrecognized update failure action {action}");
        return Err(ApiError::invalid(message));
    }
    if !["", "stop-first", "start-first"].contains(&config.order.as_str()) {
        let message = format!("unrecognized update order {}", config.order);
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

fn not_negative(what: &str, nanos: Option<i64>) -> Result<(), ApiError> {
    if nanos.unwrap_or(0) < 0 {
        let message = format!("TaskSpec: {what} cannot be negative");
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

/// Docker's mount types. A node reports those that it cannot mount.
const MOUNT_TYPES: &[&str] = &["", "bind", "volume", "tmpfs", "npipe", "cluster", "image"];

fn container(spec: &ContainerSpec) -> Result<(), ApiError> {
    if spec.image.is_empty() {
        let message = "ContainerSpec: image reference must be provided";
        return Err(ApiError::invalid(message));
    }
    if spec
        .image
        .chars()
        .any(|c| c.is_whitespace() || c.is_control())
    {
        let message = format!(
            "ContainerSpec: {:?} is not a valid repository/tag",
            spec.image
        );
        return Err(ApiError::invalid(message));
    }
    let mut targets = BTreeSet::new();
    for mount in &spec.mounts {
        if !MOUNT_TYPES.contains(&mount.kind.as_str()) {
            let message = format!("invalid MountType: {:?}", mount.kind);
            return Err(ApiError::invalid(message));
        }
        if mount.kind == "image" {
            let message = format!("ContainerSpec: mount {}: {IMAGE_MOUNT_ERROR}", mount.target);
            return Err(ApiError::invalid(message));
        }
        if !targets.insert(mount.target.trim_end_matches('/')) {
            let message = format!("ContainerSpec: duplicate mount point: {}", mount.target);
            return Err(ApiError::invalid(message));
        }
    }
    if let Some(health) = &spec.healthcheck {
        let fields = [
            ("Interval", health.interval),
            ("Timeout", health.timeout),
            ("StartPeriod", health.start_period),
            ("StartInterval", health.start_interval),
        ];
        for (field, nanos) in fields {
            if nanos != 0 && nanos < HEALTH_NANOS_MIN {
                let message =
                    format!("ContainerSpec: {field} in HealthConfig cannot be less than 1ms");
                return Err(ApiError::invalid(message));
            }
        }
    }
    Ok(())
}

/// Rejects text that would add a line to the task's `hosts` or `resolv.conf`.
fn no_control_chars(spec: &ContainerSpec) -> Result<(), ApiError> {
    let dns = spec.dns_config.iter();
    let dns = dns.flat_map(|it| it.nameservers.iter().chain(&it.search).chain(&it.options));
    // The node checks a hostname that is a template, once it is expanded.
    let hostname = Some(&spec.hostname).filter(|name| !name.contains("{{"));
    let mut all = spec.hosts.iter().chain(dns).chain(hostname);
    match all.find(|text| text.contains(|c: char| c.is_control() && c != '\t')) {
        Some(text) => Err(ApiError::invalid(format!(
            "ContainerSpec: invalid hostname, host or DNS setting {text:?}: remove the control character"
        ))),
        None => Ok(()),
    }
}

fn endpoint(spec: Option<&EndpointSpec>, labels: &Labels) -> Result<(), ApiError> {
    let Some(spec) = spec else { return Ok(()) };
    if !["", "vip", "dnsrr"].contains(&spec.mode.as_str()) {
        let message = format!(
            "invalid resolution mode: {:?}: must be vip or dnsrr",
            spec.mode
        );
        return Err(ApiError::invalid(message));
    }
    let mut published: BTreeMap<u32, Vec<PortConfig>> = BTreeMap::new();
    for port in &spec.ports {
        if spec.mode == "dnsrr" && port.is_ingress() {
            let message =
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode";
            return Err(ApiError::invalid(message));
        }
        if port.target_port == 0 || port.target_port > 65535 || port.published_port > 65535 {
            let message = format!(
                "invalid port {}:{}: ports must be between 1 and 65535",
                port.published_port, port.target_port
            );
            return Err(ApiError::invalid(message));
        }
        if !["", "tcp", "udp", "sctp"].contains(&port.protocol.as_str()) {
            let message = format!(
                "invalid protocol '{}' specified for port {}",
                port.protocol, port.target_port
            );
            return Err(ApiError::invalid(message));
        }
        let port = port.clone().filled_in(labels);
        let is_address = port.host_ip.is_empty() || port.host_ip.parse::<IpAddr>().is_ok();
        if !is_address && port.interface().is_none() {
            let message = format!(
                "invalid IP address: {} (port {} is to be published there)",
                port.host_ip, port.published_port
            );
            return Err(ApiError::invalid(message));
        }
        if port.published_port == 0 {
            continue;
        }
        let published = published.entry(port.published_port).or_default();
        if published.iter().any(|other| port.collides(other)) {
            let message = "EndpointSpec: duplicate published ports provided";
            return Err(ApiError::invalid(message));
        }
        published.push(port);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: "web".into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "web:1".into();
        spec
    }

    fn error_for(change: impl FnOnce(&mut ServiceSpec)) -> String {
        let mut spec = spec();
        change(&mut spec);
        service(&spec, None).unwrap_err().message
    }

    #[test]
    fn accepts_a_minimal_spec() {
        assert_eq!(service(&spec(), None), Ok(()));
    }

    #[test]
    fn takes_the_names_that_compose_takes() {
        let mut spec = spec();
        spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
        for name in ["shop_web_", &"n".repeat(80)] {
            spec.name = name.into();
            assert_eq!(service(&spec, None), Ok(()));
        }
        for (name, is_valid) in [("jitsi_meet.jitsi", true), ("..", false), ("a/b", false)] {
            let network = NetworkSpec {
                name: name.into(),
                driver: "overlay".into(),
                ..NetworkSpec::default()
            };
            assert_eq!(
                crate::request::check_network(&network).is_ok(),
                is_valid,
                "{name}"
            );
        }
    }

    #[test]
    fn rejects_invalid_label_values() {
        for (label, value, expected) in [
            (
                DEVICES_LABEL,
                "ttyUSB0",
                "label skep.devices: ttyUSB0 is not an absolute path",
            ),
            (
                PRIVILEGED_LABEL,
                "maybe",
                "label skep.privileged: must be true or false",
            ),
            (
                PID_LABEL,
                "container:a",
                "label skep.pid: must be host, service:NAME, or be left out",
            ),
            (
                START_TIMEOUT_LABEL,
                "0s",
                "label skep.start-timeout: must be more than 0s",
            ),
            (
                RESCHEDULE_LABEL,
                "-1s",
                "label skep.reschedule-after: must be more than 0s",
            ),
        ] {
            let insert = |s: &mut ServiceSpec| drop(s.labels.insert(label.into(), value.into()));
            assert_eq!(error_for(insert), expected);
        }
    }

    #[test]
    fn rejects_image_mounts() {
        let mount = Mount {
            kind: "image".into(),
            source: "web:1".into(),
            target: "/site".into(),
            ..Mount::default()
        };
        let message = error_for(|s| s.task_template.container_spec.mounts.push(mount));
        assert!(
            message.starts_with("ContainerSpec: mount /site: images cannot be mounted"),
            "{message}"
        );
    }

    #[test]
    fn refusals_are_dockers() {
        let long = "n".repeat(64);
        assert_eq!(
            error_for(|s| s.name = "a.b".into()),
            "name must be valid as a DNS name component"
        );
        assert_eq!(
            error_for(|s| s.name = long),
            "name must be 63 characters or fewer"
        );
        assert_eq!(
            error_for(|s| s.task_template.runtime = "plugin".into()),
            "unsupported runtime plugin: tasks are containers"
        );
        assert_eq!(
            error_for(|s| s.task_template.container_spec.image.clear()),
            "ContainerSpec: image reference must be provided"
        );
        let limits = |nano_cpus, memory_bytes| {
            Some(ResourceRequirements {
                limits: Some(Limits {
                    nano_cpus,
                    memory_bytes,
                    pids: 0,
                }),
                ..ResourceRequirements::default()
            })
        };
        assert_eq!(
            error_for(|s| s.task_template.resources = limits(0, 1024)),
            "invalid memory value 1024: Must be at least 4MiB"
        );
        assert_eq!(
            error_for(|s| s.task_template.resources = limits(100_000, 0)),
            "invalid cpu value 0.0001: Must be at least 0.001"
        );
        assert_eq!(
            error_for(|s| s.mode.replicated = Some(ReplicatedService {
                replicas: Some(u64::MAX)
            })),
            "Number of replicas must be at most 100000"
        );
        assert_eq!(
            error_for(|s| s.update_config = Some(UpdateConfig {
                delay: -1,
                ..UpdateConfig::default()
            })),
            "TaskSpec: update-delay cannot be negative"
        );
    }
}
