//! Coordinates image pulls: when many nodes need the same image, one pulls it from the registry and
//! the others download it from that node.
//!
//! The leader keeps this state in memory, so an image may be pulled twice after a leader change.
//!
//! Invariant: no node waits for a puller that has failed, stopped reporting or is too slow. A node
//! gets the pull lease only once, whatever it reports.

use serde::{Deserialize, Serialize};
use skep_model::{Millis, NodeId};
use std::collections::BTreeMap;

/// Interval at which pulling and waiting nodes report, in milliseconds.
pub const REPORT_INTERVAL_MS: u64 = 2_000;
/// Other nodes stop waiting for a puller that has not reported for this long.
const SILENCE_TIMEOUT_MS: u64 = 5 * REPORT_INTERVAL_MS;
/// How long a silent puller's lease is remembered.
const PULLING_TTL_MS: u64 = 6 * SILENCE_TIMEOUT_MS;
/// How long a failure is remembered, so that every waiting node learns of it.
const FAILED_TTL_MS: u64 = 3 * REPORT_INTERVAL_MS;
/// How long later requesters are directed to a node that has the image.
const DONE_TTL_MS: u64 = 60_000;
/// After this long, the lease passes to the next node.
const LEASE_MS: u64 = 1_800_000;
/// Limits on tracked images and on the length of their names in bytes. Pulls beyond them are not
/// coordinated.
const IMAGES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 1024;

/// A node's reported progress with an image that no peer had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullStatus {
    /// The node is pulling the image or is about to.
    Wants,
    Has,
    Failed,
}

/// The leader's instruction to a node that needs the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullDirective {
    Pull,
    /// Wait, because another node is pulling it.
    Wait,
    /// Download it from a node that has it.
    Take,
}

#[derive(Debug)]
struct PullLease {
    node: NodeId,
    since: Millis,
    status: PullStatus,
    reported_at: Millis,
}

impl PullLease {
    fn new(now: Millis, node: &NodeId, status: PullStatus) -> Self {
        Self {
            node: node.clone(),
            since: now,
            status,
            reported_at: now,
        }
    }

    fn is_expired(&self, now: Millis) -> bool {
        let ttl = match self.status {
            PullStatus::Wants => PULLING_TTL_MS,
            PullStatus::Has => DONE_TTL_MS,
            PullStatus::Failed => FAILED_TTL_MS,
        };
        self.reported_at.plus(ttl) <= now
    }

    /// Returns the instruction for any other node that needs the image.
    fn directive_for_others(&self, now: Millis) -> PullDirective {
        let is_silent = self.reported_at.plus(SILENCE_TIMEOUT_MS) <= now;
        let is_slow = self.since.plus(LEASE_MS) <= now;
        match self.status {
            PullStatus::Wants if !is_silent && !is_slow => PullDirective::Wait,
            PullStatus::Wants | PullStatus::Failed => PullDirective::Pull,
            PullStatus::Has => PullDirective::Take,
        }
    }
}

/// The registry pulls in progress, by image.
#[derive(Debug, Default)]
pub struct PullCoordinator {
    leases: BTreeMap<String, PullLease>,
}

impl PullCoordinator {
    /// Records a node's progress with an image and returns its instruction. The `image` key
    /// includes everything else that must match for another node's copy to be usable.
    ///
    /// A node that is not to run the image cannot make others wait. Otherwise a compromised node
    /// could block any image.
    pub fn hear(
        &mut self,
        now: Millis,
        from: &NodeId,
        image: &str,
        status: PullStatus,
        has_task: bool,
    ) -> PullDirective {
        self.leases.retain(|_, pull| !pull.is_expired(now));
        // Accept a failure report anyway: losing the task may be why the pull failed.
        if !has_task && status != PullStatus::Failed {
            return PullDirective::Pull;
        }
        let Some(pull) = self.leases.get_mut(image) else {
            let fits = self.leases.len() < IMAGES_MAX && image.len() <= NAME_BYTES_MAX;
            if fits && status == PullStatus::Wants {
                self.leases
                    .insert(image.to_owned(), PullLease::new(now, from, status));
            }
            return PullDirective::Pull;
        };
        if pull.node != *from {
            let directive = pull.directive_for_others(now);
            let is_next = pull.status == status
                && status == PullStatus::Wants
                && directive == PullDirective::Pull;
            // A node may have started pulling under a previous leader and finish first.
            if is_next || status == PullStatus::Has {
                *pull = PullLease::new(now, from, status);
            }
            return directive;
        }
        // A retry after a failure must not make the others wait again.
        if (pull.status, status) != (PullStatus::Failed, PullStatus::Wants) {
            pull.status = status;
            pull.reported_at = now;
        }
        PullDirective::Pull
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that all need the same image.
    #[derive(Default)]
    struct Nodes {
        coordinator: PullCoordinator,
    }

    impl Nodes {
        fn report(&mut self, now: u64, node: &str, status: PullStatus) -> PullDirective {
            let node = NodeId::from(node);
            self.coordinator
                .hear(Millis(now), &node, "web:1", status, true)
        }

        fn request(&mut self, now: u64, node: &str) -> PullDirective {
            self.report(now, node, PullStatus::Wants)
        }
    }

    /// Two nodes request an image in turn. The first then reports `status`, and the second asks
    /// again after `later` milliseconds. Returns the three instructions.
    fn directives(status: Option<PullStatus>, later: u64) -> [PullDirective; 3] {
        let mut nodes = Nodes::default();
        let first = nodes.request(0, "a");
        let second = nodes.request(0, "b");
        if let Some(status) = status {
            nodes.report(0, "a", status);
        }
        [first, second, nodes.request(later, "b")]
    }

    #[test]
    fn one_node_pulls_and_the_others_download_from_it() {
        let expected = |directive| [PullDirective::Pull, PullDirective::Wait, directive];
        assert_eq!(
            directives(None, REPORT_INTERVAL_MS),
            expected(PullDirective::Wait)
        );
        assert_eq!(
            directives(Some(PullStatus::Has), REPORT_INTERVAL_MS),
            expected(PullDirective::Take)
        );
    }

    #[test]
    fn no_node_waits_for_a_failed_silent_or_slow_puller() {
        let expected = [
            PullDirective::Pull,
            PullDirective::Wait,
            PullDirective::Pull,
        ];
        assert_eq!(
            directives(Some(PullStatus::Failed), REPORT_INTERVAL_MS),
            expected
        );
        assert_eq!(directives(None, SILENCE_TIMEOUT_MS), expected);

        let mut nodes = Nodes::default();
        for now in (0..LEASE_MS).step_by(REPORT_INTERVAL_MS as usize) {
            nodes.request(now, "a");
            assert_eq!(nodes.request(now, "b"), PullDirective::Wait);
        }
        assert_eq!(nodes.request(LEASE_MS, "b"), PullDirective::Pull);
    }

    #[test]
    fn repeated_requests_do_not_renew_the_pull_lease() {
        let mut nodes = Nodes::default();
        for now in (0..LEASE_MS).step_by(SILENCE_TIMEOUT_MS as usize) {
            assert_eq!(nodes.request(now, "a"), PullDirective::Pull);
            assert_eq!(nodes.request(now, "b"), PullDirective::Wait);
        }
        nodes.request(LEASE_MS, "a");
        assert_eq!(nodes.request(LEASE_MS, "b"), PullDirective::Pull);
        assert_eq!(nodes.request(LEASE_MS, "a"), PullDirective::Wait);
    }

    #[test]
    fn a_retry_after_a_failure_does_not_make_others_wait() {
        let mut nodes = Nodes::default();
        for status in [PullStatus::Wants, PullStatus::Failed, PullStatus::Wants] {
            assert_eq!(nodes.report(0, "a", status), PullDirective::Pull);
        }
        assert_eq!(nodes.request(0, "b"), PullDirective::Pull);
    }

    #[test]
    fn a_pull_started_under_a_previous_leader_is_shared() {
        let mut nodes = Nodes::default();
        assert_eq!(nodes.request(0, "a"), PullDirective::Pull);
        assert_eq!(nodes.request(0, "b"), PullDirective::Wait);
        nodes.report(0, "b", PullStatus::Has);
        assert_eq!(nodes.request(0, "c"), PullDirective::Take);
    }

    #[test]
    fn a_node_without_a_task_for_the_image_cannot_block_others() {
        let mut nodes = Nodes::default();
        for status in [PullStatus::Wants, PullStatus::Has] {
            let thief = NodeId::from("thief");
            nodes
                .coordinator
                .hear(Millis(0), &thief, "web:1", status, false);
        }
        assert_eq!(nodes.request(0, "a"), PullDirective::Pull);
    }
}
