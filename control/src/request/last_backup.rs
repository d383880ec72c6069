//! Records that a client has written a backup.

use super::*;
use crate::volumes::data::has_data;
use skep_model::backup::{BackedUpData, BackupLog, CompleteBackup, LastBackup, LoggedBackup};
use skep_model::data_report::RECORDED_MARKS_MAX;

/// The log covers a month of nights.
const ENTRIES_MAX: usize = 31;
/// With these two limits, a full log stays within its quota.
const STACKS_MAX: usize = 256;
const TARGET_BYTES_MAX: usize = 512;

pub(super) fn log(context: &Context<'_>, backup: CompleteBackup) -> Outcome {
    let state = context.state;
    let has_volumes = backup.data.is_some();
    let before: LastBackup = state.record("").unwrap_or_default();
    let last = LastBackup {
        time: context.wall,
        // A backup of the state alone must not hide how old the saved data is.
        with_volumes: has_volumes.then_some(context.wall).or(before.with_volumes),
    };
    let mut changes = Vec::from_iter(state.put_record("", &last)?);
    let services = state.services();
    let labels = services.filter_map(|service| service.spec.labels.get(STACK_LABEL));
    let mut stacks: BTreeSet<&String> = labels.collect();
    // A backup without a stack's data is no way back for that stack.
    stacks.retain(|stack| {
        let mut services = state.stack_services(stack);
        has_volumes || !services.any(|service| has_data(state, service))
    });
    let target = &backup.target[..backup.target.floor_char_boundary(TARGET_BYTES_MAX)];
    let mut log: BackupLog = state.record("").unwrap_or_default();
    log.entries.push(LoggedBackup {
        time: context.wall,
        target: target.replace(char::is_control, " "),
        stacks: stacks.into_iter().take(STACKS_MAX).cloned().collect(),
    });
    let excess = log.entries.len().saturating_sub(ENTRIES_MAX);
    log.entries.drain(..excess);
    changes.extend(state.put_record("", &log)?);
    if let Some(mut data) = backup.data {
        for saved in &mut data {
            let identity = saved.identity.take();
            saved.identity = identity.map(|identity| identity.shortened(RECORDED_MARKS_MAX));
        }
        let time = context.wall;
        // A list that is too long leaves the data unknown, and must not make the backup look overdue.
        let change = state.put_record("", &BackedUpData { time, data });
        changes.extend(change.ok().flatten());
    }
    Ok(Accepted {
        changes,
        reply: RequestReply::Done,
    })
}
