//! Describes what a takeover by this manager would do, from its own state and its own replicas.

use super::*;
use skep_model::error::ApiError;
use skep_model::replication::{CopyReport, ReplicatedVolume, lag_text};
use skep_model::takeover::Takeover;

impl View<'_> {
    /// # Errors
    /// This node is no manager, another manager may still lead, or no board is lost.
    pub fn takeover(&self) -> Result<Takeover, ApiError> {
        let state = self.state;
        let survivor = self
            .node
            .and_then(|id| state.node(id))
            .filter(|_| self.voters.is_some());
        let survivor = survivor.ok_or_else(|| {
            ApiError::conflict("this board is no manager, so it has no copy of the fleet's state to take over with")
        })?;
        let is_lost = |node: &NodeId| *node != survivor.id && !self.is_up(node);
        let ends_quorum = self.leader.is_none();
        // Two managers that each led alone would be two fleets on the same data.
        let mut managers = state.nodes_managing();
        if let Some(other) =
            managers.find(|node| ends_quorum && node.id != survivor.id && !is_lost(&node.id))
        {
            return Err(ApiError::conflict(format!(
                "the manager {} answers, so nothing is taken over: see `skep status`",
                other.display_name()
            )));
        }
        let mut takeover = Takeover {
            survivor: survivor.id.clone(),
            hostname: survivor.display_name().to_owned(),
            ends_quorum,
            ..Takeover::default()
        };
        let managers = state
            .nodes_managing()
            .filter(|node| ends_quorum && is_lost(&node.id));
        let mut lost: BTreeSet<String> = managers
            .map(|node| node.display_name().to_owned())
            .collect();
        for (name, record) in state.records::<ReplicatedVolume>() {
            if record.is_removed || !is_lost(&record.primary) {
                continue;
            }
            let copies = self.own_storage.copies.as_ref();
            let copy = copies.and_then(|copies| copies.get(name));
            let is_complete = |copy: &&CopyReport| {
                copy.held
                    .replica
                    .is_some_and(|held| held.epoch.volume == record.epoch.volume)
            };
            match copy.filter(is_complete) {
                Some(copy) => {
                    takeover.consequences.push(self.describe_loss(name, copy));
                    takeover.volumes.push(name.to_owned());
                    lost.insert(record.primary_name);
                }
                None => takeover.consequences.push(format!(
                    "{name} has no complete replica here, so its services wait for {}.",
                    record.primary_name
                )),
            }
        }
        if lost.is_empty() {
            return Err(ApiError::conflict(
                "the fleet has a leader, and this board has no replica of a board that is down, so nothing is taken over",
            ));
        }
        takeover.consequences.extend(self.stranded_data(&is_lost));
        takeover.lost_boards = lost.into_iter().collect();
        Ok(takeover)
    }

    fn describe_loss(&self, name: &str, copy: &CopyReport) -> String {
        let now = self.leader_time.map(|time| time.now).unwrap_or_default();
        match copy.synced {
            Some(synced) => format!(
                "{name} returns to its state of {} ago.",
                lag_text(synced.lag_at(now))
            ),
            // The replica's agent has started since its last round.
            None => format!("{name} returns to its change at {}.", copy.changed),
        }
    }

    /// Names the data that is not replicated, and is on a lost board.
    fn stranded_data(&self, is_lost: &dyn Fn(&NodeId) -> bool) -> BTreeSet<String> {
        let mut places = BTreeSet::new();
        for (name, record) in self.state.datasets() {
            let lost = record.used_copies().filter(|copy| is_lost(&copy.node));
            places.extend(lost.map(|copy| (name.to_owned(), copy.hostname.clone())));
        }
        let paths = self.data_paths().into_iter();
        let paths =
            paths.filter(|place| place.is_in_use && place.volume.is_none() && is_lost(&place.node));
        places.extend(paths.map(|place| (place.path, place.hostname)));
        let sentences = places.into_iter().map(|(title, host)| {
            format!("{title} is not replicated, so its services wait for {host}.")
        });
        sentences.collect()
    }
}
