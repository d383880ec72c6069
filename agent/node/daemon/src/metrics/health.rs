//! The metrics of this machine's health, and of the leader's judgement of the swarm.

use super::page::{Labels, Snapshot, label, register_gauge, register_gauges};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use skep_control::health::ServiceTally;
use skep_types::condition::{Conditions, Kind, TaskCounts};

pub(super) fn register_machine(registry: &mut Registry, snapshot: &Snapshot) {
    let vitals = &snapshot.vitals;
    register_gauge(
        registry,
        "skep_node_memory_used_bytes",
        "Memory of the machine that is not available",
        vitals.memory_used,
    );
    if let Some(disk) = &vitals.disk {
        for (name, help, value) in [
            (
                "skep_node_disk_used_bytes",
                "Used space on the data directory's disk",
                disk.used,
            ),
            (
                "skep_node_disk_free_bytes",
                "Free space on the data directory's disk",
                disk.free,
            ),
            (
                "skep_node_disk_read_only",
                "Whether the data directory's disk is read-only",
                disk.read_only.into(),
            ),
        ] {
            register_gauge(registry, name, help, value);
        }
    }
    if let Some(celsius) = vitals.temperature {
        registry.register(
            "skep_node_temperature_celsius",
            "The hottest thermal zone, if the machine has one",
            ConstGauge::new(celsius),
        );
    }
    if vitals.undervoltage.is_some() {
        registry.register(
            "skep_node_undervoltage_episodes",
            "Times that a Raspberry Pi's voltage has become too low",
            ConstCounter::new(snapshot.voltage_dips),
        );
    }
}

pub(super) fn register_swarm(registry: &mut Registry, report: &Conditions) {
    let each = report.all().map(|it| {
        let labels = [
            label("kind", &it.kind.to_string()),
            label("severity", it.severity.as_str()),
            label("type", it.object_type.as_str()),
            label("object", &it.object_name),
            label("id", &it.object_id),
        ];
        (labels.concat(), 1)
    });
    register_gauges(
        registry,
        "skep_condition",
        "1 for each current condition",
        each.collect(),
    );
    let judged = Kind::ALL.into_iter().filter(|kind| report.judges(*kind));
    let count = |kind| {
        report
            .all()
            .filter(|condition| condition.kind == kind)
            .count() as u64
    };
    let counts = judged.map(|kind| (label("kind", &kind.to_string()), count(kind)));
    register_gauges(
        registry,
        "skep_conditions",
        "Current conditions by kind",
        counts.collect(),
    );
    register_gauge(
        registry,
        "skep_alerts_queued",
        "Alerts that the webhook has yet to accept",
        report.queued as u64,
    );
    if let Some(counts) = &report.counts {
        register_tasks(registry, counts);
    }
}

fn register_tasks(registry: &mut Registry, counts: &TaskCounts) {
    let tasks = counts
        .tasks
        .iter()
        .map(|(state, count)| (label("state", state), *count));
    register_gauges(
        registry,
        "swarm_manager_tasks_total",
        "Tasks of the swarm by state",
        tasks.collect(),
    );
    let by_service = |value: fn(&ServiceTally) -> Option<u64>| {
        counts
            .services
            .iter()
            .filter_map(|(name, it)| Some((label("service", name), value(it)?)))
            .collect::<Vec<_>>()
    };
    register_gauges(
        registry,
        "skep_service_replicas_desired",
        "Desired replicas of a service",
        by_service(|it| Some(it.desired)),
    );
    register_gauges(
        registry,
        "skep_service_replicas_running",
        "Running replicas of a service",
        by_service(|it| Some(it.running)),
    );
    register_gauges(
        registry,
        "skep_job_last_success_timestamp_seconds",
        "When a task of a job last completed, or 0 if the leader knows of none",
        by_service(|it| it.last_success?.seconds().try_into().ok()),
    );
    let failures = Family::<Labels, Counter>::default();
    for (labels, count) in by_service(|it| Some(it.failures)) {
        failures.get_or_create(&labels).inc_by(count);
    }
    registry.register(
        "skep_service_task_failures",
        "Failed tasks of a service that the current leader has seen",
        failures,
    );
}
