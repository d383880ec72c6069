//! Shows the swarm's conditions, and where its alerts go.

use super::findings::{Findings, Severity};
use skep_client::Client;
use skep_types::condition;

pub(super) fn check(findings: &mut Findings, client: &Client) {
    let report = match client.conditions() {
        Ok(report) => report,
        // A restricted worker may not ask.
        Err(error) if error.status == Some(403) => return,
        Err(error) => {
            return findings.add(
                Severity::Warning,
                "service",
                &format!("not checked: {error}"),
            );
        }
    };
    for it in report.all() {
        let severity = match it.severity {
            condition::Severity::Critical => Severity::Problem,
            _ => Severity::Warning,
        };
        findings.add(
            severity,
            it.object_type.as_str(),
            &format!("{}: {}", it.summary, it.remedy),
        );
    }
    if report.conditions.is_empty() && !report.is_partial {
        findings.add(
            Severity::Pass,
            "health",
            "no board, service, volume or image is in trouble",
        );
    }
    for warning in report.warnings() {
        findings.add(Severity::Warning, "health", &warning);
    }
    for (name, receiver) in [
        ("alerts", &report.webhook),
        ("heartbeats", &report.heartbeat),
    ] {
        if let Some(receiver) = receiver.as_ref().filter(|it| it.error.is_none()) {
            findings.add(
                Severity::Pass,
                "health",
                &format!("{name} go to {}", receiver.origin),
            );
        }
    }
    findings.judgement = report;
}
