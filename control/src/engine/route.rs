//! Decides when to rebuild the routes from the endpoints that the nodes publish.
//!
//! Invariant: routes are applied before the steps of the same effects. A stopping task is no longer
//! a backend, and a starting task already has its routes.
//!
//! Routes list only containers that this node may need to reach, so its state does not grow with
//! unrelated containers.

use super::*;
use crate::view::Everywhere;

/// Conservative estimate of the backends, containers and nodes processed per millisecond, including
/// the kernel update. After new routes, the next update waits for the estimated duration. This
/// batches the changes of thousands of nodes and adds no delay in a small cluster.
const ROUTED_PER_MS: usize = 400;
/// Maximum delay between route updates, in milliseconds. A caller retries within this time.
const REST_MS_MAX: u64 = 500;

impl Engine {
    pub(super) fn route(&mut self, now: Millis, effects: &mut Effects) {
        let is_resting = now < self.routes_rest_until && !self.has_steps();
        let has_waited = self.waiting.others_until.is_some();
        if self.stale_routes.is_empty() || is_resting || self.waits_for_others(now) {
            return;
        }
        let stale = std::mem::take(&mut self.stale_routes);
        let near = self.near();
        let is_news = if stale.all || near != self.near {
            let routing = self.routing_on(&near);
            let is_news = routing.routes() != self.routing.routes();
            self.routing = routing;
            is_news
        } else {
            let said = stale.nodes.into_iter().map(|node| {
                let said = self.said_by(&node, &near);
                (node, said)
            });
            let said = said.collect();
            self.routing.renew(said)
        };
        self.near = near;
        // A node that leaves before emitting any routes must still replace those of the previous
        // agent.
        if is_news || has_waited && self.node.is_none() {
            let routes = self.routing.routes().clone();
            self.routes_rest_until = now.plus(rest_ms(routes.weight()));
            effects.routes = Some(routes);
        }
    }

    /// Returns true if the first routes after a restart should wait for the leader and the other
    /// nodes. Routes built earlier would lack remote backends and services that are not on disk
    /// yet, which would close published ports meanwhile. Starting or stopping a local task ends the
    /// wait.
    fn waits_for_others(&mut self, now: Millis) -> bool {
        let Some(until) = self.waiting.others_until else {
            return false;
        };
        let has_heard = self.has_heard_leader() && self.has_heard_all();
        let waits = now < until && !self.waiting.has_turn() && !has_heard;
        if !waits {
            self.waiting.others_until = None;
        }
        waits
    }

    /// Returns true if a leader has sent the services since startup, or none is expected to.
    fn has_heard_leader(&self) -> bool {
        let is_out = self.node.is_none() || self.outcast.is_some();
        is_out || self.is_told || self.leads()
    }

    /// Returns true if every known node is up and its gossip record has arrived.
    fn has_heard_all(&self) -> bool {
        let told = self.bulletin.iter().flat_map(|told| &told.managers);
        let told = told.map(|manager| &manager.contact.node);
        let rows = self.state.nodes().map(|node| &node.id);
        let gossip = self.gossip.as_ref();
        let members = gossip.into_iter().flat_map(Gossip::members);
        let all = told.chain(rows).chain(members.map(|contact| &contact.node));
        let mut others = all.filter(|node| self.node.as_ref() != Some(*node));
        others.all(|node| gossip.is_some_and(|of| of.is_up(node) && of.record(node).is_some()))
    }

    /// Returns the networks for which this node needs remote endpoints: the ingress network, those
    /// of its tasks, attachable ones (a container may join at any time), and non-overlay ones.
    fn near(&self) -> BTreeSet<NetworkId> {
        let own = self.worker.assigned().flat_map(|of| &of.addresses);
        let own: BTreeSet<&NetworkId> = own.map(|of| &of.network).collect();
        let all = self.bulletin.iter().flat_map(|told| told.networks.iter());
        let near = all.filter(|network| {
            let is_open = network.spec.ingress || network.spec.attachable;
            is_open || !network.is_overlay() || own.contains(&network.id)
        });
        near.map(|network| network.id.clone()).collect()
    }

    fn routing_on(&self, near: &BTreeSet<NetworkId>) -> Routing {
        let told = self.bulletin.as_ref();
        let directory = told.map_or(&[][..], |told| &told.directory);
        let networks = told.map_or(&[][..], |told| &told.networks);
        let attached = told.map_or(&[][..], |told| &told.attachments);
        Routing::of(directory, networks, attached, self.said_everywhere(near))
    }

    /// Returns when postponed route updates are due.
    pub(super) fn routes_due(&self) -> Option<Millis> {
        let due = self.waiting.others_until.unwrap_or(self.routes_rest_until);
        (!self.stale_routes.is_empty()).then_some(due)
    }
}

impl Everywhere for Engine {
    fn routes(&self) -> Routes {
        let all = self.bulletin.iter().flat_map(|told| told.networks.iter());
        let all = all.map(|network| network.id.clone()).collect();
        self.routing_on(&all).routes().clone()
    }
}

fn rest_ms(weight: usize) -> u64 {
    ((weight / ROUTED_PER_MS) as u64).min(REST_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_delay_is_zero_for_small_clusters_and_at_most_half_a_second() {
        assert_eq!(rest_ms(5 + 50 * 2), 0);
        assert!((100..=REST_MS_MAX).contains(&rest_ms(5_000 + 100_000)));
        assert_eq!(rest_ms(usize::MAX), REST_MS_MAX);
    }
}
