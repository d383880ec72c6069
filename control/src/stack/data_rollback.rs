//! The services' part in a rollback with data. The planner does the volumes' part first.

use super::*;
use skep_model::replication::{PointOrder, PointPolicy, RestoreOutcome};

/// Returns the changes that roll back a stack whose volumes have got their files.
pub(super) fn commit_due(context: &mut Context<'_>, evidence: Evidence<'_>) -> Vec<Change> {
    let state = evidence.state;
    let mut orders = state.records::<PointOrder>().map(|(_, order)| order);
    let is_due = |order: &PointOrder| {
        order.is_rollback_due && !order.exchanged.is_empty() && order.failure.is_none()
    };
    let Some(mut order) = orders.find(is_due) else {
        return Vec::new();
    };
    order.is_rollback_due = false;
    let step = order.label.release.clone().unwrap_or_default();
    let mut transaction = Transaction::new(context);
    let committed = rollback::requested(&mut transaction, evidence, &step.stack, Some(step.to))
        .and_then(|()| {
            update::follow_rollout(
                &mut transaction,
                state,
                &step.stack,
                update::Cause::RollbackWithData,
            )
        })
        .and_then(|()| transaction.put_record(&order.key(), &order));
    let Err(error) = committed else {
        let (changes, _) = transaction.finish();
        return changes;
    };
    // The leader has checked the rollback, so something that it needs has been removed since.
    let outcome = RestoreOutcome {
        order: order.id,
        is_restored: false,
        message: format!("it has the point's files, but the tasks stay stopped: {error}"),
    };
    order.failure = Some(error.message);
    let mut changes: Vec<Change> = state
        .put_record(&order.key(), &order)
        .into_iter()
        .flatten()
        .collect();
    for name in order.volumes.keys() {
        let policy = PointPolicy {
            last_restore: Some(outcome.clone()),
            ..state.record(name).unwrap_or_default()
        };
        changes.extend(state.put_record(name, &policy).ok().flatten());
    }
    changes
}

/// Lets the stack's tasks start again after a rollback with data has failed halfway. An owner who
/// deploys or rolls back without data has chosen the data as it is.
pub(super) fn accept_data(transaction: &mut Transaction<'_, '_>, stack: &str) {
    let state = transaction.state();
    let orders = state.records::<PointOrder>();
    let failed =
        orders.filter(|(_, order)| order.failure.is_some() && order.stacks.contains(stack));
    let removals: Vec<Change> = failed
        .filter_map(|(key, _)| state.remove_record::<PointOrder>(key))
        .collect();
    if !removals.is_empty() {
        transaction.apply(removals);
        transaction.warn(format!(
            "a rollback with data of stack {stack} has failed halfway, and its tasks now start on the data as it is"
        ));
    }
}
