//! Remembers the *key holders*: former managers, whose cards may still hold the CA's key, the
//! secrets and the bundles' passphrase. A demoted node looks like any worker, and a removed one is
//! gone from the state.

use super::{Change, State};
use serde::{Deserialize, Serialize};
use skep_model::stack::BundlePassphrase;
use skep_model::{Node, NodeRole};

/// How much of the end of a CA's PEM text identifies it, in bytes. That is where its signature is.
const CA_MARK_BYTES: usize = 80;

/// What a former manager has had, under its node's ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct KeyHolder {
    pub(crate) hostname: String,
    /// Identifies the CA whose key it has had. Empty if it has had none.
    ca: String,
    /// The version of the record of the bundles' passphrase, or 0.
    passphrase: u64,
}

impl KeyHolder {
    /// Returns true if the key that it has had is still the CA's.
    pub(crate) fn has_ca_key(&self, state: &State) -> bool {
        current_ca(state).is_some_and(|ca| ca == self.ca)
    }

    /// Returns true if the passphrase that it has had is still the swarm's.
    pub(crate) fn has_passphrase(&self, state: &State) -> bool {
        self.passphrase != 0 && self.passphrase == state.record_version::<BundlePassphrase>("")
    }

    fn of(state: &State, node: &Node) -> Self {
        // A manager that has been away since before a rotation has only the retiring key.
        let has_missed_rotation = state.cluster().is_some_and(|cluster| {
            let known = &node.description.tls.trust_root;
            cluster.is_rotating_ca() && !known.contains(cluster.ca_cert_pem.trim())
        });
        let ca = current_ca(state).filter(|_| !has_missed_rotation);
        Self {
            hostname: node.display_name().to_owned(),
            ca: ca.unwrap_or_default().to_owned(),
            passphrase: state.record_version::<BundlePassphrase>(""),
        }
    }
}

/// Returns `None` if only an external CA has the key.
fn current_ca(state: &State) -> Option<&str> {
    let cluster = state.cluster().filter(|it| !it.ca_key_pem.is_empty())?;
    let pem = &cluster.ca_cert_pem;
    pem.get(pem.len().saturating_sub(CA_MARK_BYTES)..)
}

/// Returns true if `node` is a manager, or has been one under the present CA.
pub(crate) fn has_held_ca_key(state: &State, node: &Node) -> bool {
    let holder = match node.spec.role {
        NodeRole::Manager => Some(KeyHolder::of(state, node)),
        NodeRole::Worker => state.record(node.id.as_str()),
    };
    holder.is_some_and(|holder| holder.has_ca_key(state))
}

/// Returns the changes that record the managers which `changes` demote or remove.
pub(crate) fn follow(state: &State, changes: &[Change]) -> Vec<Change> {
    let leaving = changes.iter().filter_map(|change| match change {
        Change::PutNode(node) if node.spec.role == NodeRole::Worker => state.node(&node.id),
        Change::RemoveNode(id) => state.node(id),
        _ => None,
    });
    let is_current = |holder: &KeyHolder| holder.has_ca_key(state) || holder.has_passphrase(state);
    let managers = leaving.filter(|node| node.spec.role == NodeRole::Manager);
    let holders = managers.map(|node| (node, KeyHolder::of(state, node)));
    let holders: Vec<_> = holders.filter(|(_, holder)| is_current(holder)).collect();
    if holders.is_empty() {
        return Vec::new();
    }
    // Records whose keys are all replaced say nothing, and would fill the quota over the years.
    let outdated = state.records().filter(|(_, holder)| !is_current(holder));
    let outdated =
        outdated.filter(|(id, _)| holders.iter().all(|(node, _)| node.id.as_str() != *id));
    let mut records: Vec<_> = outdated
        .filter_map(|(id, _)| state.remove_record::<KeyHolder>(id))
        .collect();
    for (node, holder) in &holders {
        match state.put_record(node.id.as_str(), holder) {
            Ok(change) => records.extend(change),
            // A full quota must not keep autopilot from replacing a dead manager.
            Err(error) => log::error!(
                "cannot record that node {} has had the CA's key: {}",
                node.id,
                error.message
            ),
        }
    }
    records
}
