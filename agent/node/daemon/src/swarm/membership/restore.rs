//! `swarm init --restore`: revives a swarm from a backup, with this node as its only manager.
//!
//! Everything that can be refused comes before the first write: the node obtains a certificate, and
//! uses it to ask the swarm's nodes whether a manager is left. The writes are then those of
//! `swarm init`, so `resume_init` finishes a restore after a power cut.

use crate::swarm::peer::advertise_addr::NodeAddrs;
use crate::swarm::{Swarm, already_in_swarm, lock};
use skep_backend::Peers;
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, Request, RequestReply};
use skep_control::request::SwarmRestore;
use skep_control::state::LogPosition;
use skep_model::NodeId;
use skep_model::backup::{SavedVolume, Survivor};
use skep_transport::identity::Membership;
use skep_types::backup::Position;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes in the backup are asked first, then the leaders that only they know.
const ROUNDS: usize = 2;

/// A restore that nothing has refused.
pub(super) struct Checked {
    addrs: NodeAddrs,
    member: Membership,
    pub(super) survivors: BTreeMap<NodeId, Survivor>,
}

impl Swarm {
    /// Restores the swarm. `api` reaches other nodes' APIs.
    pub(crate) async fn restore(
        &self,
        mut restore: Box<SwarmRestore>,
        api: &impl Peers,
    ) -> Result<RequestReply> {
        let guard = self.shared.membership_lock.lock().await;
        let checked = self.check_restore(&mut restore, &[], api).await?;
        self.complete_restore(restore, checked, guard).await
    }

    /// Does all that can refuse a restore, and writes nothing. The caller has the membership lock.
    pub(super) async fn check_restore(
        &self,
        restore: &mut SwarmRestore,
        volumes: &[SavedVolume],
        api: &impl Peers,
    ) -> Result<Checked> {
        let is_member = self.shared.engine.view(|view| view.is_member()).await;
        if is_member || self.membership().is_some() || lock(&self.shared.joining).is_pending() {
            return Err(already_in_swarm());
        }
        let init = &mut restore.init;
        let addrs = NodeAddrs::for_init(init, &self.shared.flags)?;
        init.advertise_addr = addrs.addr.to_string();
        init.founding.node = lock(&self.shared.identity).node.clone();
        let issued = self
            .shared
            .ca
            .issue_own_in(restore.cluster()?, addrs.addr)
            .await;
        let member = issued.map_err(|e| e.context("the swarm's CA did not certify this node"))?;

        self.open(addrs.listen, Some(&member))?;
        let witnesses = match volumes {
            [] => restore.witnesses(),
            _ => restore.witnesses_of(volumes),
        };
        let answers = ask_witnesses(api, witnesses).await;
        // The engine tracks only the connections that are made once it is a member.
        self.close().await;
        let mut survivors = BTreeMap::new();
        for (node, answer) in answers? {
            restore.witnessed.push(LogPosition {
                term: answer.term,
                index: answer.index,
            });
            let copies = answer.copies;
            survivors.insert(node, Survivor { copies });
        }
        restore.forget_replaced_volumes(&survivors, skep_executor::now());
        Ok(Checked {
            addrs,
            member,
            survivors,
        })
    }

    /// Makes this node the swarm's manager. `guard` is that of the membership lock.
    pub(super) async fn complete_restore(
        &self,
        restore: Box<SwarmRestore>,
        checked: Checked,
        guard: smol::lock::MutexGuard<'_, ()>,
    ) -> Result<RequestReply> {
        let Checked { addrs, member, .. } = checked;
        let reply = match self.commit_restore(restore, addrs).await {
            Ok(reply) => reply,
            Err(error) => {
                self.close().await;
                NodeAddrs::remove(&self.shared.flags.data_dir);
                *lock(&self.shared.addresses) = None;
                return Err(error);
            }
        };
        log::info!("restored swarm {} from a backup", member.cluster);
        self.install_membership(member).await?;
        drop(guard);
        self.wake_renewal();
        self.wait_for_keys().await?;
        Ok(reply)
    }

    /// Waits for a restore in progress, which has the port to itself.
    pub(super) async fn wait_for_restore(&self) {
        drop(self.shared.membership_lock.lock().await);
    }

    async fn commit_restore(
        &self,
        restore: Box<SwarmRestore>,
        addrs: NodeAddrs,
    ) -> Result<RequestReply> {
        // Without a certificate, the port stays silent until the state is durable.
        self.open(addrs.listen, None)?;
        self.store_addrs(addrs).await?;
        self.shared.engine.request(Request::Restore(restore)).await
    }
}

/// Returns the answers of the nodes that respond.
///
/// # Errors
/// One of them is a manager. The restore would take the workers from it and erase its state.
async fn ask_witnesses(
    api: &impl Peers,
    mut nodes: Vec<Contact>,
) -> Result<BTreeMap<NodeId, Position>> {
    let mut known: BTreeSet<Contact> = nodes.iter().cloned().collect();
    let mut positions = BTreeMap::new();
    for _ in 0..ROUNDS {
        let ask = |node: Contact| {
            let api = api.clone();
            skep_base::threads::spawn(
                async move { (skep_api::position_of(&api, &node).await, node) },
            )
        };
        let questions: Vec<_> = nodes.drain(..).map(ask).collect();
        for question in questions {
            let (answer, Contact { node, addr }) = question.await;
            let log_error = |error: &Error| {
                log::info!("node {node} did not answer before the restore: {error}")
            };
            let Ok(position) = answer.inspect_err(log_error) else {
                continue;
            };
            if position.is_manager {
                return Err(Error::conflict(format!(
                    "node {node} at {addr} still manages this swarm, so nothing was restored: to keep its newer state, run \"skep swarm init --force-new-cluster\" there if it has no quorum; to go back to the backup, stop all managers first"
                )));
            }
            let leader = position.leader.clone();
            nodes.extend(leader.filter(|leader| known.insert(leader.clone())));
            positions.insert(node, position);
        }
    }
    log::info!("{} nodes answered before the restore", positions.len());
    Ok(positions)
}
