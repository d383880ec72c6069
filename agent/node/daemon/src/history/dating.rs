//! Dates a node's entries on the reader's clock. No I/O.
//!
//! A board may boot in 1970, or at the time of its last shutdown, and be corrected later or never.
//! So only the uptime dates an entry within its boot. This boot is anchored at the present, and an
//! earlier one at the clock of its last entry, unless that contradicts the order of the boots.

use skep_model::SECOND;
use skep_types::history::{Entry, HistoryQuery, NodeHistory};

/// The start of 2025. A clock that shows less was never set.
const SET_SINCE: i64 = 1_735_689_600 * SECOND;
/// Clocks that differ by less agree: a request may take this long to arrive.
const TOLERANCE: i64 = 3 * SECOND;
const MILLISECOND: i64 = SECOND / 1000;

/// Returns the entries that `query` asks for. `present` has the node's clocks as they are now.
pub(super) fn select(
    newest_first: impl Iterator<Item = Entry>,
    present: &Entry,
    query: HistoryQuery,
) -> NodeHistory {
    let is_set = |time: i64| time >= SET_SINCE;
    let error = |right: i64, clock: i64| match right.saturating_sub(clock) {
        small if small.saturating_abs() < TOLERANCE => 0,
        large => large,
    };
    let uptime = |entry: &Entry| entry.uptime.saturating_mul(MILLISECOND);
    let skew = error(query.now, present.clock);
    // The earliest time so far, which no entry of an earlier boot may pass.
    let mut earliest = present.clock.saturating_add(skew);
    let mut boot = present.boot;
    let mut booted_at = earliest.saturating_sub(uptime(present));
    let mut history = NodeHistory::default();
    let mut is_estimate = false;
    for mut entry in newest_first.filter(super::file::latest_counts()) {
        if entry.boot != boot {
            let skew = if is_set(present.clock) { skew } else { 0 };
            let claimed = entry.clock.saturating_add(skew);
            is_estimate = !is_set(entry.clock) || claimed > earliest;
            let end = if is_estimate {
                earliest.saturating_sub(2 * TOLERANCE)
            } else {
                claimed
            };
            boot = entry.boot;
            booted_at = end.saturating_sub(uptime(&entry));
        }
        let error = error(booted_at.saturating_add(uptime(&entry)), entry.clock);
        earliest = earliest.min(entry.clock.saturating_add(error));
        // A manager that catches up records a change long after the leader has dated it.
        let is_dated = is_set(entry.time) && entry.time <= entry.clock.saturating_add(TOLERANCE);
        let time = if is_dated { entry.time } else { entry.clock };
        // The reader may be in 1970 too, and its clients know no earlier time.
        entry.shown = time.saturating_add(error).max(SECOND);
        if !(query.since..=query.until).contains(&entry.shown) {
            continue;
        }
        if history.entries.len() == query.limit {
            history.is_truncated = true;
            break;
        }
        if is_estimate {
            entry.set("clock", "estimated");
        }
        history.entries.push(entry);
    }
    history.entries.reverse();
    history
}
