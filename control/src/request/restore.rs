//! `swarm init --restore`: turns a backup into the first state of a swarm with one manager.
//!
//! The restoring node keeps its own key, so the lost managers never become its duplicates. They
//! stay in the swarm as workers, as after `--force-new-cluster`.

use super::*;
use crate::state::kept_access;
use crate::state::{Backup, LogPosition, RESTORE_INDEX_JUMP};
use crate::wire::Contact;

/// Maximum number of nodes that are asked how far the swarm got after the backup.
const WITNESSES_MAX: usize = 64;

/// A witness's term or index is ignored if it is this far beyond the backup's. That allows for
/// dozens of restores, and keeps a faulty worker from using up the numbers.
const WITNESS_LEAD_MAX: LogPosition = LogPosition {
    term: 1 << 51,
    index: 64 * RESTORE_INDEX_JUMP,
};

/// The request to restore a swarm on a node that is in none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwarmRestore {
    /// Its settings apply as with `force_new_cluster`. The agent fills in `founding.node`.
    pub init: SwarmInit,
    pub backup: Backup,
    /// The positions that the [witnesses](SwarmRestore::witnesses) reported to the agent.
    pub witnessed: Vec<LogPosition>,
}

impl SwarmRestore {
    /// Returns the cluster object as it will be after the restore.
    ///
    /// # Errors
    /// A setting of the request is invalid.
    pub fn cluster(&self) -> Result<Cluster, ApiError> {
        swarm::availability(&self.init)?;
        let cluster = self.backup.state().cluster().cloned().unwrap_or_default();
        let spec = swarm::merged_spec(&cluster, &self.init)?;
        Ok(Cluster { spec, ..cluster })
    }

    /// Returns the nodes that the agent asks before the restore, managers first. If one of them is
    /// still a manager, the agent refuses the restore.
    pub fn witnesses(&self) -> Vec<Contact> {
        let state = self.backup.state();
        let workers = state.nodes().filter(|node| !node::is_manager(node));
        let nodes = state.nodes_managing().chain(workers);
        let others = nodes.filter(|node| node.id != self.init.founding.node);
        let contacts = others.filter_map(|node| {
            let addr = node.addr.parse().ok()?;
            let node = node.id.clone();
            Some(Contact { node, addr })
        });
        contacts.take(WITNESSES_MAX).collect()
    }

    /// Returns the furthest position that the lost swarm is known to have reached.
    pub(crate) fn last_position(&self) -> LogPosition {
        let own = self.backup.position();
        let furthest = |of: fn(&LogPosition) -> u64| {
            let limit = of(&own) + of(&WITNESS_LEAD_MAX);
            let plausible = self.witnessed.iter().map(of).filter(|it| *it <= limit);
            plausible.fold(of(&own), u64::max)
        };
        LogPosition {
            term: furthest(|position| position.term),
            index: furthest(|position| position.index),
        }
    }

    /// Returns the backup's state with the restoring node as its only manager, and that node.
    ///
    /// # Errors
    /// A setting of the request is invalid.
    pub(crate) fn into_state(
        self,
        description: &NodeDescription,
        wall: WallTime,
        random: &mut Random,
    ) -> Result<(State, Node), ApiError> {
        let index = self.last_position().index + RESTORE_INDEX_JUMP;
        let init = self.init;
        let mut state = self.backup.into_state();
        let id = &init.founding.node;
        // The node is in the backup if it has left the swarm since.
        let mut own = state.node(id).cloned().unwrap_or_default();
        own.id = id.clone();
        own.spec.role = NodeRole::Manager;
        own.spec.availability = swarm::availability(&init)?;
        // Never 0, which Raft reserves for "none", and never reused.
        own.raft_id = Some(random.next_u64().max(1));
        own.addr.clone_from(&init.advertise_addr);
        own.description = description.clone();
        let mut changes = demote_other_managers(&state, id);
        // The lost managers' cards still have the CA's key, and may have been stolen.
        changes.extend(crate::state::key_holders::follow(&state, &changes));
        changes.extend(kept_access::follow(&state, &changes));
        changes.push(Change::PutNode(Box::new(own.clone())));
        changes.extend(force_new_changes(&state, &init, random)?);
        changes.extend(super::nightly::suspend(&state)?);
        state.apply(index, wall, changes);
        // The only manager runs this version, so a backup of 0.5.0 need not be open for an instant.
        if let Some(closing) = kept_access::close(&state) {
            state.apply(index + 1, wall, closing.changes);
        }
        Ok((state, own))
    }
}

/// Returns the changes that make every manager except `own` a worker.
pub(crate) fn demote_other_managers(state: &State, own: &NodeId) -> Vec<Change> {
    let others = state.nodes_managing().filter(|node| node.id != *own);
    let demoted = others.map(|node| {
        let mut node = node.clone();
        node.raft_id = None;
        node.spec.role = NodeRole::Worker;
        Change::PutNode(Box::new(node))
    });
    demoted.collect()
}
