//! Handles certificate requests from nodes, on a manager.
//!
//! The leader validates the request and signs the certificate. Other managers forward the request
//! to the leader, so a node only needs to reach one manager.

use super::join_request::{JoinPayload, ca_digests};
use crate::swarm::Swarm;
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::{Contact, JoinAccepted, NodeJoin, Request, RequestReply};
use skep_transport::identity::RootCa;
use skep_transport::{Admission, JoinDecision, JoinRequest, JoinResponder};
use std::net::SocketAddr;

/// The result of handling a request on this manager.
enum JoinHandling {
    Reply(JoinDecision),
    /// This manager is not the leader, and the request must go to this contact.
    Forward(Contact),
}

impl Swarm {
    pub(crate) async fn handle_join(
        self,
        from: SocketAddr,
        request: JoinRequest,
        reply: JoinResponder,
    ) {
        match self.process_join(from, request).await {
            Ok(response) => reply.respond(response),
            Err(error) => reply.respond(JoinDecision::Refused {
                is_transient: matches!(error.kind, Kind::Unavailable | Kind::NoLeader),
                reason: error.message,
            }),
        }
    }

    async fn process_join(
        &self,
        from: SocketAddr,
        mut request: JoinRequest,
    ) -> Result<JoinDecision> {
        let node = RootCa::csr_node_id(&request.csr)?;
        let mut payload: JoinPayload = postcard::from_bytes(&request.description)
            .map_err(|e| Error::invalid(format!("node {node}: invalid node description: {e}")))?;
        let addr = *request.advertise.get_or_insert(from);
        let join = NodeJoin {
            token: request.token.clone(),
            node: node.clone(),
            addr,
            description: payload.description.clone(),
            availability: request.availability,
            wants: payload.desired_role,
        };
        match self.commit_join(join, &request).await? {
            JoinHandling::Reply(response) => Ok(response),
            JoinHandling::Forward(leader) if !payload.is_relayed => {
                payload.is_relayed = true;
                request.description = payload.encode()?;
                self.forward_join(&leader, &request).await
            }
            JoinHandling::Forward(_) => Err(Error::unavailable(skep_model::error::NO_LEADER)),
        }
    }

    /// Submits the join to the engine as a normal request, and signs the certificate once it is
    /// committed.
    async fn commit_join(&self, join: NodeJoin, request: &JoinRequest) -> Result<JoinHandling> {
        let node = join.node.clone();
        let addr = join.addr;
        let is_leader = self.shared.engine.view(|view| view.is_leader()).await;
        if !is_leader {
            let leader = self.shared.engine.view(|view| view.leader()).await;
            let leader = leader.ok_or_else(no_leader)?;
            return Ok(JoinHandling::Forward(leader));
        }
        match self
            .shared
            .engine
            .request(Request::NodeJoin(Box::new(join)))
            .await?
        {
            RequestReply::Joined(joined) => {
                let role = joined.role;
                let admitted = self.sign_admission(*joined, request, addr).await?;
                log::info!("issued a certificate to node {node} at {addr} with role {role:?}");
                Ok(JoinHandling::Reply(JoinDecision::Admitted(Box::new(
                    admitted,
                ))))
            }
            RequestReply::NotAMember => Ok(JoinHandling::Reply(JoinDecision::NotAMember)),
            other => Err(Error::internal(format!(
                "unexpected response to a join request: {other:?}"
            ))),
        }
    }

    async fn sign_admission(
        &self,
        joined: JoinAccepted,
        request: &JoinRequest,
        addr: SocketAddr,
    ) -> Result<Admission> {
        let cluster = self.shared.ca.require_state().await?.cluster;
        let role = joined.role;
        let validity = joined.cert_expiry_nanos;
        let chain_pem = self
            .shared
            .ca
            .issue(&cluster, &request.csr, role, validity)
            .await?;
        Ok(Admission {
            cluster: joined.cluster,
            chain_pem,
            ca_certs_pem: joined.ca_certs_pem,
            managers: joined.managers,
            addr,
            ca_crosses_pem: joined.ca_crosses_pem,
        })
    }

    async fn forward_join(&self, leader: &Contact, request: &JoinRequest) -> Result<JoinDecision> {
        let transport = self.transport().ok_or_else(no_leader)?;
        let member = self.membership().ok_or_else(no_leader)?;
        let digests = ca_digests(&member.ca_certs_pem)?;
        Ok(transport
            .join(leader.addr, &digests, request.clone())
            .await?)
    }
}

fn no_leader() -> Error {
    Error::unavailable(skep_model::error::NO_LEADER)
}
