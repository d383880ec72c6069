//! Renews this node's certificate: well before it expires, when the desired role changes, and when
//! the signing CA changes.
//!
//! The leader issues its own certificate. All other nodes request one from the managers, even if
//! theirs expired while they were off. A manager whose certificate has expired, and that cannot get
//! a new one from another manager, issues one from its own copy of the cluster state, because peers
//! would otherwise reject it. A node without an RTC does not know how long it was off, so it trusts
//! a manager that rejects its certificate as expired.

use super::join_request::{About, digests};
use super::{Swarm, lock};
use crate::error::{Error, Result};
use crate::identity::{Certificate, Clock, Membership, certificates, digest};
use crate::transport::{Admitted, JoinAnswer, JoinAsk};
use skep_control::engine::{Contact, Input};
use skep_control::model::{Availability, Cluster, NodeId, NodeRole, TlsDescription};
use smol::future::FutureExt as _;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::super::engine_loop::Spine;

/// Maximum sleep while waiting for the renewal time, because the clock can jump.
const SLEEP_MAX: Duration = Duration::from_secs(3600);
/// Poll interval during a CA rotation, to check which nodes have a certificate from the new root.
const ROTATION_LOOK: Duration = Duration::from_millis(500);
/// Initial retry delay. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(500);
/// Maximum retry delay. Half of the managers may be down for a long time, but retries are cheap.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Minimum time between renewals triggered by a manager's expiry report. A manager whose clock is
/// years ahead rejects every certificate.
const HEED_EVERY: Duration = Duration::from_secs(3600);

/// Tracks reports from managers that this node's certificate has expired.
#[derive(Default)]
pub(super) struct Expiry {
    /// Whether a manager has reported the certificate as expired.
    is_said: bool,
    /// When such a report last led to a renewal.
    heeded: Option<Instant>,
}

/// A copy of the parts of a manager's cluster state that certificate handling needs.
pub(super) struct Tables {
    pub(super) cluster: Cluster,
    pub(super) managers: Vec<Contact>,
    pub(super) leads: bool,
    /// The TLS information of every node.
    pub(super) certified: Vec<TlsDescription>,
}

/// The managers' response to a renewal request.
enum Asked {
    Admitted(Box<Admitted>),
    NotAMember,
}

/// Reads `Tables` from the cluster state. Returns `None` if this node is not a manager.
pub(super) async fn tables(spine: &Spine) -> Option<Tables> {
    spine
        .view(|view| {
            Some(Tables {
                cluster: view.managed().ok()?.clone(),
                managers: view.managers(),
                leads: view.is_leader(),
                certified: view
                    .state()
                    .nodes()
                    .map(|node| node.description.tls.clone())
                    .collect(),
            })
        })
        .await
}

/// Like `tables`, but fails if this node is not a manager.
pub(super) async fn managed(spine: &Spine) -> Result<Tables> {
    let tables = tables(spine).await;
    tables.ok_or_else(|| Error::unavailable("this node is not a swarm manager"))
}

impl Swarm {
    pub(super) fn clock(&self) -> Arc<Clock> {
        lock(&self.0.identity).clock.clone()
    }

    /// Renews the certificate when it is due and advances CA rotations. Runs for the lifetime of
    /// the agent.
    pub(super) async fn keep_certified(self) {
        let mut pause = RETRY_MIN;
        loop {
            if let Err(error) = self.believe().await {
                log::error!("{error}");
            }
            self.settle_doubt().await;
            let sleep = match self.due() {
                None => SLEEP_MAX,
                Some(Duration::ZERO) => match self.renew().await {
                    Ok(()) => {
                        *lock(&self.0.trouble) = None;
                        if self.due() != Some(Duration::ZERO) {
                            pause = RETRY_MIN;
                            continue;
                        }
                        // The signer's clock is weeks behind ours, so a new certificate is due at
                        // once. Back off, or we would request and store certificates in an endless
                        // loop.
                        pause = (pause * 2).min(SLEEP_MAX);
                        pause
                    }
                    // The node has left the swarm in the meantime.
                    Err(_) if self.member().is_none() => SLEEP_MAX,
                    Err(error) => {
                        self.not_renewed(&error);
                        pause = (pause * 2).min(RETRY_MAX);
                        pause
                    }
                },
                Some(left) => left.min(SLEEP_MAX),
            };
            let is_rotating = self.go_on_rotating().await.unwrap_or_else(|error| {
                log::warn!("the rotation of the root certificate: {error}");
                true
            });
            let sleep = if is_rotating {
                sleep.min(ROTATION_LOOK)
            } else {
                sleep
            };
            let news = async {
                let _ = self.0.news.1.recv().await;
            };
            let timer = async {
                smol::Timer::after(sleep).await;
            };
            news.or(timer).await;
        }
    }

    /// Handles a rejection of this node's certificate as expired by the node `by`. Triggers a
    /// renewal if that node is a manager.
    pub(super) async fn hear_of_expiry(&self, by: &NodeId) {
        let Some(member) = self.member() else { return };
        let managers = self.managers(&member).await;
        let mut expiry = lock(&self.0.expiry);
        let is_early = expiry.heeded.is_some_and(|at| at.elapsed() < HEED_EVERY);
        if !is_early && !expiry.is_said && managers.iter().any(|it| it.node == *by) {
            log::info!("manager {by} reports that this node's certificate has expired");
            expiry.is_said = true;
            self.ring();
        }
    }

    /// Stores the currently trusted CA certificates in the membership record, if they changed.
    async fn believe(&self) -> Result<()> {
        let _turn = self.0.turn.lock().await;
        let trusted = lock(&self.0.trust)
            .as_ref()
            .map(|trust| (trust.ca_certs_pem.clone(), trust.ca_crosses_pem.clone()))
            .filter(|(pems, _)| !pems.is_empty());
        let (Some((ca_certs_pem, ca_crosses_pem)), Some(member)) = (trusted, self.member()) else {
            return Ok(());
        };
        if ca_certs_pem == member.ca_certs_pem && ca_crosses_pem == member.ca_crosses_pem {
            return Ok(());
        }
        self.enter(Membership {
            ca_certs_pem,
            ca_crosses_pem,
            ..member
        })
        .await
    }

    /// Returns the time until renewal is due, or `None` if this node is not a member.
    fn due(&self) -> Option<Duration> {
        let member = self.member().filter(|_| !self.is_removed())?;
        let Ok(certificate) = member.certificate() else {
            return Some(Duration::ZERO);
        };
        let is_other_role = self.wanted(&certificate) != certificate.role;
        if is_other_role || !is_of_signer(&member) || lock(&self.0.expiry).is_said {
            return Some(Duration::ZERO);
        }
        let left = certificate.renew_at().saturating_sub(self.clock().now());
        Some(Duration::from_secs(left))
    }

    fn wanted(&self, certificate: &Certificate) -> NodeRole {
        let trust = lock(&self.0.trust);
        trust.as_ref().map_or(certificate.role, |trust| trust.role)
    }

    fn not_renewed(&self, error: &Error) {
        log::warn!("failed to renew this node's certificate: {error}; trying again");
        let has_run_out = self
            .member()
            .and_then(|member| member.certificate().ok())
            .is_some_and(|certificate| certificate.not_after <= self.clock().now());
        if has_run_out {
            let message = format!(
                "this node's certificate has expired: {error}; the system time is {}: set \
                 the clock if that is wrong",
                crate::executor::now()
            );
            *lock(&self.0.trouble) = Some(message);
        }
    }

    async fn renew(&self) -> Result<()> {
        let member = self.member();
        let member = member.ok_or_else(|| {
            Error::internal("cannot renew the certificate: this node is not a swarm member")
        })?;
        let certificate = member.certificate()?;
        let role = self.wanted(&certificate);
        let has_run_out = certificate.not_after <= self.clock().now();
        let tables = tables(&self.0.spine).await;
        if role == NodeRole::Manager && tables.as_ref().is_some_and(|tables| tables.leads) {
            return self.renewed(self.issue_own(member.addr).await?).await;
        }
        match self.ask_for(&member, role).await {
            Err(_) if has_run_out && role == NodeRole::Manager && tables.is_some() => {
                self.renewed(self.issue_own(member.addr).await?).await
            }
            done => done,
        }
    }

    /// Requests a new certificate from the managers. Handles this node's removal if they reply that
    /// it is no longer a member.
    pub(super) async fn ask_for(&self, member: &Membership, role: NodeRole) -> Result<()> {
        match self.ask_managers(member, role).await? {
            Asked::Admitted(admitted) => self.renewed(admitted.membership(member.addr)).await,
            Asked::NotAMember => {
                self.hear_of_removal().await;
                Ok(())
            }
        }
    }

    /// Tries each manager in turn.
    async fn ask_managers(&self, member: &Membership, wants: NodeRole) -> Result<Asked> {
        let transport = self.transport();
        let transport = transport.ok_or_else(|| Error::unavailable("the port is not open"))?;
        let digests = digests(&member.ca_certs_pem)?;
        let ask = self.ask(None, member.addr, wants, Availability::Active)?;
        let managers = self.managers(member).await;
        let mut asked = BTreeSet::new();
        // Try every known address: without a valid certificate, this node gets no address updates.
        let places = managers.iter().flat_map(|it| transport.places(it));
        let places: Vec<_> = places.filter(|place| asked.insert(*place)).collect();
        let mut last = Error::unavailable("no manager is known");
        for place in places {
            match transport.join(place, &digests, ask.clone()).await {
                Ok(JoinAnswer::Admitted(admitted)) => return Ok(Asked::Admitted(admitted)),
                Ok(JoinAnswer::NotAMember) => return Ok(Asked::NotAMember),
                Ok(JoinAnswer::Refused { reason, .. }) => last = Error::unavailable(reason),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Returns the other managers: the current list first, then the list stored with the
    /// certificate.
    async fn managers(&self, member: &Membership) -> Vec<Contact> {
        let mut managers = self.0.spine.view(|view| view.managers()).await;
        managers.extend(member.managers.iter().cloned());
        let own = lock(&self.0.identity).node.clone();
        managers.retain(|manager| manager.node != own);
        managers
    }

    /// Builds a certificate request.
    pub(super) fn ask(
        &self,
        token: Option<String>,
        addr: SocketAddr,
        wants: NodeRole,
        availability: Availability,
    ) -> Result<JoinAsk> {
        let about = About {
            description: self.about(),
            wants,
            is_relayed: false,
        };
        Ok(JoinAsk {
            token,
            request: lock(&self.0.identity).key()?.request()?,
            description: about.encode()?,
            advertise: Some(addr),
            availability,
        })
    }

    /// Issues the first certificate of this manager in a new cluster.
    pub(super) async fn certify_itself(&self, addr: SocketAddr) -> Result<()> {
        let member = match (self.issue_own(addr).await, self.member()) {
            // After `--force-new-cluster`, keep the old certificate if an external CA fails.
            (Err(error), Some(member)) => {
                log::warn!("{error}: this node keeps its certificate");
                let managers = managed(&self.0.spine).await?.managers;
                Membership {
                    addr,
                    managers,
                    ..member
                }
            }
            (issued, _) => issued?,
        };
        let _turn = self.0.turn.lock().await;
        self.take(member).await
    }

    /// Issues this manager's certificate from its own copy of the cluster state.
    async fn issue_own(&self, addr: SocketAddr) -> Result<Membership> {
        let tables = managed(&self.0.spine).await?;
        let (cluster, role) = (tables.cluster, NodeRole::Manager);
        let request = lock(&self.0.identity).key()?.request()?;
        let life = cluster.spec.ca_config.node_cert_expiry;
        // Sign locally if possible, so that an external CA outage cannot keep managers apart.
        let chain_pem = match cluster.ca_key_pem.is_empty() {
            true => self.issue(&cluster, &request, role, life).await?,
            false => self.issue_here(&cluster, &request, role, life)?,
        };
        Ok(Membership {
            chain_pem,
            ca_certs_pem: cluster.ca_certs_pem(),
            ca_crosses_pem: cluster.ca_crosses_pem,
            cluster: cluster.id,
            addr,
            managers: tables.managers,
        })
    }

    /// Installs a renewed certificate, unless this node left the swarm while it was being issued.
    async fn renewed(&self, member: Membership) -> Result<()> {
        let _turn = self.0.turn.lock().await;
        let now = self.member();
        if now.is_none_or(|now| now.cluster != member.cluster) {
            return Err(Error::conflict(
                "this node left its swarm during the certificate renewal",
            ));
        }
        self.take(member).await
    }

    /// Installs the membership and notifies the engine. The caller must hold the `turn` lock.
    async fn take(&self, member: Membership) -> Result<()> {
        let role = member.certificate()?.role;
        self.enter(member).await?;
        {
            let mut expiry = lock(&self.0.expiry);
            if std::mem::take(&mut expiry.is_said) {
                expiry.heeded = Some(Instant::now());
            }
        }
        log::info!("this node has another certificate, as {role:?}");
        self.tell(Input::Certified(role)).await;
        Ok(())
    }
}

/// Returns whether the member's certificate was issued by the current signing CA, which is the
/// first in `ca_certs_pem`.
fn is_of_signer(member: &Membership) -> bool {
    let of = |pem: &str, nth: usize| {
        let chain = certificates(pem).ok()?;
        chain.get(nth).map(digest)
    };
    let signer = member.ca_certs_pem.first().and_then(|pem| of(pem, 0));
    // With no known signing CA, there is no reason to renew.
    signer.is_none() || of(&member.chain_pem, 1) == signer
}
