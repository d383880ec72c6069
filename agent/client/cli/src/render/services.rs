//! The table of services.

use crate::opts::reference::without_digest;
use skep_console::exit::CliResult;
use skep_console::format::{Listing, Row, short_id};
use skep_console::units::natural_key;
use skep_model::ServiceMode;
use skep_templates::json::Value;
use skep_types::service::{Port, Service};

pub(crate) const FLAGS: &str = "\
f filter filter Filter the output (id=…, name=…, label=…, mode=…)
. format string Format output using a template, table TEMPLATE, or json
q quiet bool Only display IDs";

const LISTING: Listing = Listing {
    row_type: "service.serviceContext",
    columns: "{{.ID}}\\t{{.Name}}\\t{{.Mode}}\\t{{.Replicas}}\\t{{.Image}}\\t{{.Ports}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Mode", "MODE"),
        ("Replicas", "REPLICAS"),
        ("Image", "IMAGE"),
        ("Ports", "PORTS"),
    ],
};

/// Prints services and their task counts.
pub(crate) fn print(mut services: Vec<Service>, format: &str, is_quiet: bool) -> CliResult {
    services.sort_by_cached_key(|service| natural_key(&service.spec.name));
    let rows: Vec<Value> = services.iter().map(row).collect();
    LISTING.print(&LISTING.resolve_format(format, is_quiet), &rows)
}

fn row(service: &Service) -> Value {
    let spec = &service.spec;
    Row::new()
        .with("ID", short_id(&service.id))
        .with("Name", spec.name.as_str())
        .with("Mode", mode_name(&spec.mode))
        .with("Replicas", replicas(service))
        .with(
            "Image",
            without_digest(&spec.task_template.container_spec.image),
        )
        .with("Ports", ports(&service.endpoint.ports))
        .build()
}

fn mode_name(mode: &ServiceMode) -> &'static str {
    match mode {
        _ if mode.global.is_some() => "global",
        _ if mode.replicated.is_some() => "replicated",
        _ if mode.replicated_job.is_some() => "replicated job",
        _ if mode.global_job.is_some() => "global job",
        _ => "",
    }
}

fn replicas(service: &Service) -> String {
    let status = service.service_status.unwrap_or_default();
    let running = status.running_tasks;
    let desired = status.desired_tasks;
    let completed = status.completed_tasks;
    let mode = &service.spec.mode;
    let placement = service.spec.task_template.placement.as_ref();
    let max = placement.map_or(0, |placement| placement.max_replicas);
    if let Some(job) = &mode.replicated_job {
        let total = job.total_completions.unwrap_or(0);
        format!("{running}/{desired} ({completed}/{total} completed)")
    } else if mode.global_job.is_some() {
        let total = desired.saturating_add(completed);
        format!("{running}/{desired} ({completed}/{total} completed)")
    } else if mode.replicated.is_some() && max > 0 {
        format!("{running}/{desired} (max {max} per node)")
    } else {
        format!("{running}/{desired}")
    }
}

/// Formats the ingress ports, merging consecutive ports into ranges.
fn ports(ports: &[Port]) -> String {
    let mut ports: Vec<((&str, &str), i64, i64)> = ports
        .iter()
        .filter(|port| port.publish_mode == "ingress")
        .map(|port| {
            let host = match port.host_ip.as_str() {
                "" => "*",
                host => host,
            };
            let key = (port.protocol.as_str(), host);
            (key, port.published_port.into(), port.target_port.into())
        })
        .collect();
    ports.sort_unstable();
    // Protocol and address, first and last published, first and last target.
    type PortRange<'a> = ((&'a str, &'a str), i64, i64, i64, i64);
    let mut runs: Vec<PortRange<'_>> = Vec::new();
    for (key, published, target) in ports {
        match runs.last_mut() {
            Some((p, _, last, first_target, last_target))
                if *p == key
                    && published - *last <= 1
                    && target - *last_target <= 1
                    && !(first_target != last_target && target <= *last_target) =>
            {
                *last = published;
                *last_target = target;
            }
            _ => runs.push((key, published, published, target, target)),
        }
    }
    let range = |first: i64, last: i64| {
        if last > first {
            format!("{first}-{last}")
        } else {
            first.to_string()
        }
    };
    let formatted: Vec<String> = runs
        .into_iter()
        .filter(|(_, published, ..)| *published > 0)
        .map(|((protocol, host), a, b, c, d)| {
            format!("{host}:{}->{}/{protocol}", range(a, b), range(c, d))
        })
        .collect();
    formatted.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_replicas() {
        let v: Vec<Port> = skep_client::decode(r#"[{"Protocol":"tcp","PublishedPort":80,"TargetPort":8080,"PublishMode":"ingress"},{"Protocol":"tcp","PublishedPort":81,"TargetPort":8081,"PublishMode":"ingress"},{"Protocol":"udp","PublishedPort":53,"TargetPort":53,"PublishMode":"ingress"},{"Protocol":"tcp","PublishedPort":9,"TargetPort":9,"PublishMode":"host"}]"#).unwrap();
        assert_eq!(ports(&v), "*:80-81->8080-8081/tcp, *:53->53/udp");
        let s = skep_client::decode(r#"{"Spec":{"Mode":{"Replicated":{}},"TaskTemplate":{"Placement":{"MaxReplicas":2}}},"ServiceStatus":{"RunningTasks":1,"DesiredTasks":3}}"#).unwrap();
        assert_eq!(replicas(&s), "1/3 (max 2 per node)");
    }
}
