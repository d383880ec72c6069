//! Sites that take their releases from a channel, against stock nginx, a proxy and an S3 server.

mod guide;
mod limits;
mod links;
mod many;
mod owner;
mod stick;
mod swarms;
mod untrusted;
mod upgrades;

use skep_tests::{Node, within};
use std::time::Duration;

/// Waits until a board serves the page of `Channel::web_bundle`.
#[track_caller]
pub(crate) fn assert_serves(board: &Node, page: &str) {
    within(
        Duration::from_secs(200),
        &format!("a board serves {page}"),
        || (board.http_get(8000).out.trim() == page).then_some(()),
    );
}

/// Returns the origins of the stack's revisions, with their outcomes.
fn history(board: &Node) -> String {
    board.skep(&["stack", "history", "shop"]).out
}
