//! Collects the results of the client's checks.

use serde::{Serialize, Serializer};
use skep_client::RequestError;
use skep_types::condition::{Conditions, Kind};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    Pass,
    Warning,
    Problem,
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Pass => "ok",
            Self::Warning => "warning",
            Self::Problem => "problem",
        })
    }
}

impl Serialize for Severity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The result of one check. The dashboard's page gets all of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) subject: String,
    pub(crate) text: String,
}

#[derive(Default)]
pub(crate) struct Findings {
    pub(super) all: Vec<Finding>,
    /// The leader's judgement, which no check repeats.
    pub(super) judgement: Conditions,
    /// The ID of the node that is examined.
    pub(super) node: String,
}

impl Findings {
    pub(super) fn has(&self, kind: Kind, id: &str) -> bool {
        let mut conditions = self.judgement.all();
        conditions.any(|condition| condition.kind == kind && condition.object_id == id)
    }

    pub(super) fn has_named(&self, kind: Kind, name: &str) -> bool {
        let mut conditions = self.judgement.all();
        conditions.any(|condition| condition.kind == kind && condition.object_name == name)
    }

    pub(super) fn has_any(&self, kind: Kind) -> bool {
        let mut conditions = self.judgement.all();
        conditions.any(|condition| condition.kind == kind)
    }

    pub(super) fn add(&mut self, severity: Severity, subject: &str, text: &str) {
        self.all.push(Finding {
            severity,
            subject: subject.to_owned(),
            // A tab or newline would start another column or row.
            text: text.replace(['\n', '\t'], " "),
        });
    }

    /// Says that a check could not be made, unless the node lacks or forbids its request.
    pub(super) fn add_unchecked(&mut self, subject: &str, error: &RequestError) {
        if !error.is_unsupported() {
            self.add(Severity::Warning, subject, &format!("not checked: {error}"));
        }
    }

    /// Removes all findings so far, and returns those that have not passed.
    pub(super) fn take_failed(&mut self) -> Vec<Finding> {
        self.all
            .retain(|finding| finding.severity != Severity::Pass);
        std::mem::take(&mut self.all)
    }

    pub(crate) fn has_problem(&self) -> bool {
        self.all
            .iter()
            .any(|finding| finding.severity == Severity::Problem)
    }

    /// Returns the rows of `doctor`'s table, with tabs between the columns.
    pub(crate) fn rows(&self) -> String {
        let mut rows = String::new();
        for Finding {
            severity,
            subject,
            text,
        } in &self.all
        {
            rows += &format!("{severity}\t{subject}\t{text}\n");
        }
        rows
    }
}
