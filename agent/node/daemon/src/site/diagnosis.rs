//! Collects what an owner needs to see of a site in trouble: `doctor`, and the ends of the logs.

use super::facts::Snapshot;
use super::{SiteLeadership, client};
use skep_model::TaskId;
use skep_model::site::Diagnosis;
use std::time::Duration;

const DOCTOR_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of an output's end is kept, in bytes: in a diagnosis, and in every report of a failure.
const SECTION_BYTES_MAX: usize = 8 << 10;
const LAST_LINES_BYTES_MAX: usize = 600;
/// The most services whose logs a diagnosis has.
const SERVICES_MAX: usize = 12;

pub(super) async fn run(leadership: &SiteLeadership, snapshot: &Snapshot) -> Diagnosis {
    let leader = leadership.swarm.hostname();
    let mut commands = vec![
        vec!["doctor"],
        vec!["service", "ls"],
        vec!["node", "logs", "--tail", "40", &leader],
    ];
    let services = snapshot.facts.services.keys().take(SERVICES_MAX);
    commands
        .extend(services.map(|name| vec!["service", "logs", "--timestamps", "--tail", "20", name]));
    let mut text = String::new();
    for args in commands {
        let timeout = if args == ["doctor"] {
            DOCTOR_TIMEOUT
        } else {
            LOG_TIMEOUT
        };
        let output = match client::run(leadership, &args, timeout, SECTION_BYTES_MAX).await {
            Ok(output) if output.status.is_some() => output.text,
            Ok(output) => output.text + "\nthe command has not ended in time\n",
            Err(error) => format!("{error}\n"),
        };
        text += &format!("$ skep {}\n{output}\n", args.join(" "));
    }
    let id = snapshot.site.order.doctor;
    Diagnosis { id, text }
}

/// Returns nothing if the task's log is gone.
pub(super) async fn last_lines(leadership: &SiteLeadership, task: &TaskId) -> String {
    let args = ["service", "logs", "--raw", "--tail", "5", task.as_str()];
    match client::run(leadership, &args, LOG_TIMEOUT, LAST_LINES_BYTES_MAX).await {
        Ok(output) if output.status.is_some_and(|status| status.success()) => output.text,
        _ => String::new(),
    }
}
