//! Finds an upgrade or an OS update that will not reach the other boards without its owner.

use super::*;
use crate::upgrade::{OsRollout, Phase, Rollout};
use skep_model::os::OsUpdate;

/// Time for a manager to return from its own turn, for which the others wait, in ms.
const BLOCKED_MS: u64 = 600_000;

/// What differs between the two rollouts.
struct Subject {
    kind: Kind,
    noun: &'static str,
    command: &'static str,
}

const UPGRADE: Subject = Subject {
    kind: Kind::UpgradeHalted,
    noun: "upgrade",
    command: "skep swarm upgrade",
};
const OS_UPDATE: Subject = Subject {
    kind: Kind::OsUpdateHalted,
    noun: "OS update",
    command: "skep os apply",
};

/// The rollouts that have not ended.
#[derive(Debug, Default)]
pub(super) struct Rollouts {
    upgrade: Option<Rollout>,
    os_update: Option<Rollout>,
    /// The version of the OS update's record when it was last found to be over. That record stays
    /// for ever and holds a whole release, so an idle manager must not decode it each time.
    ended_os_version: Option<u64>,
}

impl Rollouts {
    pub(super) fn update(&mut self, view: View<'_>) {
        let is_open = |rollout: &Rollout| !rollout.upgrade.is_over();
        self.upgrade = Rollout::read(view).filter(is_open);
        let version = view.state().record_version::<OsUpdate>("");
        if self.ended_os_version != Some(version) {
            self.os_update = OsRollout::read(view)
                .map(|update| update.rollout)
                .filter(is_open);
            self.ended_os_version = self.os_update.is_none().then_some(version);
        }
    }

    fn each(&self) -> impl Iterator<Item = (&Subject, &Rollout)> {
        let upgrade = self.upgrade.iter().map(|rollout| (&UPGRADE, rollout));
        upgrade.chain(self.os_update.iter().map(|rollout| (&OS_UPDATE, rollout)))
    }

    pub(super) fn find(&self, view: View<'_>) -> Vec<Finding> {
        self.each()
            .filter_map(|(subject, rollout)| halt(view, subject, rollout))
            .collect()
    }

    /// Returns the remedy for a node that is down because it has its turn.
    pub(super) fn remedy_during_turn(&self, node: &NodeId) -> Option<String> {
        let (Subject { noun, command, .. }, _) = self.each().find(|(_, rollout)| {
            rollout.upgrade.nodes.get(node) == Some(&UpgradeProgress::Trying)
        })?;
        Some(format!(
            "it has its turn in the {noun}: leave it on, and follow that with `{command}`"
        ))
    }
}

fn halt(view: View<'_>, subject: &Subject, rollout: &Rollout) -> Option<Finding> {
    let Subject {
        kind,
        noun,
        command,
    } = *subject;
    // A retry gets a new rollout ID. The swarm's ID keeps it one alert if that fails too.
    let object = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm");
    match rollout.phase() {
        Phase::Halted => {
            let failed = rollout
                .nodes()
                .filter(|(_, progress, _)| matches!(progress, UpgradeProgress::Failed(_)));
            let mut names = short_list(failed.map(|(_, _, member)| member.hostname.clone()));
            if names.is_empty() {
                names = "a board that was removed since".to_owned();
            }
            // The reason stays out, because it may quote a script or a network profile. The node's
            // absence does not explain this either: the rollout stays halted when it returns.
            Some(object.warning(
                kind,
                format!("the {noun} is halted, because it has failed on {names}"),
                format!(
                    "`{command}` shows why. Then run it with --retry, --skip-failed, --cancel, or \
                     another release"
                ),
            ))
        }
        Phase::Blocked(reason) => {
            let finding = object.warning(
                kind,
                format!("the {noun} cannot go on: {reason}"),
                format!("it continues by itself after that. `{command} --cancel` ends it"),
            );
            Some(finding.after(BLOCKED_MS))
        }
        // A node that is awaited has its own condition.
        Phase::Running | Phase::AwaitingReturns | Phase::Cancelled | Phase::Complete => None,
    }
}
