//! Writes the leader's plan for a deploy as lines.

use skep_model::stack::{ServiceAction, ServiceChange};
use std::collections::BTreeSet;

/// Returns a line for each service that changes, with its differences below it, and one line for
/// all others that are not `restarted`.
pub(crate) fn lines(changes: &[ServiceChange], restarted: &BTreeSet<String>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut unchanged = Vec::new();
    for change in changes {
        let verb = match change.action {
            ServiceAction::Keep if restarted.contains(&change.service) => continue,
            ServiceAction::Keep => {
                unchanged.push(change.service.as_str());
                continue;
            }
            ServiceAction::Create => "Creating",
            ServiceAction::Recreate => "Recreating",
            ServiceAction::Start => "Starting",
            ServiceAction::Remove => "Removing",
            ServiceAction::Update => "Updating",
        };
        lines.push(format!("{verb} service {}", change.service));
        lines.extend(change.details.iter().map(|detail| format!("  {detail}")));
    }
    if !unchanged.is_empty() {
        lines.push(format!("Unchanged: {}", unchanged.join(", ")));
    }
    lines
}
