//! Renews this node's certificate. `skep_control::membership::renewal` decides when, and who issues
//! it. The same task stores the trusted CAs, checks for removal and advances a CA rotation.

use super::join_request::{JoinPayload, ca_digests};
use crate::swarm::{Swarm, lock};
use skep_base::clock::monotonic;
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, Input, View};
use skep_control::membership::renewal::{self, CertificateStatus, Issuer, RenewalOutcome};
use skep_control::membership::rotation;
use skep_model::{Availability, NodeId, NodeRole};
use skep_transport::identity::{Certificate, Clock, Membership, digest, parse_pem_certs};
use skep_transport::{Admission, JoinDecision, JoinRequest};
use smol::future::FutureExt as _;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The managers' response to a renewal request.
enum RenewalResponse {
    Admitted(Box<Admission>),
    NotAMember,
}

impl Swarm {
    pub(crate) fn clock(&self) -> Arc<Clock> {
        lock(&self.shared.identity).clock.clone()
    }

    /// Renews the certificate when it is due and advances CA rotations. Runs for the lifetime of
    /// the agent.
    pub(crate) async fn run_renewal(self) {
        loop {
            if let Err(error) = self.store_trusted_cas().await {
                log::error!("{error}");
            }
            self.verify_removal().await;
            self.renew_at_callers().await;
            let sleep = match self.time_to_renewal() {
                Some(Duration::ZERO) => {
                    let outcome = self.attempt_renewal().await;
                    lock(&self.shared.renewal).on_attempt(outcome)
                }
                left => renewal::idle_sleep(left),
            };
            if sleep.is_zero() {
                continue;
            }
            let is_rotating = self
                .shared
                .ca
                .advance_rotation()
                .await
                .unwrap_or_else(|error| {
                    log::warn!("the rotation of the root certificate: {error}");
                    true
                });
            let sleep = if is_rotating {
                sleep.min(rotation::POLL_INTERVAL)
            } else {
                sleep
            };
            let woken = async {
                let _ = self.shared.renewal_wake.1.recv().await;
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
        if lock(&self.shared.renewal).on_expiry_report(monotonic(), by, &managers) {
            log::info!("manager {by} reports that this node's certificate has expired");
            self.wake_renewal();
        } else if self.time_to_renewal() == Some(Duration::ZERO)
            && self.shared.engine.view(|view| view.is_leader()).await
        {
            // That node's certificate has advanced the clock, which a restored manager may lack.
            self.wake_renewal();
        }
    }

    /// Handles a rejection of this node's certificate as expired by an unidentified caller.
    pub(crate) async fn handle_caller_report(&self, from: SocketAddr) {
        // The leader itself calls when its clock has stepped, while its old connection lives on.
        let leader = self.shared.engine.view(|view| view.leader()).await;
        let has_other_leader = leader
            .zip(self.transport())
            .is_some_and(|(leader, transport)| !transport.addresses(&leader).contains(&from));
        if lock(&self.shared.renewal).on_caller_report(monotonic(), from, has_other_leader) {
            self.wake_renewal();
        }
    }

    /// Asks those callers for a certificate. The handshake fails unless one is a manager.
    async fn renew_at_callers(&self) {
        let callers = lock(&self.shared.renewal).take_callers();
        for addr in callers {
            match self.renew_at(addr).await {
                Ok(()) => {
                    *lock(&self.shared.last_error) = None;
                    return lock(&self.shared.renewal).on_issued_by_caller(monotonic());
                }
                Err(error) => log::debug!("no certificate from {addr}: {error}"),
            }
        }
    }

    async fn renew_at(&self, addr: SocketAddr) -> Result<()> {
        let Some(transport) = self.transport() else {
            return Err(Error::unavailable("the port is not open"));
        };
        let Some(member) = self.membership() else {
            return Err(Error::unavailable("the port is not open"));
        };
        let role = self.desired_role(&member.certificate()?);
        let request = self.build_join_request(None, member.addr, role, Availability::Active)?;
        let digests = ca_digests(&member.ca_certs_pem)?;
        match transport.join(addr, &digests, request).await? {
            JoinDecision::Admitted(it) => {
                self.install_renewed(it.into_membership(member.addr)).await
            }
            JoinDecision::Refused { reason, .. } => Err(Error::unavailable(reason)),
            JoinDecision::NotAMember => Err(Error::unavailable("it does not know this node")),
        }
    }

    /// Stores the currently trusted CA certificates in the membership record, if they changed.
    async fn store_trusted_cas(&self) -> Result<()> {
        let _guard = self.shared.membership_lock.lock().await;
        let trusted = lock(&self.shared.trust)
            .as_ref()
            .map(|trust| (trust.ca_certs_pem.clone(), trust.ca_crosses_pem.clone()))
            .filter(|(pems, _)| !pems.is_empty());
        let Some((ca_certs_pem, ca_crosses_pem)) = trusted else {
            return Ok(());
        };
        let Some(member) = self.membership() else {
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
        if self.clock().is_doubted() {
            return Some(Duration::ZERO);
        }
        let status = CertificateStatus {
            role: certificate.role,
            renew_at: certificate.renew_at(),
            is_from_current_ca: is_signed_by_current_ca(&member),
        };
        let now = self.clock().now();
        let role = self.desired_role(&certificate);
        Some(lock(&self.shared.renewal).time_to_renewal(now, status, role))
    }

    fn desired_role(&self, certificate: &Certificate) -> NodeRole {
        let trust = lock(&self.shared.trust);
        trust.as_ref().map_or(certificate.role, |trust| trust.role)
    }

    async fn attempt_renewal(&self) -> RenewalOutcome {
        match self.renew().await {
            Ok(()) => {
                *lock(&self.shared.last_error) = None;
                match self.time_to_renewal() {
                    Some(Duration::ZERO) => RenewalOutcome::StillDue,
                    _ => RenewalOutcome::Renewed,
                }
            }
            Err(_) if self.membership().is_none() => RenewalOutcome::LeftSwarm,
            Err(error) => {
                self.report_renewal_failure(&error);
                RenewalOutcome::Failed
            }
        }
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
            *lock(&self.shared.last_error) = Some(message);
        }
    }

    async fn renew(&self) -> Result<()> {
        let member = self.membership();
        let member = member.ok_or_else(|| {
            Error::internal("cannot renew the certificate: this node is not a swarm member")
        })?;
        let certificate = member.certificate()?;
        let role = self.desired_role(&certificate);
        // Managers that disagree about the time may be unable to elect a leader.
        let is_expired = certificate.not_after <= self.clock().now() || self.clock().is_doubted();
        let choose = move |view: View<'_>| Issuer::choose(view, role, is_expired);
        match self.shared.engine.view(choose).await {
            Issuer::ThisNode => {}
            Issuer::Managers => return self.request_renewal(&member, role).await,
            Issuer::ManagersThenThisNode => {
                if self.request_renewal(&member, role).await.is_ok() {
                    return Ok(());
                }
            }
        }
        let issued = self.shared.ca.issue_own(member.addr).await?;
        self.install_renewed(issued).await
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
        if addrs.is_empty() {
            return Err(Error::unavailable("no manager is known"));
        }
        // The last address is the oldest, and its silence must not hide why a live manager refuses.
        let mut failures = Vec::new();
        for addr in addrs {
            match transport.join(addr, &digests, request.clone()).await {
                Ok(JoinDecision::Admitted(admitted)) => {
                    return Ok(RenewalResponse::Admitted(admitted));
                }
                Ok(JoinDecision::NotAMember) => return Ok(RenewalResponse::NotAMember),
                Ok(JoinDecision::Refused { reason, .. }) => {
                    failures.push(format!("manager at {addr}: {reason}"))
                }
                Err(error) => failures.push(Error::from(error).message),
            }
        }
        Err(Error::unavailable(failures.join("; ")))
    }

    /// Returns the other managers: the current list first, then the list stored with the
    /// certificate.
    async fn known_managers(&self, member: &Membership) -> Vec<Contact> {
        let mut managers = self.shared.engine.view(|view| view.managers()).await;
        managers.extend(member.managers.iter().cloned());
        let own = lock(&self.shared.identity).node.clone();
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
            csr: lock(&self.shared.identity).key()?.csr()?,
            description: payload.encode()?,
            advertise: Some(addr),
            availability,
        })
    }

    /// Issues the first certificate of this manager in a new cluster.
    pub(crate) async fn issue_first_certificate(&self, addr: SocketAddr) -> Result<()> {
        let member = match (self.shared.ca.issue_own(addr).await, self.membership()) {
            // After `--force-new-cluster`, keep the old certificate if an external CA fails.
            (Err(error), Some(member)) => {
                log::warn!("{error}: this node keeps its certificate");
                let managers = self.shared.ca.require_state().await?.known_managers;
                Membership {
                    addr,
                    managers,
                    ..member
                }
            }
            (issued, _) => issued?,
        };
        let _guard = self.shared.membership_lock.lock().await;
        self.install_membership(member).await
    }

    /// Installs a renewed certificate, unless this node left the swarm while it was being issued.
    async fn install_renewed(&self, member: Membership) -> Result<()> {
        let _guard = self.shared.membership_lock.lock().await;
        let current = self.membership();
        let Some(current) = current.filter(|current| current.cluster == member.cluster) else {
            return Err(Error::conflict(
                "this node left its swarm during the certificate renewal",
            ));
        };
        self.clock()
            .follow_issuer(member.certificate()?.signed_at());
        // The address may have changed during the request.
        let addr = current.addr;
        self.install_membership(Membership { addr, ..member }).await
    }

    /// Installs the membership and notifies the engine. The caller must hold `membership_lock`.
    pub(super) async fn install_membership(&self, member: Membership) -> Result<()> {
        let role = member.certificate()?.role;
        self.store_membership(member).await?;
        lock(&self.shared.renewal).on_installed(monotonic());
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
