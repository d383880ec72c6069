//! Renews this node's certificate: well before it expires, when the desired role changes, and when
//! the signing CA changes.
//!
//! The leader issues its own certificate. All other nodes request one from the managers, even if
//! theirs expired while they were off. A manager whose certificate has expired, and that cannot get
//! a new one from another manager, issues one from its own copy of the cluster state, because peers
//! would otherwise reject it. A node without an RTC does not know how long it was off, so it trusts
//! a manager that rejects its certificate as expired.

use crate::daemon::engine_loop::EngineHandle;
use crate::daemon::swarm::membership::join_request::{JoinPayload, ca_digests};
use crate::daemon::swarm::{Swarm, lock};
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, Input};
use skep_control::model::{Availability, Cluster, NodeId, NodeRole, TlsDescription};
use skep_transport::identity::{Certificate, Clock, Membership, digest, parse_pem_certs};
use skep_transport::{Admission, JoinDecision, JoinRequest};
use smol::future::FutureExt as _;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum sleep while waiting for the renewal time, because the clock can jump.
const SLEEP_MAX: Duration = Duration::from_secs(3600);
/// Poll interval during a CA rotation, to check which nodes have a certificate from the new root.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Initial retry delay. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(500);
/// Maximum retry delay. Half of the managers may be down for a long time, but retries are cheap.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Minimum time between renewals triggered by a manager's expiry report. A manager whose clock is
/// years ahead rejects every certificate.
const EXPIRY_RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// Tracks reports from managers that this node's certificate has expired.
#[derive(Default)]
pub(crate) struct ExpiryReports {
    /// Whether a manager has reported the certificate as expired.
    is_reported: bool,
    /// When such a report last led to a renewal.
    renewed_at: Option<Instant>,
}

/// A copy of the parts of a manager's cluster state that certificate handling needs.
pub(crate) struct CaState {
    pub(crate) cluster: Cluster,
    pub(super) known_managers: Vec<Contact>,
    pub(super) is_leader: bool,
    /// The TLS information of every node.
    pub(super) node_tls: Vec<TlsDescription>,
}

/// The managers' response to a renewal request.
enum RenewalResponse {
    Admitted(Box<Admission>),
    NotAMember,
}

/// Reads `CaState` from the cluster state. Returns `None` if this node is not a manager.
pub(super) async fn read_ca_state(engine: &EngineHandle) -> Option<CaState> {
    engine
        .view(|view| {
            Some(CaState {
                cluster: view.managed().ok()?.clone(),
                known_managers: view.managers(),
                is_leader: view.is_leader(),
                node_tls: view
                    .state()
                    .nodes()
                    .map(|node| node.description.tls.clone())
                    .collect(),
            })
        })
        .await
}

/// Like `state`, but fails if this node is not a manager.
pub(crate) async fn require_ca_state(engine: &EngineHandle) -> Result<CaState> {
    let state = read_ca_state(engine).await;
    state.ok_or_else(|| Error::unavailable("this node is not a swarm manager"))
}

impl Swarm {
    pub(crate) fn clock(&self) -> Arc<Clock> {
        lock(&self.0.identity).clock.clone()
    }

    /// Renews the certificate when it is due and advances CA rotations. Runs for the lifetime of
    /// the agent.
    pub(crate) async fn run_renewal(self) {
        let mut delay = RETRY_MIN;
        loop {
            if let Err(error) = self.store_trusted_cas().await {
                log::error!("{error}");
            }
            self.verify_removal().await;
            let sleep = match self.time_to_renewal() {
                None => SLEEP_MAX,
                Some(Duration::ZERO) => match self.renew().await {
                    Ok(()) => {
                        *lock(&self.0.last_error) = None;
                        if self.time_to_renewal() != Some(Duration::ZERO) {
                            delay = RETRY_MIN;
                            continue;
                        }
                        // The signer's clock is weeks behind ours, so a new certificate is due at
                        // once. Back off, or we would request and store certificates in an endless
                        // loop.
                        delay = (delay * 2).min(SLEEP_MAX);
                        delay
                    }
                    // The node has left the swarm in the meantime.
                    Err(_) if self.membership().is_none() => SLEEP_MAX,
                    Err(error) => {
                        self.report_renewal_failure(&error);
                        delay = (delay * 2).min(RETRY_MAX);
                        delay
                    }
                },
                Some(left) => left.min(SLEEP_MAX),
            };
            let is_rotating = self.advance_rotation().await.unwrap_or_else(|error| {
                log::warn!("the rotation of the root certificate: {error}");
                true
            });
            let sleep = if is_rotating {
                sleep.min(ROTATION_POLL_INTERVAL)
            } else {
                sleep
            };
            let woken = async {
                let _ = self.0.renewal_wake.1.recv().await;
            };
            let timer = async {
                smol::Timer::after(sleep).await;
            };
            woken.or(timer).await;
        }
    }

    /// Handles a rejection of this node's certificate as expired by the node `by`. Triggers a
    /// renewal if that node is a manager.
    pub(crate) async fn handle_expiry_report(&self, by: &NodeId) {
        let Some(member) = self.membership() else {
            return;
        };
        let managers = self.known_managers(&member).await;
        let mut expiry = lock(&self.0.expiry);
        let is_early = expiry
            .renewed_at
            .is_some_and(|at| at.elapsed() < EXPIRY_RENEWAL_INTERVAL);
        if !is_early && !expiry.is_reported && managers.iter().any(|manager| manager.node == *by) {
            log::info!("manager {by} reports that this node's certificate has expired");
            expiry.is_reported = true;
            self.wake_renewal();
        }
    }

    /// Stores the currently trusted CA certificates in the membership record, if they changed.
    async fn store_trusted_cas(&self) -> Result<()> {
        let _guard = self.0.membership_lock.lock().await;
        let trusted = lock(&self.0.trust)
            .as_ref()
            .map(|trust| (trust.ca_certs_pem.clone(), trust.ca_crosses_pem.clone()))
            .filter(|(pems, _)| !pems.is_empty());
        let (Some((ca_certs_pem, ca_crosses_pem)), Some(member)) = (trusted, self.membership())
        else {
            return Ok(());
        };
        if ca_certs_pem == member.ca_certs_pem && ca_crosses_pem == member.ca_crosses_pem {
            return Ok(());
        }
        self.store_membership(Membership {
            ca_certs_pem,
            ca_crosses_pem,
            ..member
        })
        .await
    }

    /// Returns the time until renewal is due, or `None` if this node is not a member.
    fn time_to_renewal(&self) -> Option<Duration> {
        let member = self.membership().filter(|_| !self.is_removed())?;
        let Ok(certificate) = member.certificate() else {
            return Some(Duration::ZERO);
        };
        let is_other_role = self.desired_role(&certificate) != certificate.role;
        if is_other_role || !is_signed_by_current_ca(&member) || lock(&self.0.expiry).is_reported {
            return Some(Duration::ZERO);
        }
        let left = certificate.renew_at().saturating_sub(self.clock().now());
        Some(Duration::from_secs(left))
    }

    fn desired_role(&self, certificate: &Certificate) -> NodeRole {
        let trust = lock(&self.0.trust);
        trust.as_ref().map_or(certificate.role, |trust| trust.role)
    }

    fn report_renewal_failure(&self, error: &Error) {
        log::warn!("failed to renew this node's certificate: {error}; trying again");
        let is_expired = self
            .membership()
            .and_then(|member| member.certificate().ok())
            .is_some_and(|certificate| certificate.not_after <= self.clock().now());
        if is_expired {
            let message = format!(
                "this node's certificate has expired: {error}; the system time is {}: set \
                 the clock if that is wrong",
                skep_executor::now()
            );
            *lock(&self.0.last_error) = Some(message);
        }
    }

    async fn renew(&self) -> Result<()> {
        let member = self.membership();
        let member = member.ok_or_else(|| {
            Error::internal("cannot renew the certificate: this node is not a swarm member")
        })?;
        let certificate = member.certificate()?;
        let role = self.desired_role(&certificate);
        let is_expired = certificate.not_after <= self.clock().now();
        let state = read_ca_state(&self.0.engine).await;
        if role == NodeRole::Manager && state.as_ref().is_some_and(|state| state.is_leader) {
            return self
                .install_renewed(self.issue_own(member.addr).await?)
                .await;
        }
        match self.request_renewal(&member, role).await {
            Err(_) if is_expired && role == NodeRole::Manager && state.is_some() => {
                self.install_renewed(self.issue_own(member.addr).await?)
                    .await
            }
            done => done,
        }
    }

    /// Requests a new certificate from the managers. Handles this node's removal if they reply that
    /// it is no longer a member.
    pub(crate) async fn request_renewal(&self, member: &Membership, role: NodeRole) -> Result<()> {
        match self.request_certificate(member, role).await? {
            RenewalResponse::Admitted(admitted) => {
                self.install_renewed(admitted.into_membership(member.addr))
                    .await
            }
            RenewalResponse::NotAMember => {
                self.mark_removed().await;
                Ok(())
            }
        }
    }

    /// Tries each manager in turn.
    async fn request_certificate(
        &self,
        member: &Membership,
        role: NodeRole,
    ) -> Result<RenewalResponse> {
        let transport = self.transport();
        let transport = transport.ok_or_else(|| Error::unavailable("the port is not open"))?;
        let digests = ca_digests(&member.ca_certs_pem)?;
        let request = self.build_join_request(None, member.addr, role, Availability::Active)?;
        let managers = self.known_managers(member).await;
        let mut tried = BTreeSet::new();
        // Try every known address: without a valid certificate, this node gets no address updates.
        let addrs = managers
            .iter()
            .flat_map(|manager| transport.addresses(manager));
        let addrs: Vec<_> = addrs.filter(|addr| tried.insert(*addr)).collect();
        let mut last_error = Error::unavailable("no manager is known");
        for addr in addrs {
            match transport.join(addr, &digests, request.clone()).await {
                Ok(JoinDecision::Admitted(admitted)) => {
                    return Ok(RenewalResponse::Admitted(admitted));
                }
                Ok(JoinDecision::NotAMember) => return Ok(RenewalResponse::NotAMember),
                Ok(JoinDecision::Refused { reason, .. }) => last_error = Error::unavailable(reason),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }

    /// Returns the other managers: the current list first, then the list stored with the
    /// certificate.
    async fn known_managers(&self, member: &Membership) -> Vec<Contact> {
        let mut managers = self.0.engine.view(|view| view.managers()).await;
        managers.extend(member.managers.iter().cloned());
        let own = lock(&self.0.identity).node.clone();
        managers.retain(|manager| manager.node != own);
        managers
    }

    /// Builds a certificate request.
    pub(crate) fn build_join_request(
        &self,
        token: Option<String>,
        addr: SocketAddr,
        role: NodeRole,
        availability: Availability,
    ) -> Result<JoinRequest> {
        let payload = JoinPayload {
            description: self.description(),
            desired_role: role,
            is_relayed: false,
        };
        Ok(JoinRequest {
            token,
            csr: lock(&self.0.identity).key()?.csr()?,
            description: payload.encode()?,
            advertise: Some(addr),
            availability,
        })
    }

    /// Issues the first certificate of this manager in a new cluster.
    pub(crate) async fn issue_first_certificate(&self, addr: SocketAddr) -> Result<()> {
        let member = match (self.issue_own(addr).await, self.membership()) {
            // After `--force-new-cluster`, keep the old certificate if an external CA fails.
            (Err(error), Some(member)) => {
                log::warn!("{error}: this node keeps its certificate");
                let managers = require_ca_state(&self.0.engine).await?.known_managers;
                Membership {
                    addr,
                    managers,
                    ..member
                }
            }
            (issued, _) => issued?,
        };
        let _guard = self.0.membership_lock.lock().await;
        self.install_membership(member).await
    }

    /// Issues this manager's certificate from its own copy of the cluster state.
    async fn issue_own(&self, addr: SocketAddr) -> Result<Membership> {
        let state = require_ca_state(&self.0.engine).await?;
        let (cluster, role) = (state.cluster, NodeRole::Manager);
        let request = lock(&self.0.identity).key()?.csr()?;
        let validity = cluster.spec.ca_config.node_cert_expiry;
        // Sign locally if possible, so that an external CA outage cannot keep managers apart.
        let chain_pem = match cluster.ca_key_pem.is_empty() {
            true => self.issue(&cluster, &request, role, validity).await?,
            false => self.issue_locally(&cluster, &request, role, validity)?,
        };
        Ok(Membership {
            chain_pem,
            ca_certs_pem: cluster.ca_certs_pem(),
            ca_crosses_pem: cluster.ca_crosses_pem,
            cluster: cluster.id,
            addr,
            managers: state.known_managers,
        })
    }

    /// Installs a renewed certificate, unless this node left the swarm while it was being issued.
    async fn install_renewed(&self, member: Membership) -> Result<()> {
        let _guard = self.0.membership_lock.lock().await;
        let current = self.membership();
        if current.is_none_or(|current| current.cluster != member.cluster) {
            return Err(Error::conflict(
                "this node left its swarm during the certificate renewal",
            ));
        }
        self.install_membership(member).await
    }

    /// Installs the membership and notifies the engine. The caller must hold the `membership_lock` lock.
    async fn install_membership(&self, member: Membership) -> Result<()> {
        let role = member.certificate()?.role;
        self.store_membership(member).await?;
        {
            let mut expiry = lock(&self.0.expiry);
            if std::mem::take(&mut expiry.is_reported) {
                expiry.renewed_at = Some(Instant::now());
            }
        }
        log::info!("this node has another certificate, as {role:?}");
        self.send_input(Input::Certified(role)).await;
        Ok(())
    }
}

/// Returns whether the member's certificate was issued by the current signing CA, which is the
/// first in `ca_certs_pem`.
fn is_signed_by_current_ca(member: &Membership) -> bool {
    let digest_at = |pem: &str, nth: usize| {
        let chain = parse_pem_certs(pem).ok()?;
        chain.get(nth).map(digest)
    };
    let signer = member
        .ca_certs_pem
        .first()
        .and_then(|pem| digest_at(pem, 0));
    // With no known signing CA, there is no reason to renew.
    signer.is_none() || digest_at(&member.chain_pem, 1) == signer
}
