//! Gives an OS update the turns of [`Rollout`], with three differences: the boards go singly, each
//! model counts as an architecture, and a turn lasts until the swarm's work is healthy again.
//!
//! Invariant: no board begins while a service or a replicated volume has not recovered from the turn
//! before it.

use super::{Answer, Phase, Rollout};
use crate::view::View;
use skep_model::os::{OsOrder, OsRelease, OsUpdate};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// How long the leader distrusts what it knows of a board that has rebooted, in ms. Until the board
/// has reported its tasks, they seem to have run on.
const REPORT_DELAY_MS: u64 = 10_000;
/// How long the swarm's work may take to recover from one board's turn, in ms.
const RECOVERY_MS_MAX: u64 = 600_000;

/// An OS update and the swarm that it runs in.
#[derive(Clone, Debug, Default)]
pub struct OsRollout {
    pub rollout: Rollout,
    pub release: OsRelease,
    /// What does not work now, and did when the update began.
    pub trouble: Option<String>,
    /// Those of [`OsUpdate::excused`] that have not recovered. One that was only starting counts from
    /// then on.
    pub excused: BTreeSet<String>,
}

/// Returns the reason of each service and replicated volume that does not work, by words that name it.
/// Only the leader knows them.
pub fn trouble(view: View<'_>) -> BTreeMap<String, String> {
    let services = crate::stack::unhealthy_services(view);
    let services = services.map(|(name, reason)| (format!("service {name}"), reason));
    let volumes =
        view.volumes.statuses().into_iter().filter_map(|status| {
            Some((format!("volume {}", status.name), status.shortfall.clone()?))
        });
    services.chain(volumes).collect()
}

impl OsRollout {
    /// Reads the leader's view. Returns `None` if the swarm has no OS update.
    pub fn read(view: View<'_>) -> Option<Self> {
        let update: OsUpdate = view.state().record("")?;
        let mut rollout = Rollout::of(view, update.rollout)?;
        for (node, model) in &update.models {
            if let Some(member) = rollout.members.get_mut(node) {
                member.architecture.clone_from(model);
            }
        }
        let mut found = trouble(view);
        let mut excused = update.excused;
        excused.retain(|object| found.remove(object).is_some());
        let first = found.pop_first();
        Some(Self {
            rollout,
            release: update.release,
            excused,
            trouble: first.map(|(object, reason)| format!("{object}: {reason}")),
        })
    }

    /// Returns the order for the board whose turn it is.
    pub fn orders(&self) -> Vec<(NodeId, OsOrder)> {
        let orders = self.rollout.orders().into_iter().map(|(node, order)| {
            let hostname = &self.rollout.members[&node].hostname;
            let order = OsOrder {
                id: order.id,
                release: self.release.for_board(hostname),
                may_begin: order.may_restart,
            };
            (node, order)
        });
        orders.collect()
    }

    /// See [`Rollout::advance`]. The board has given the same answer for `unchanged_ms`.
    pub fn advance(
        &self,
        answers: &BTreeMap<NodeId, Answer>,
        unchanged_ms: u64,
    ) -> Option<UpgradeNodes> {
        let mut answers = answers.clone();
        for (node, answer) in &mut answers {
            // A board that had all of the release already was never allowed to begin.
            let has_begun = self.rollout.upgrade.nodes.get(node) == Some(&UpgradeProgress::Trying);
            if has_begun && *answer == Answer::Report(UpgradeReport::Upgraded) {
                *answer = Answer::Report(self.after_recovery(node, unchanged_ms));
            }
        }
        self.rollout.advance_in_batches(&answers, 1)
    }

    /// Returns what counts as the report of a board that has finished `waited_ms` ago.
    fn after_recovery(&self, node: &NodeId, waited_ms: u64) -> UpgradeReport {
        let member = self.rollout.members.get(node);
        let is_back = member.is_none_or(|member| member.state == NodeState::Ready);
        let trouble = if is_back {
            self.trouble.as_deref()
        } else {
            Some("the board is not ready")
        };
        match trouble {
            Some(trouble) if waited_ms > RECOVERY_MS_MAX => UpgradeReport::Failed(format!(
                "it has the whole release, which stays, and {} minutes later this has not \
                 recovered: {trouble}",
                RECOVERY_MS_MAX / 60_000
            )),
            None if waited_ms >= REPORT_DELAY_MS || !self.release.may_reboot() => {
                UpgradeReport::Upgraded
            }
            _ => UpgradeReport::Trying,
        }
    }

    pub fn phase(&self) -> Phase {
        self.rollout.phase()
    }
}
