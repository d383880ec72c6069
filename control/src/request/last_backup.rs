//! Records that a client has written a backup.

use super::*;
use crate::model::backup::LastBackup;

pub(super) fn evaluate(context: &Context<'_>, has_volumes: bool) -> Outcome<AnyReply> {
    let before: LastBackup = context.state.record("").unwrap_or_default();
    let record = LastBackup {
        time: context.wall,
        // A backup of the state alone must not hide how old the saved data is.
        with_volumes: has_volumes.then_some(context.wall).or(before.with_volumes),
    };
    Ok(Accepted {
        changes: Vec::from_iter(context.state.put_record("", &record)?),
        reply: RequestReply::Done.into(),
    })
}
