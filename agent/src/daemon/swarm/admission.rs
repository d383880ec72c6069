//! Handles certificate requests from nodes, on a manager.
//!
//! The leader validates the request and signs the certificate. Other managers forward the request
//! to the leader, so a node only needs to reach one manager.

use super::Swarm;
use super::join_request::{About, digests};
use super::renewal::managed;
use crate::error::{Error, Kind, Result};
use crate::identity::Authority;
use crate::transport::{Admitted, JoinAnswer, JoinAsk, JoinReply};
use skep_control::engine::{Answer, Contact, Joined, NodeJoin, Request};
use std::net::SocketAddr;

/// The result of handling a request on this manager.
enum Outcome {
    Answered(JoinAnswer),
    /// This manager is not the leader, and the request must go to this contact.
    AskLeader(Contact),
}

impl Swarm {
    pub(super) async fn admit(self, from: SocketAddr, ask: JoinAsk, reply: JoinReply) {
        match self.answer(from, ask).await {
            Ok(answer) => reply.answer(answer),
            Err(error) => reply.answer(JoinAnswer::Refused {
                is_passing: error.kind == Kind::Unavailable,
                reason: error.message,
            }),
        }
    }

    async fn answer(&self, from: SocketAddr, mut ask: JoinAsk) -> Result<JoinAnswer> {
        let node = Authority::asker(&ask.request)?;
        let mut about: About = postcard::from_bytes(&ask.description)
            .map_err(|e| Error::invalid(format!("node {node}: invalid node description: {e}")))?;
        let addr = *ask.advertise.get_or_insert(from);
        let join = NodeJoin {
            token: ask.token.clone(),
            node: node.clone(),
            addr,
            description: about.description.clone(),
            availability: ask.availability,
            wants: about.wants,
        };
        match self.judge(join, &ask).await? {
            Outcome::Answered(answer) => Ok(answer),
            Outcome::AskLeader(leader) if !about.is_relayed => {
                about.is_relayed = true;
                ask.description = about.encode()?;
                self.relay(&leader, &ask).await
            }
            Outcome::AskLeader(_) => Err(Error::unavailable(skep_control::refusal::NO_LEADER)),
        }
    }

    /// Submits the join to the engine as a normal request, and signs the certificate once it is
    /// committed.
    async fn judge(&self, join: NodeJoin, ask: &JoinAsk) -> Result<Outcome> {
        let (node, addr) = (join.node.clone(), join.addr);
        let leads = self.0.spine.view(|view| view.is_leader()).await;
        if !leads {
            let leader = self.0.spine.view(|view| view.leader()).await;
            let leader = leader.ok_or_else(no_leader)?;
            return Ok(Outcome::AskLeader(leader));
        }
        match self
            .0
            .spine
            .request(Request::NodeJoin(Box::new(join)))
            .await?
        {
            Answer::Joined(joined) => {
                let role = joined.role;
                let admitted = self.sign(*joined, ask, addr).await?;
                log::info!("issued a certificate to node {node} at {addr} with role {role:?}");
                Ok(Outcome::Answered(JoinAnswer::Admitted(Box::new(admitted))))
            }
            Answer::NotAMember => Ok(Outcome::Answered(JoinAnswer::NotAMember)),
            other => Err(Error::internal(format!(
                "unexpected response to a join request: {other:?}"
            ))),
        }
    }

    async fn sign(&self, joined: Joined, ask: &JoinAsk, addr: SocketAddr) -> Result<Admitted> {
        let cluster = managed(&self.0.spine).await?.cluster;
        let (role, life) = (joined.role, joined.cert_expiry_nanos);
        let chain_pem = self.issue(&cluster, &ask.request, role, life).await?;
        Ok(Admitted {
            cluster: joined.cluster,
            chain_pem,
            ca_certs_pem: joined.ca_certs_pem,
            managers: joined.managers,
            addr,
            ca_crosses_pem: joined.ca_crosses_pem,
        })
    }

    async fn relay(&self, leader: &Contact, ask: &JoinAsk) -> Result<JoinAnswer> {
        let transport = self.transport().ok_or_else(no_leader)?;
        let member = self.member().ok_or_else(no_leader)?;
        let digests = digests(&member.ca_certs_pem)?;
        transport.join(leader.addr, &digests, ask.clone()).await
    }
}

fn no_leader() -> Error {
    Error::unavailable(skep_control::refusal::NO_LEADER)
}
