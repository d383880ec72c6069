//! Remembers the damage that the rounds to one replica have found, for the leader.

use super::round::Rounds;
use super::sender::Link;
use super::*;
use skep_model::replication::{Damage, PointLabel};
use skep_replica::{Check, Outcome};

/// By the volume's name.
#[derive(Default)]
pub(super) struct Findings {
    /// The primary's files that the latest round found damaged. A write ends that, because a power
    /// cut can keep a write and lose its ctime, which looks the same.
    current: BTreeSet<(String, Damage)>,
    /// What was repaired on the replica, and what a check of all contents found. It stays until the
    /// next such check, so that its alert is sent.
    lasting: BTreeSet<(String, Damage)>,
}

/// The most findings that stay.
const LASTING_MAX: usize = 64;

pub(super) fn note(table: &Table, notes: &mut StorageNotes) {
    for link in table.senders.iter().filter(|link| !link.is_cancelled()) {
        let findings = lock(&link.damage);
        for (name, damage) in findings.current.iter().chain(&findings.lasting) {
            notes
                .volumes
                .entry(name.clone())
                .or_default()
                .damage
                .push(damage.clone());
        }
    }
}

/// Refuses a move that would make a damaged file the primary's, and so overwrite its good copies.
pub(super) fn check_move(link: &Link, outcome: &Outcome) -> Result<(), String> {
    for (name, volume) in link.volumes.keys().zip(&outcome.volumes) {
        if let Some(file) = volume
            .damaged
            .iter()
            .find(|file| !file.is_intact_on_replica)
        {
            return Err(format!(
                "{:?} is damaged on the primary, and that node has no good copy: see `skep volume ps {name}`",
                file.path
            ));
        }
    }
    Ok(())
}

impl Rounds {
    pub(super) async fn note_damage(&mut self, outcome: &Outcome, check: Check) {
        let own = lock(&self.node.shared.table).orders.node.clone();
        let to = &self.link.to;
        let mut current = BTreeSet::new();
        let mut lasting = BTreeSet::new();
        for (name, volume) in self.link.volumes.keys().zip(&outcome.volumes) {
            for file in &volume.damaged {
                let damage = Damage {
                    node: own.clone(),
                    path: file.path.clone(),
                    intact_on: None,
                };
                // No move to this node's own store is possible, although a point of it is.
                let intact_on =
                    (file.is_intact_on_replica && !self.link.is_own).then(|| to.clone());
                current.insert((
                    name.clone(),
                    Damage {
                        intact_on,
                        ..damage.clone()
                    },
                ));
                if check == Check::Contents {
                    lasting.insert((name.clone(), damage));
                }
            }
            for path in &volume.repaired {
                log::warn!(
                    "volume {name}: the replica on node {to} differed in {path:?}, and is repaired"
                );
                let damage = Damage {
                    node: to.clone(),
                    path: path.clone(),
                    intact_on: None,
                };
                lasting.insert((name.clone(), damage));
            }
        }
        let new = {
            let mut findings = lock(&self.link.damage);
            let new: Vec<_> = current.difference(&findings.current).cloned().collect();
            findings.current = current;
            if check == Check::Contents {
                findings.lasting.clear();
            }
            let room = LASTING_MAX.saturating_sub(findings.lasting.len());
            findings.lasting.extend(lasting.into_iter().take(room));
            new
        };
        for (name, Damage { path, .. }) in &new {
            log::error!("volume {name}: {path:?} has changed on this node's disk without a write");
        }
        // The application's next write to the file sends its damaged blocks too.
        if new
            .iter()
            .any(|(_, damage)| damage.intact_on.is_some() || self.link.is_own)
        {
            let now = skep_executor::now();
            let label = PointLabel::new(now, now.0.cast_unsigned() >> 10, "before damage spread");
            if let Err(error) = self.node.add_point(&self.link, &label).await {
                log::warn!("node {to} keeps no restore point with the good bytes: {error}");
            }
        }
    }
}
