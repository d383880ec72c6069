//! Sites that take their releases from a channel, against stock nginx, a proxy and an S3 server.

mod alerts;
mod backups;
mod colleagues;
mod commands;
mod guide;
mod leavers;
mod limits;
mod links;
mod many;
mod owner;
mod projects;
mod repairs;
mod servers;
mod stick;
mod swarms;
mod untrusted;
mod upgrades;

use skep_tests::{Node, within};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Waits until a board serves the page of `Channel::web_bundle`.
#[track_caller]
pub(crate) fn assert_serves(board: &Node, page: &str) {
    within(
        Duration::from_secs(200),
        &format!("a board serves {page}"),
        || (board.http_get(8000).out.trim() == page).then_some(()),
    );
}

/// The board is not switched on yet.
fn set_clock_to_1970(board: &mut Node) {
    board.use_own_clock();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    board.step_clock(60 - i64::try_from(now.as_secs()).unwrap());
}

/// Returns the origins of the stack's revisions, with their outcomes.
fn history(board: &Node) -> String {
    board.skep(&["stack", "history", "shop"]).out
}
