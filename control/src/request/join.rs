//! Handles node certificate requests: with a token to join, without one to renew.
//!
//! Invariant: the token alone determines a joining node's role, and the node's stored role limits
//! the role of a renewed certificate. The caller has already verified that the requester holds the
//! key behind its id.

use super::*;
use crate::wire::Contact;
use std::net::SocketAddr;

/// A node's request for a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeJoin {
    /// `None` if an existing node is renewing its certificate.
    pub token: Option<String>,
    /// The id derived from the key that the node has proven to hold.
    pub node: NodeId,
    /// The address at which other nodes reach it.
    pub addr: SocketAddr,
    pub description: NodeDescription,
    /// The availability of a new node. An existing node keeps its own if this is `Active`.
    pub availability: Availability,
    /// The role requested for a renewal. When joining, the token determines the role.
    pub wants: NodeRole,
}

/// The data that the agent needs to issue the certificate, and that the node needs to start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinAccepted {
    pub cluster: ClusterId,
    /// The role to put in the certificate.
    pub role: NodeRole,
    /// The leader first, then the other reachable managers, then the rest.
    pub managers: Vec<Contact>,
    /// All trusted CA certificates, starting with the current signing CA.
    pub ca_certs_pem: Vec<String>,
    /// Certificate lifetime in nanoseconds.
    pub cert_expiry_nanos: i64,
    /// Cross-signed CA certificates to present with the node's certificate.
    pub ca_crosses_pem: Vec<String>,
}

pub(super) fn evaluate(context: &mut Context<'_>, join: NodeJoin) -> Outcome {
    let cluster = super::swarm::current_cluster(context)?;
    let existing = context.state.node(&join.node);
    let (role, changes) = match &join.token {
        Some(token) => {
            let role = token_role(cluster, token)?;
            check_floor(&join.description)?;
            check_unique_key(context, &join)?;
            super::access_keys::check_node(context.state, &join.node)?;
            let node = admitted_node(existing, &join, role);
            let mut changes = vec![Change::PutNode(Box::new(node))];
            // A member that gains no role, as when it retries, could as well renew without a token.
            let is_member = |it: &Node| role == NodeRole::Worker || it.spec.role == role;
            if !existing.is_some_and(is_member) {
                changes.extend(join_limits::use_token(context, role)?);
            }
            changes.extend(stop_global_tasks(context.state, &join.node));
            (role, changes)
        }
        None => match existing {
            Some(node) => (check_renewal(node, &join)?, Vec::new()),
            None => {
                return Ok(Accepted {
                    changes: Vec::new(),
                    reply: RequestReply::NotAMember,
                });
            }
        },
    };
    let response = JoinAccepted {
        cluster: cluster.id.clone(),
        role,
        managers: managers(context),
        ca_certs_pem: cluster.ca_certs_pem(),
        cert_expiry_nanos: cluster.spec.ca_config.node_cert_expiry,
        ca_crosses_pem: cluster.ca_crosses_pem.clone(),
    };
    Ok(Accepted {
        changes,
        reply: RequestReply::Joined(Box::new(response)),
    })
}

/// Refuses a node below the version floor. A member still renews its certificate, so that its
/// containers run on until its owner has upgraded it.
fn check_floor(description: &NodeDescription) -> Result<(), ApiError> {
    description.check_floor().map_err(|too_old| {
        ApiError::conflict(format!(
            "node {} runs {too_old}: install a newer skep on it, or make its card again",
            description.hostname
        ))
    })
}

/// Returns the record of an admitted node, based on its existing record if there is one.
fn admitted_node(existing: Option<&Node>, join: &NodeJoin, role: NodeRole) -> Node {
    let mut node = existing.cloned().unwrap_or_else(|| Node {
        id: join.node.clone(),
        ..Node::default()
    });
    node.addr = join.addr.to_string();
    node.description = join.description.clone();
    node.spec.role = role;
    if existing.is_none() || join.availability != Availability::Active {
        node.spec.availability = join.availability;
    }
    // A joining node has no Raft log, so it must not vote under its former Raft id.
    node.raft_id = None;
    node
}

/// Stops the global service tasks of a node that rejoins. The node has no record of them and would
/// repeat attempts that have already ended. Tasks of other services have been rescheduled, or wait
/// for their volumes on this node.
fn stop_global_tasks(state: &State, node: &NodeId) -> Vec<Change> {
    let is_job = |id: &ServiceId| state.service(id).is_some_and(|it| it.job.is_some());
    let tasks = state.assignments_on(node);
    let tasks = tasks.filter(|it| it.slot == 0 && it.is_live() && !is_job(&it.service));
    let ended = tasks.map(|it| Change::SetDesired {
        assignment: it.id.clone(),
        desired: TaskState::Shutdown,
    });
    ended.collect()
}

/// Rejects a join if a node with the same key is up at another address, as happens with a cloned
/// disk.
fn check_unique_key(context: &Context<'_>, join: &NodeJoin) -> Result<(), ApiError> {
    let Some(existing) = context.state.node(&join.node) else {
        return Ok(());
    };
    if !context.liveness.is_up(&join.node) || existing.addr == join.addr.to_string() {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "node {} is up at {} already, and a node with the same key asks to join from {}: is its disk a clone? Give it an identity of its own (remove its data directory), or take the other one down",
        join.node, existing.addr, join.addr
    )))
}

/// Checks that an existing node may have the requested role, and returns it.
fn check_renewal(node: &Node, join: &NodeJoin) -> Result<NodeRole, ApiError> {
    if join.wants == NodeRole::Manager && node.certified_role() != NodeRole::Manager {
        return Err(ApiError::unavailable(format!(
            "node {} is a worker and gets no manager's certificate: promote it first (\"docker node promote {}\")",
            join.node, join.node
        )));
    }
    Ok(join.wants)
}

/// Returns the role that a join token grants.
fn token_role(cluster: &Cluster, token: &str) -> Result<NodeRole, ApiError> {
    let parts: Vec<&str> = token.split('-').collect();
    let &["SWMTKN", "1", digest, _] = parts.as_slice() else {
        return Err(ApiError::invalid("invalid join token"));
    };
    // Always compare both tokens, so that timing reveals nothing.
    let is_worker = constant_time_eq(token, &cluster.worker_token);
    let is_manager = constant_time_eq(token, &cluster.manager_token);
    if is_manager {
        return Ok(NodeRole::Manager);
    }
    if is_worker {
        return Ok(NodeRole::Worker);
    }
    let own_digest = cluster.worker_token.split('-').nth(2).unwrap_or_default();
    if digest != own_digest {
        return Err(ApiError::invalid(format!(
            "remote CA does not match fingerprint. Expected: {digest}: the token is another swarm's, or older than this swarm's root certificate"
        )));
    }
    Err(ApiError::invalid(
        "A valid join token is necessary to join this cluster: this one is wrong or was rotated (\"docker swarm join-token worker|manager\" on a manager shows the current ones)",
    ))
}

/// Compares two strings in time that does not depend on where they differ.
fn constant_time_eq(one: &str, other: &str) -> bool {
    let differing = one
        .bytes()
        .zip(other.bytes())
        .fold(0, |all, (a, b)| all | (a ^ b));
    one.len() == other.len() && differing == 0
}

fn managers(context: &Context<'_>) -> Vec<Contact> {
    let managers = context.state.nodes().filter(|node| node.raft_id.is_some());
    let mut ranked: Vec<((bool, bool), Contact)> = managers
        .filter_map(|node| {
            let rank = (node.id != *context.node, !context.liveness.is_up(&node.id));
            let addr = node.addr.parse().ok()?;
            let node = node.id.clone();
            Some((rank, Contact { node, addr }))
        })
        .collect();
    ranked.sort();
    ranked.into_iter().map(|(_, contact)| contact).collect()
}
