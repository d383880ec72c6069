//! Decides when a node renews its certificate, who issues it, and how long to wait after a failure.
//!
//! A certificate is renewed well before it expires, when the desired role changes, and when the
//! signing CA changes. A node without an RTC does not know how long it was off, so it also trusts a
//! manager that rejects its certificate as expired.

use crate::view::View;
use crate::wire::Contact;
use skep_model::{Millis, NodeId, NodeRole};
use std::net::SocketAddr;
use std::time::Duration;

/// Maximum sleep while waiting for the renewal time, because the wall clock can jump.
const SLEEP_MAX: Duration = Duration::from_secs(3600);
/// Base of the retry delay. It doubles with each failure, including the first.
const RETRY_MIN: Duration = Duration::from_millis(500);
/// Maximum retry delay. Half of the managers may be down for a long time, but retries are cheap.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Minimum time between renewals triggered by a manager's expiry report, in ms. A manager whose
/// clock is years ahead rejects every certificate.
const EXPIRY_RENEWAL_INTERVAL_MS: u64 = 3_600_000;
/// Maximum number of addresses that wait to be tried for a renewal.
const CALLERS_MAX: usize = 8;

/// Returns how long to sleep before the next check, given the time until a renewal is due. `None`
/// means that the node has no certificate to renew.
pub fn idle_sleep(time_to_renewal: Option<Duration>) -> Duration {
    time_to_renewal.map_or(SLEEP_MAX, |left| left.min(SLEEP_MAX))
}

/// The properties of a node's certificate that determine its renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateStatus {
    pub role: NodeRole,
    /// When it is due for renewal, in seconds since 1970.
    pub renew_at: u64,
    /// Whether its issuer is the cluster's current signing CA, as far as the node knows.
    pub is_from_current_ca: bool,
}

/// Who issues a node's next certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issuer {
    /// The leader issues its own certificate.
    ThisNode,
    /// Other nodes request one from the managers, even if theirs expired while they were off.
    Managers,
    /// A manager whose certificate has expired, and that cannot get a new one from another manager,
    /// issues one from its own copy of the cluster state. Peers would otherwise reject it.
    ManagersThenThisNode,
}

impl Issuer {
    /// Chooses the issuer of a certificate with `role`. `is_expired` describes the current one.
    pub fn choose(view: View<'_>, role: NodeRole, is_expired: bool) -> Self {
        let may_sign = role == NodeRole::Manager && view.is_manager();
        match may_sign {
            true if view.is_leader() => Self::ThisNode,
            true if is_expired => Self::ManagersThenThisNode,
            _ => Self::Managers,
        }
    }
}

/// How an attempt to renew ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalOutcome {
    /// No further renewal is due.
    Renewed,
    /// The new certificate is due at once, as happens if the signer's clock is weeks behind.
    StillDue,
    Failed,
    /// The node left its swarm during the attempt.
    LeftSwarm,
}

/// A node's renewal state: the retry delay and the managers' expiry reports.
#[derive(Debug)]
pub struct RenewalSchedule {
    retry_delay: Duration,
    /// Whether a manager has reported the current certificate as expired.
    is_reported_expired: bool,
    /// When such a report last led to a renewal.
    report_handled_at: Option<Millis>,
    /// The addresses of unidentified callers that rejected the certificate as expired.
    callers: Vec<SocketAddr>,
}

impl Default for RenewalSchedule {
    fn default() -> Self {
        Self {
            retry_delay: RETRY_MIN,
            is_reported_expired: false,
            report_handled_at: None,
            callers: Vec::new(),
        }
    }
}

impl RenewalSchedule {
    /// Returns the time until `certificate` must be renewed, which is zero if it is due.
    /// `unix_time` is the node's wall clock, in seconds since 1970.
    pub fn time_to_renewal(
        &self,
        unix_time: u64,
        certificate: CertificateStatus,
        desired_role: NodeRole,
    ) -> Duration {
        let is_outdated = certificate.role != desired_role || !certificate.is_from_current_ca;
        if is_outdated || self.is_reported_expired {
            return Duration::ZERO;
        }
        Duration::from_secs(certificate.renew_at.saturating_sub(unix_time))
    }

    /// Records the outcome of an attempt, and returns how long to sleep before the next check.
    pub fn on_attempt(&mut self, outcome: RenewalOutcome) -> Duration {
        let delay_max = match outcome {
            RenewalOutcome::Renewed => {
                self.retry_delay = RETRY_MIN;
                return Duration::ZERO;
            }
            RenewalOutcome::LeftSwarm => return SLEEP_MAX,
            // Without a backoff, the node would request and store certificates in an endless loop.
            RenewalOutcome::StillDue => SLEEP_MAX,
            RenewalOutcome::Failed => RETRY_MAX,
        };
        self.retry_delay = (self.retry_delay * 2).min(delay_max);
        self.retry_delay
    }

    /// Records that the peer `by` rejected the certificate as expired. Returns true if that makes a
    /// renewal due, which only one of the `managers` can cause.
    pub fn on_expiry_report(&mut self, now: Millis, by: &NodeId, managers: &[Contact]) -> bool {
        let is_early = self.is_early(now);
        let is_manager = managers.iter().any(|manager| manager.node == *by);
        let is_accepted = is_manager && !is_early && !self.is_reported_expired;
        self.is_reported_expired |= is_accepted;
        is_accepted
    }

    /// Records that a caller at `from` rejected the certificate as expired, before it identified
    /// itself. It may be a manager that was restored at a new address, and a node with an expired
    /// certificate has no other way to learn of that. Returns true if the node should ask it.
    pub fn on_caller_report(&mut self, now: Millis, from: SocketAddr, has_leader: bool) -> bool {
        let has_room = self.callers.len() < CALLERS_MAX && !self.callers.contains(&from);
        let is_accepted = has_room && !has_leader && !self.is_early(now);
        self.callers.extend(is_accepted.then_some(from));
        is_accepted
    }

    /// Returns the addresses to ask for a certificate, each of them once.
    pub fn take_callers(&mut self) -> Vec<SocketAddr> {
        std::mem::take(&mut self.callers)
    }

    /// Records that one of the callers has issued a certificate.
    pub fn on_issued_by_caller(&mut self, now: Millis) {
        self.callers.clear();
        self.report_handled_at = Some(now);
    }

    fn is_early(&self, now: Millis) -> bool {
        let handled_at = self.report_handled_at;
        handled_at.is_some_and(|at| now.since(at) < EXPIRY_RENEWAL_INTERVAL_MS)
    }

    /// Records that the node has stored a new certificate.
    pub fn on_installed(&mut self, now: Millis) {
        if std::mem::take(&mut self.is_reported_expired) {
            self.report_handled_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use NodeRole::{Manager, Worker};
    use RenewalOutcome::*;

    const VALID: CertificateStatus = CertificateStatus {
        role: Worker,
        renew_at: 1_000,
        is_from_current_ca: true,
    };

    #[test]
    fn a_renewal_is_due_at_its_time_or_for_another_role_or_ca() {
        let schedule = RenewalSchedule::default();
        let left = |now, status, role| schedule.time_to_renewal(now, status, role).as_secs();
        let from_old_ca = CertificateStatus {
            is_from_current_ca: false,
            ..VALID
        };
        assert_eq!(left(400, VALID, Worker), 600);
        assert_eq!(left(2_000, VALID, Worker), 0);
        assert_eq!(left(400, VALID, Manager), 0);
        assert_eq!(left(400, from_old_ca, Worker), 0);
        assert_eq!(idle_sleep(Some(SLEEP_MAX * 2)), SLEEP_MAX);
    }

    #[test]
    fn the_delay_doubles_up_to_its_limit_and_a_success_resets_it() {
        let mut schedule = RenewalSchedule::default();
        let mut delay = |outcome| schedule.on_attempt(outcome).as_secs();
        assert_eq!([Failed; 8].map(&mut delay), [1, 2, 4, 8, 16, 32, 60, 60]);
        let delays = [StillDue; 7].map(&mut delay);
        assert_eq!(delays, [120, 240, 480, 960, 1920, 3600, 3600]);
        assert_eq!([Renewed, LeftSwarm, Failed].map(delay), [0, 3600, 1]);
    }

    #[test]
    fn only_a_managers_expiry_report_counts_and_once_an_hour() {
        let mut schedule = RenewalSchedule::default();
        let manager = NodeId::from("m1");
        let managers = [Contact {
            node: manager.clone(),
            addr: ([10, 0, 0, 1], 2377).into(),
        }];
        assert!(!schedule.on_expiry_report(Millis(0), &"w1".into(), &managers));
        assert!(schedule.on_expiry_report(Millis(0), &manager, &managers));
        assert!(!schedule.on_expiry_report(Millis(0), &manager, &managers));
        assert!(schedule.time_to_renewal(0, VALID, Worker).is_zero());
        schedule.on_installed(Millis(1));
        assert!(!schedule.on_expiry_report(Millis(3_600_000), &manager, &managers));
        assert!(!schedule.time_to_renewal(0, VALID, Worker).is_zero());
        assert!(schedule.on_expiry_report(Millis(3_600_001), &manager, &managers));
    }

    #[test]
    fn callers_are_asked_only_without_a_leader_and_within_limits() {
        let mut schedule = RenewalSchedule::default();
        let addr = |port| SocketAddr::from(([192, 0, 2, 1], port));
        assert!(!schedule.on_caller_report(Millis(1), addr(1), true));
        for port in [1, 1].into_iter().chain(2..100) {
            schedule.on_caller_report(Millis(1), addr(port), false);
        }
        let first: Vec<_> = (1..).take(CALLERS_MAX).map(addr).collect();
        assert_eq!(schedule.take_callers(), first);
        schedule.on_issued_by_caller(Millis(0));
        assert!(!schedule.on_caller_report(Millis(1), addr(1), false));
        let later = Millis(EXPIRY_RENEWAL_INTERVAL_MS);
        assert!(schedule.on_caller_report(later, addr(1), false));
    }
}
