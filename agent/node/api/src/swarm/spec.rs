//! Converts a service spec between the form that the cluster stores and Docker's JSON.

use super::to_json;
use crate::http::omitempty::without_empty;
use serde_json::{Map, Value, json};
use skep_model::{
    CredentialSpec, DnsConfig, Labels, Limits, Placement, ResourceRequirements, Resources,
    ServiceSpec, TaskSpec,
};

/// Normalizes equivalent specs to one form. Clients send back what they read, and an unchanged spec
/// must not restart tasks.
pub(super) fn canonicalize(mut spec: ServiceSpec) -> ServiceSpec {
    let task = &mut spec.task_template;
    let container = &mut task.container_spec;
    // Docker accepts any isolation for services and treats unknown values as the default.
    container.isolation.make_ascii_lowercase();
    if !["hyperv", "process"].contains(&container.isolation.as_str()) {
        container.isolation.clear();
    }
    if task.runtime == "container" {
        task.runtime.clear();
    }
    if let Some(resources) = &mut task.resources {
        resources
            .limits
            .take_if(|limits| *limits == Limits::default());
        resources
            .reservations
            .take_if(|reserved| *reserved == Resources::default());
    }
    task.resources
        .take_if(|resources| *resources == ResourceRequirements::default());
    task.placement
        .take_if(|placement| *placement == Placement::default());
    container
        .dns_config
        .take_if(|dns| *dns == DnsConfig::default());
    if let Some(privileges) = &mut container.privileges {
        privileges
            .credential_spec
            .take_if(|spec| *spec == CredentialSpec::default());
    }
    for config in [&mut spec.update_config, &mut spec.rollback_config]
        .into_iter()
        .flatten()
    {
        if config.order == "stop-first" {
            config.order.clear();
        }
        if config.failure_action == "pause" {
            config.failure_action.clear();
        }
    }
    spec
}

/// Returns the spec with the same omissions as Docker. `Labels` is always present.
pub(super) fn spec_json(spec: &ServiceSpec) -> Value {
    let mut spec = spec.clone();
    fill_task(&mut spec.task_template);
    fill(&mut spec.task_template.runtime, "container");
    if let Some(endpoint) = &mut spec.endpoint_spec {
        // Traefik routes to the VIP only if the mode is explicitly `vip`.
        fill(&mut endpoint.mode, "vip");
        for port in &mut endpoint.ports {
            *port = std::mem::take(port).filled_in(&Labels::new());
        }
    }
    let configs = [&mut spec.update_config, &mut spec.rollback_config];
    for config in configs.into_iter().flatten() {
        fill(&mut config.order, "stop-first");
        fill(&mut config.failure_action, "pause");
    }
    let mut value = without_empty(to_json(&spec));
    if let Some(members) = value.as_object_mut() {
        members.insert("Labels".into(), json!(spec.labels));
        for name in ["UpdateConfig", "RollbackConfig"] {
            if let Some(config) = members.get_mut(name).and_then(Value::as_object_mut) {
                normalize_numbers(config);
            }
        }
    }
    value
}

/// Matches Go, which omits a zero delay here and writes an integral ratio without a decimal point.
fn normalize_numbers(config: &mut Map<String, Value>) {
    if config.get("Delay").is_some_and(|delay| *delay == 0) {
        config.remove("Delay");
    }
    let ratio = config.get("MaxFailureRatio").and_then(Value::as_f64);
    for integer in [0, 1] {
        if ratio == Some(f64::from(integer)) {
            config.insert("MaxFailureRatio".into(), json!(integer));
        }
    }
}

/// Returns a task's spec with the same omissions as Docker.
pub(super) fn task_json(task: &TaskSpec) -> Value {
    let mut task = task.clone();
    fill_task(&mut task);
    without_empty(to_json(&task))
}

/// Fills in the members that Docker always sends. In Swarm, most are enumerations and numbers,
/// which always have a value. The planner treats these values as equal to their absence.
fn fill_task(task: &mut TaskSpec) {
    if let Some(policy) = &mut task.restart_policy {
        policy.condition.get_or_insert_default();
        policy.max_attempts.get_or_insert(0);
    }
    let container = &mut task.container_spec;
    let privileges = container.privileges.as_mut();
    if let Some(seccomp) = privileges.and_then(|privileges| privileges.seccomp.as_mut()) {
        fill(&mut seccomp.mode, "default");
    }
    for mount in &mut container.mounts {
        if let Some(options) = &mut mount.bind_options {
            fill(&mut options.propagation, "rprivate");
        }
    }
    fill(&mut container.isolation, "default");
    let resources = task.resources.get_or_insert_default();
    resources.limits.get_or_insert_default();
    resources.reservations.get_or_insert_default();
    task.placement.get_or_insert_default();
}

fn fill(field: &mut String, default: &str) {
    if field.is_empty() {
        default.clone_into(field);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::parse_json;
    use skep_control::request::insert_defaults;
    use skep_model::ReplicatedService;

    fn spec() -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: "web".into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "busybox".into();
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(2) });
        spec
    }

    #[test]
    fn spec_json_omits_the_same_fields_as_docker() {
        assert_eq!(
            spec_json(&spec()),
            json!({
                "Name": "web",
                "Labels": {},
                "TaskTemplate": {
                    "ContainerSpec": {"Image": "busybox", "Isolation": "default"},
                    "Resources": {"Limits": {}, "Reservations": {}},
                    "Placement": {},
                    "ForceUpdate": 0,
                    "Runtime": "container",
                },
                "Mode": {"Replicated": {"Replicas": 2}},
            })
        );
    }

    #[test]
    fn a_spec_is_unchanged_by_a_json_round_trip() {
        for spec in [spec(), insert_defaults(&spec())] {
            let stored = canonicalize(spec);
            let read: ServiceSpec = serde_json::from_value(spec_json(&stored)).unwrap();
            assert_eq!(canonicalize(read), stored);
        }
    }

    /// The golden file has every field that API 1.51 defines for container services.
    #[test]
    fn every_field_comes_back() {
        let text = include_str!("golden/service.json");
        let sent: Value = serde_json::from_str(text).unwrap();
        for text in [text, &text.replace("Healthcheck", "HealthCheck")] {
            let spec: ServiceSpec = parse_json(text.as_bytes()).unwrap();
            assert_eq!(spec_json(&canonicalize(spec)), sent);
        }
    }

    #[test]
    fn an_unknown_isolation_is_the_default() {
        for (requested, stored) in [
            ("Default", "default"),
            ("foo", "default"),
            ("HyperV", "hyperv"),
        ] {
            let mut isolated = spec();
            isolated.task_template.container_spec.isolation = requested.into();
            let value = spec_json(&canonicalize(isolated));
            let container = &value["TaskTemplate"]["ContainerSpec"];
            assert_eq!(container["Isolation"], stored, "{requested}");
        }
    }

    #[test]
    fn zero_replicas_is_not_omitted() {
        let mut none = spec();
        none.mode.replicated = Some(ReplicatedService { replicas: Some(0) });
        assert_eq!(
            spec_json(&none)["Mode"],
            json!({"Replicated": {"Replicas": 0}})
        );
    }

    #[test]
    fn defaults_match_docker() {
        let value = spec_json(&insert_defaults(&spec()));
        let task = &value["TaskTemplate"];
        assert_eq!(task["ContainerSpec"]["StopGracePeriod"], 10_000_000_000_i64);
        assert_eq!(
            task["RestartPolicy"],
            json!({"Condition": "any", "Delay": 5_000_000_000_i64, "MaxAttempts": 0})
        );
        assert_eq!(
            value["UpdateConfig"],
            json!({
                "Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000_i64,
                "MaxFailureRatio": 0, "Order": "stop-first",
            })
        );
        assert_eq!(value["EndpointSpec"], json!({"Mode": "vip"}));
    }

    #[test]
    fn a_container_label_without_a_value_is_reported() {
        let mut spec = spec();
        spec.task_template
            .container_spec
            .labels
            .insert("a".into(), String::new());
        let reported = &spec_json(&spec)["TaskTemplate"];
        assert_eq!(reported["ContainerSpec"]["Labels"], json!({"a": ""}));
        let task = task_json(&spec.task_template);
        assert_eq!(task["ContainerSpec"]["Labels"], json!({"a": ""}));
    }
}
