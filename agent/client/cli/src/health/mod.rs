//! Shows what is wrong with a fleet, for `status`, `doctor` and the dashboard.
//!
//! Invariant: the leader judges the swarm. This module adds only advice, and `doctor`'s tests of one
//! machine and its paths.

mod addresses;
mod advice;
pub(crate) mod agent;
pub(crate) mod alerts;
mod backup;
mod conditions;
mod credentials;
mod data_path;
pub(crate) mod doctor;
pub(crate) mod findings;
mod images;
mod machine;
mod nodes;
pub(crate) mod rollouts;
pub(crate) mod screen;
pub(crate) mod trouble;

/// The boards or URLs that one line names.
const ITEMS_MAX: usize = 3;

fn first_items(items: Vec<String>) -> String {
    let shown = items[..items.len().min(ITEMS_MAX)].join(", ");
    match items.len() {
        0 => "-".to_owned(),
        1..=ITEMS_MAX => shown,
        count => format!("{shown} and {} more", count - ITEMS_MAX),
    }
}

/// Says what an even number of managers costs.
pub(crate) fn even_managers_risk(managers: u64) -> String {
    if managers == 2 {
        "2 managers can change nothing while either board is off".to_owned()
    } else {
        format!(
            "{managers} managers tolerate no more failures than {}",
            managers - 1
        )
    }
}
