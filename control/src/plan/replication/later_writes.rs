//! Records each failover, and follows what becomes of the writes that it has left behind.

use super::*;
use skep_model::error::ApiError;
use skep_model::replication::{Failover, LaterWrites, PointLabel};

/// How long a returned node must have reported no later writes, in milliseconds. It reports its
/// copies and its local volumes apart.
const CLEAR_WAIT_MS: u64 = 5_000;

/// Adds the record of a failover to `node` to the pass. The group must still have its old primary.
pub(super) fn record(pass: &mut PlanPass<'_>, group: &Group<'_>, node: &Node) {
    let input = pass.input;
    let old = group.first();
    let names = || group.volumes.iter().map(|(name, _)| *name);
    let synced = group.synced(input, &node.id);
    let continues_from = match synced {
        Some(synced) => {
            let lag_ms = i64::try_from(synced.lag_at(input.now)).unwrap_or(i64::MAX);
            WallTime(
                input
                    .wall
                    .0
                    .saturating_sub(lag_ms.saturating_mul(1_000_000)),
            )
        }
        // One round has all volumes of a group, so each is at least as new as the latest change.
        None => {
            let copies = names().filter_map(|name| input.copy(&node.id, name));
            copies
                .map(|copy| copy.changed)
                .max()
                .unwrap_or(WallTime::NEVER)
        }
    };
    let is_sent = |name: &str| {
        let notes = input.volume_notes(&old.primary, name);
        notes.is_some_and(|notes| notes.final_replicas.contains(&node.id))
    };
    let is_lost = |(name, record): &(&str, ReplicatedVolume)| {
        record.origin.is_none() && input.primary_copy(name, record).is_none()
    };
    let later_writes = if names().all(is_sent) {
        LaterWrites::Sent
    } else if input.is_up(&old.primary) && group.volumes.iter().any(is_lost) {
        LaterWrites::Lost
    } else {
        LaterWrites::LeftBehind
    };
    let failed = synced.zip(group.failed_since(input));
    let mut log: FailoverLog = input.state.record(group.name()).unwrap_or_default();
    log.push(Failover {
        name: PointLabel::new(input.wall, old.epoch.id, "").name,
        time: input.wall,
        volumes: names().map(str::to_owned).collect(),
        from: old.primary.clone(),
        // A fleet that was founded again knows the volume only from its replicas.
        from_name: match old.primary_name.as_str() {
            "" => "the former primary's board".to_owned(),
            name => name.to_owned(),
        },
        to_name: node.display_name().to_owned(),
        continues_from,
        gap_ms: failed.map(|(synced, since)| synced.lag_at(since)),
        later_writes,
        is_dismissed: false,
    });
    // A full quota must not keep the service down.
    match input.state.put_record(group.name(), &log) {
        Ok(change) => pass.plan.changes.extend(change),
        Err(error) => log::warn!(
            "the failover of volume {} is not recorded: {}",
            group.name(),
            error.message
        ),
    }
}

/// Returns the changes that close the failovers whose old primary is back without later writes.
pub(super) fn review(input: PlanInput<'_>, timers: &mut Timers) -> Vec<Change> {
    let mut changes = Vec::new();
    let known = std::mem::take(&mut timers.returns);
    for (key, mut log) in input.state.records::<FailoverLog>() {
        for failover in &mut log.failovers {
            let is_clear = |name: &String| keeps_nothing(input, &failover.from, name);
            if failover.later_writes != LaterWrites::LeftBehind
                || !failover.volumes.iter().all(is_clear)
            {
                continue;
            }
            let since = known.get(&failover.name).copied().unwrap_or(input.now);
            timers.returns.insert(failover.name.clone(), since);
            if timers.has_passed(input.now, since.plus(CLEAR_WAIT_MS)) {
                failover.later_writes = LaterWrites::Cleared;
            }
        }
        // A record of a later version is not written back without need.
        if input.state.record(key).as_ref() != Some(&log) {
            changes.extend(input.state.put_record(key, &log).ok().flatten());
        }
    }
    changes
}

/// Returns true if `node` has given up its old primary of the volume, and has set no file aside.
fn keeps_nothing(input: PlanInput<'_>, node: &NodeId, name: &str) -> bool {
    let storage = input.reaches.storage(node).filter(|_| input.is_up(node));
    // A node that cannot list its volumes, or write to its disk, may well have the files.
    let usable = storage.filter(|storage| storage.disk_error.is_none());
    let Some(volumes) = usable.and_then(|storage| storage.volumes.as_ref()) else {
        return false;
    };
    let mark = input.copy(node, name).and_then(|copy| copy.held.primary);
    let record = input.state.replicated_volume(name);
    mark.is_none_or(|mark| record.is_some_and(|record| record.epoch == mark.epoch))
        && volumes
            .keys()
            .all(|aside| diverged_from(aside) != Some(name))
}

/// Adds the changes that dismiss the volume's open failovers to the pass, and describes those.
pub(super) fn dismiss(pass: &mut PlanPass<'_>, name: &str) -> Result<Vec<String>, ApiError> {
    let state = pass.input.state;
    let mut dismissed = Vec::new();
    for (key, mut log) in state.records::<FailoverLog>() {
        let count = dismissed.len();
        for failover in &mut log.failovers {
            if failover.is_open() && failover.volumes.contains(name) {
                failover.is_dismissed = true;
                dismissed.push(failover.summary());
            }
        }
        if dismissed.len() > count {
            pass.plan.changes.extend(state.put_record(key, &log)?);
        }
    }
    Ok(dismissed)
}
