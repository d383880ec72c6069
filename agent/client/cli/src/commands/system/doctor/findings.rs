//! Collects the results of `doctor`'s checks.

use skep_types::condition::{Condition, Kind};

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Pass,
    Warning,
    Problem,
}

/// The results of the checks, one line each.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) text: String,
    pub(super) has_problem: bool,
    /// The swarm's conditions, which `text` has and no other check repeats.
    pub(super) conditions: Vec<Condition>,
    /// The ID of the node that is examined.
    pub(super) node: String,
}

impl Findings {
    pub(super) fn has(&self, kind: Kind, id: &str) -> bool {
        self.conditions
            .iter()
            .any(|condition| condition.kind == kind && condition.object_id == id)
    }

    pub(super) fn add(&mut self, severity: Severity, subject: &str, text: &str) {
        let label = match severity {
            Severity::Pass => "ok",
            Severity::Warning => "warning",
            Severity::Problem => "problem",
        };
        // A tab or newline would start another column or finding.
        let text = text.replace(['\n', '\t'], " ");
        self.text += &format!("{label}\t{subject}\t{text}\n");
        self.has_problem |= severity == Severity::Problem;
    }
}
