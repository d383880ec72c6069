//! Polls the swarm's conditions and the nodes' vitals while a page is open. Nodes take turns, and
//! displayed ones get more.

use super::hub::Hub;
use super::model::{Health, SwarmState};
use super::time::now;
use super::upstream::{REQUEST_TIMEOUT, reason, within};
use skep_types::machine::VITALS_NODES_MAX;
use smol::Timer;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause between two looks for work, which sends no request.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a request for the fleet. A round of 500 nodes takes a little over half a minute.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between two polls of a node that is not displayed.
const FLEET_INTERVAL: Duration = Duration::from_secs(5);
const VIEW_INTERVAL: Duration = Duration::from_secs(2);
/// A report reads files and may run `iw`.
const REPORT_INTERVAL: Duration = Duration::from_secs(6);
/// Nodes gossip their load once a minute.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(60);

const FORBIDDEN: &str = "A restricted worker may not ask other boards for their findings. Name a manager with -H, or run `skep swarm update --worker-access full` on one.";

/// The time of each node's last poll.
#[derive(Default)]
struct Turns {
    last_by_node: BTreeMap<String, Instant>,
}

impl Turns {
    /// Returns the nodes that have waited longest, of those not asked within `interval`.
    fn take(&mut self, nodes: Vec<String>, interval: Duration) -> Vec<String> {
        let mut before = std::mem::take(&mut self.last_by_node);
        self.last_by_node = nodes
            .iter()
            .filter_map(|id| before.remove_entry(id))
            .collect();
        let mut due = nodes;
        due.retain(|id| {
            self.last_by_node
                .get(id)
                .is_none_or(|at| at.elapsed() >= interval)
        });
        due.sort_by_key(|id| self.last_by_node.get(id).copied());
        due.truncate(VITALS_NODES_MAX);
        self.last_by_node
            .extend(due.iter().map(|id| (id.clone(), Instant::now())));
        due
    }
}

/// Returns the nodes that can be asked, of those that are in view or of the others.
fn candidates(hub: &Hub, are_in_view: bool) -> Vec<String> {
    let in_view = hub.nodes_in_view();
    let state = hub.state();
    if !matches!(state.condition(), SwarmState::Ok | SwarmState::NoLeader) {
        return Vec::new();
    }
    let ready = state.ready_nodes();
    let chosen = ready.filter(|id| in_view.contains(*id) == are_in_view);
    chosen.cloned().collect()
}

pub(super) async fn health(hub: Arc<Hub>) {
    loop {
        if !matches!(
            hub.state().condition(),
            SwarmState::Ok | SwarmState::NoLeader
        ) {
            Timer::after(IDLE_INTERVAL).await;
            continue;
        }
        let answer = hub.client().fetch_conditions();
        let answer = within(REQUEST_TIMEOUT, answer).await;
        // A key keeps its role through a failed request, so a reader gets no buttons from one.
        let role = hub.state().health.role;
        let unknown = |note: &str| Health {
            note: note.to_owned(),
            role,
            ..Health::default()
        };
        hub.change(|state| match answer {
            Ok(all) => {
                state.health = Health {
                    note: all.warnings().join("; "),
                    partial: all.is_partial,
                    role: all.key_role,
                    conditions: Some(all.conditions),
                    effects: all.effects,
                };
            }
            Err(error) if error.status.is_some() => state.health = unknown(reason(&error)),
            // A node that is out of reach leaves its last known state.
            Err(_) => "The board has not answered.".clone_into(&mut state.health.note),
        });
        Timer::after(VIEW_INTERVAL).await;
    }
}

pub(super) async fn fleet(hub: Arc<Hub>) {
    let mut turns = Turns::default();
    let mut gossip_at: Option<Instant> = None;
    loop {
        let due = turns.take(candidates(&hub, false), FLEET_INTERVAL);
        if due.is_empty() {
            Timer::after(IDLE_INTERVAL).await;
            continue;
        }
        // Gossip covers the nodes that do not answer, and those whose turn is yet to come.
        let is_partial = !measure(&hub, &due).await || due.len() == VITALS_NODES_MAX;
        if is_partial && gossip_at.is_none_or(|at| at.elapsed() >= GOSSIP_INTERVAL) {
            gossip_at = Some(Instant::now());
            let statuses = hub.client().fetch_gossip_statuses();
            if let Ok(statuses) = within(REQUEST_TIMEOUT, statuses).await {
                hub.change(|state| state.set_gossip_loads(&statuses));
            }
        }
        Timer::after(BATCH_INTERVAL).await;
    }
}

pub(super) async fn nodes_in_view(hub: Arc<Hub>) {
    let mut vitals = Turns::default();
    let mut reports = Turns::default();
    loop {
        let nodes = candidates(&hub, true);
        let due = vitals.take(nodes.clone(), VIEW_INTERVAL);
        if !due.is_empty() {
            measure(&hub, &due).await;
        }
        for id in reports.take(nodes, REPORT_INTERVAL) {
            let report = within(REQUEST_TIMEOUT, hub.client().fetch_node_report(&id)).await;
            let report = report.map_err(|error| match error.status {
                Some(403) => FORBIDDEN.to_owned(),
                _ => error.message,
            });
            hub.change(|state| state.set_report(&id, report));
        }
        Timer::after(IDLE_INTERVAL).await;
    }
}

/// Returns whether all nodes have answered.
async fn measure(hub: &Hub, nodes: &[String]) -> bool {
    let answers = hub.client().fetch_vitals(nodes);
    let mut answers = within(REQUEST_TIMEOUT, answers).await.unwrap_or_default();
    let is_complete = answers.len() == nodes.len();
    hub.change(|state| {
        for id in nodes {
            state.set_vitals(id, answers.remove(id), now());
        }
    });
    is_complete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_of_a_large_fleet_gets_one_turn_in_a_round() {
        let nodes: Vec<String> = (0..500).map(|number| format!("{number:03}")).collect();
        let mut turns = Turns::default();
        let batches = (0..40).map(|_| turns.take(nodes.clone(), Duration::MAX));
        let batches: Vec<Vec<String>> = batches.collect();
        assert!(batches.iter().all(|it| it.len() <= VITALS_NODES_MAX));
        assert_eq!(batches.concat(), nodes);
    }
}
