//! Creates and revokes clients' keys, and records the CA rotations that clients must follow.
//!
//! Invariant: no key is both a client's and a node's.

use super::*;
use skep_model::access_key::{AccessKey, AccessRequest, CaLineage, Role, check_name};

/// Number of CA rotations that a client may miss.
const ROTATIONS_MAX: usize = 16;

pub(super) fn evaluate(state: &State, request: AccessRequest) -> Outcome {
    let change = match request {
        AccessRequest::Create(key) => create(state, key)?,
        AccessRequest::Remove { name, force } => remove(state, &name, force)?,
    };
    Ok(Accepted {
        changes: Vec::from_iter(change),
        reply: RequestReply::Done,
    })
}

fn keys(state: &State) -> impl Iterator<Item = AccessKey> {
    state.records().map(|(_, key)| key)
}

fn create(state: &State, key: AccessKey) -> Result<Option<Change>, ApiError> {
    check_name(&key.name).map_err(ApiError::invalid)?;
    if !AccessKey::is_valid_id(&key.id) || state.node(&key.id.as_str().into()).is_some() {
        return Err(ApiError::invalid(format!(
            "{:?} is not the ID of a client's key: make one with `skep access create`",
            key.id
        )));
    }
    if let Some(other) = keys(state).find(|it| it.name == key.name || it.id == key.id) {
        return Err(ApiError::conflict(format!(
            "access key {0} already exists: choose another name, or revoke it with `skep access rm {0}`",
            other.name
        )));
    }
    state.put_record(&key.id, &key)
}

fn remove(state: &State, name: &str, force: bool) -> Result<Option<Change>, ApiError> {
    let unknown =
        || ApiError::not_found(format!("access key {name} not found: see `skep access ls`"));
    let key = keys(state).find(|it| it.name == name).ok_or_else(unknown)?;
    let admins = keys(state).filter(|it| it.role == Role::Admin).count();
    if key.role == Role::Admin && admins == 1 && !force {
        return Err(ApiError::conflict(format!(
            "{name} is the last admin key, and without one only a manager's socket or card can change \
             this swarm: create another first, or use --force"
        )));
    }
    Ok(state.remove_record::<AccessKey>(&key.id))
}

/// Refuses a node that would join with a client's key.
pub(super) fn check_node(state: &State, node: &NodeId) -> Result<(), ApiError> {
    match state.record_version::<AccessKey>(node.as_str()) {
        0 => Ok(()),
        _ => Err(ApiError::invalid(format!(
            "the key of node {node} is a client's access key: erase the node's data directory"
        ))),
    }
}

/// Returns the change that records a rotation. A full quota does not hold the rotation up.
pub(super) fn record_rotation(state: &State, cross: &str) -> Option<Change> {
    let mut lineage: CaLineage = state.record("").unwrap_or_default();
    if lineage.crosses.len() >= ROTATIONS_MAX {
        lineage.crosses.remove(0);
    }
    lineage.crosses.push(cross.to_owned());
    state.put_record("", &lineage).ok()?
}
