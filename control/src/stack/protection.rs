//! Arranges the way back for an unattended release: a point of its project's data, and its isolation.

use super::update_data::Safeguard;
use super::*;
use crate::volumes::{self, points};
use skep_model::replication::{LocalPoint, OrderStage, PointLabel, PointOrder, ReleaseStep};
use skep_model::updates::{ProjectUpdates, Protection, Update};

/// Treats the release of a site's order as an update, if it changes a step or the image of a service with data.
/// `before` is the state without it.
pub(super) fn protect_order(
    transaction: &mut Transaction<'_, '_>,
    before: &State,
    stack: &str,
) -> Result<(), ApiError> {
    let state = transaction.state();
    let mut history: StackHistory = state.record(stack).unwrap_or_default();
    let is_new = history.rollout.since == before.version();
    let Some(from) = history.automatic_target().filter(|_| is_new) else {
        return Ok(());
    };
    let may_change_data = |service: &Service| {
        let new = &service.spec.task_template;
        let old = before.service_named(&service.spec.name);
        if runs_once(&service.spec.labels, new) {
            return old.is_none_or(|old| old.spec.task_template != *new);
        }
        old.is_some_and(|old| {
            old.spec.task_template.container_spec.image != new.container_spec.image
                && volumes::data::has_data(before, old)
        })
    };
    // No operator could remove an obstacle, so such a release goes on like any other.
    let data = Safeguard::of(before, stack).unwrap_or_default();
    if data.is_empty() || !state.revision_services(stack).any(may_change_data) {
        return Ok(());
    }
    let mut record: ProjectUpdates = state.record(stack).unwrap_or_default();
    record.isolation = isolation::arrange(
        state,
        stack,
        &history.rollout.services,
        &data,
        before.version(),
    );
    record.latest = Some(Update {
        from,
        to: history.rollout.revision,
        since: history.rollout.since,
        ..Update::default()
    });
    history.rollout.needs_points = false;
    transaction.put_record(stack, &history)?;
    order_point(transaction, stack, &mut record, data)?;
    transaction.put_record(stack, &record)
}

/// Notes what protects the data of the update that has just begun, and orders its local point. The planner
/// orders those of replicated volumes, as for any release.
pub(super) fn order_point(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    record: &mut ProjectUpdates,
    data: Safeguard,
) -> Result<(), ApiError> {
    transaction.put_record(stack, record)?;
    let Some(update) = record.latest.as_mut().filter(|_| !data.is_empty()) else {
        return Ok(());
    };
    let mut name = String::new();
    if !data.local.is_empty() {
        let state = transaction.state();
        let stacks = BTreeSet::from([stack.to_owned()]);
        let writers = state
            .stack_services(stack)
            .filter(|service| data.is_mounted_by(&service.spec));
        let step = ReleaseStep {
            stack: stack.to_owned(),
            from: update.from,
            to: update.to,
        };
        let label = PointLabel::new(transaction.wall(), update.since, step.cause());
        let order = PointOrder {
            id: update.since,
            label: PointLabel {
                release: Some(step),
                ..label
            },
            stopped: points::stopped_for_point(state, &stacks, writers),
            places: data.local,
            stacks,
            stage: OrderStage::Preparing,
            ..PointOrder::default()
        };
        name.clone_from(&order.label.name);
        // The point of the release before gives its room to this one.
        transaction.apply(state.remove_record::<LocalPoint>(stack));
        transaction.put_record(&order.key(), &order)?;
    }
    update.protection = Protection::Point {
        name,
        volumes: data.replicated,
    };
    Ok(())
}
