//! Decides whether a change to a service needs new tasks.

use super::*;
use skep_model::revision_diff::compare;
pub(crate) use skep_model::revision_diff::{Difference, is_same_task, normalized_task};

/// Determines which tasks already match their service's spec, so that an update skips them.
/// Comparisons are cached, so use each instance with one state only.
#[derive(Default)]
pub struct RevisionComparer {
    cache: BTreeMap<(ServiceId, u64), Difference>,
}

impl RevisionComparer {
    /// Returns true if the task needs no replacement.
    pub(crate) fn matches(&mut self, state: &State, service: &Service, task: &Assignment) -> bool {
        self.is_up_to_date(state, service, task.revision, task.node.as_ref())
    }

    /// Returns true if a task of `revision` on `node` needs no replacement.
    pub fn is_up_to_date(
        &mut self,
        state: &State,
        service: &Service,
        revision: u64,
        node: Option<&NodeId>,
    ) -> bool {
        if revision == service.revision {
            return true;
        }
        let entry = self.cache.entry((service.id.clone(), revision));
        match entry.or_insert_with(|| difference(state, service, revision)) {
            Difference::None => true,
            Difference::All => false,
            // A pending task is replaced, so that it waits for the right node.
            Difference::Placement(constraints) => {
                node.and_then(|id| state.node(id)).is_some_and(|node| {
                    constraints
                        .iter()
                        .all(|constraint| constraint.is_met_by(node))
                })
            }
        }
    }
}

/// Compares an older revision with the service's current one.
pub(crate) fn difference(state: &State, service: &Service, revision: u64) -> Difference {
    let Some(old) = state.revision(&service.id, revision) else {
        return Difference::All;
    };
    let Some(new) = state.revision(&service.id, service.revision) else {
        return Difference::All;
    };
    compare(old, new)
}

/// Returns true if the tasks of one service need no replacement to match the other.
pub(crate) fn has_same_tasks(old: &Service, new: &Service) -> bool {
    let [old, mut new] = [old, new].map(super::revise::build_revision);
    super::revise::keep_equivalent_ports(&old, &mut new);
    matches!(compare(&old, &new), Difference::None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_that_changes_how_a_node_runs_a_task_replaces_it() {
        for (label, value, is_replaced) in [
            (FENCE_LABEL, "true", true),
            (OFFLINE_START_LABEL, "false", true),
            (OFFLINE_START_LABEL, "true", false),
            (STORE_LABEL, "all", true),
            (STICKY_LABEL, "true", false),
        ] {
            let mut new = Revision::default();
            new.service_labels.insert(label.into(), value.into());
            let difference = compare(&Revision::default(), &new);
            assert_eq!(
                matches!(difference, Difference::All),
                is_replaced,
                "{label}={value}"
            );
        }
    }
}
