//! Decides when to rebuild the routes from the endpoints that the nodes publish.
//!
//! Invariant: routes are applied before the steps of the same effects. A stopping task is no longer
//! a backend, and a starting task already has its routes.
//!
//! Routes list only containers that this node may need to reach, so its state does not grow with
//! unrelated containers.

use super::*;
use crate::view::ClusterRoutes;

/// Conservative estimate of the backends, containers and nodes processed per millisecond, including
/// the kernel update. After new routes, the next update waits for the estimated duration. This
/// batches the changes of thousands of nodes and adds no delay in a small cluster.
const ROUTE_ENTRIES_PER_MS: usize = 400;
/// Maximum delay between route updates without an overload, in milliseconds. A caller retries
/// within this time.
const THROTTLE_MS_MAX: u64 = 500;
/// Each node beyond these adds to the delay, up to a quarter of the time for which a task that has
/// left the load balancers keeps running.
const UNBATCHED_NODES: usize = 12;
const PAUSE_MS_PER_NODE: u64 = 3;
const NODES_PAUSE_MS_MAX: u64 = 250;

/// Returns the pause between route updates in a swarm of that many members, in ms.
fn nodes_pause_ms(members: usize, spread_factor: u64, slowdown: u64) -> u64 {
    let batched = members.saturating_sub(UNBATCHED_NODES) as u64;
    let pause_ms = (batched * PAUSE_MS_PER_NODE).min(NODES_PAUSE_MS_MAX);
    // Each update costs more in a larger swarm. A task there also keeps running longer by gossip's
    // spread factor, so the pause may grow by the same factor.
    (pause_ms * spread_factor).max(pause_ms + (slowdown - 1) * THROTTLE_MS_MAX)
}

impl Engine {
    pub(super) fn update_routes(&mut self, now: Millis, effects: &mut Effects) {
        let is_throttled = now < self.routes_throttled_until && !self.has_releasable_steps();
        let has_waited = self.waiting.peer_wait_until.is_some();
        if self.stale_routes.is_empty() || is_throttled || self.should_wait_for_peers(now) {
            return;
        }
        let stale = std::mem::take(&mut self.stale_routes);
        self.touch_catalog();
        let relevant = self.relevant_networks();
        let has_changed = if stale.all || relevant != self.routed_networks {
            let routing = self.build_routing(&relevant);
            let has_changed = routing.routes() != self.routing.routes();
            self.routing = routing;
            has_changed
        } else {
            let endpoints = stale.nodes.into_iter().map(|node| {
                let endpoints = self.node_endpoints(&node, &relevant);
                (node, endpoints)
            });
            let endpoints = endpoints.collect();
            self.routing.update(endpoints)
        };
        self.routed_networks = relevant;
        // A node that leaves before emitting any routes must still replace those of the previous
        // agent.
        if has_changed || has_waited && self.node.is_none() {
            let routes = self.routing.routes().clone();
            let pause_ms = throttle_ms(routes.entry_count()).max(self.gossip_pause_ms());
            self.routes_throttled_until = now.plus(pause_ms);
            effects.routes = Some(routes);
        }
    }

    /// Returns for how long to collect the changes of other nodes, in ms. Among many, each gossip
    /// message brings one.
    fn gossip_pause_ms(&self) -> u64 {
        self.gossip.as_ref().map_or(0, |gossip| {
            let members = gossip.members().count();
            nodes_pause_ms(members, gossip.spread_factor(), gossip.slowdown())
        })
    }

    /// Returns true if the first routes after a restart should wait for the leader and the other
    /// nodes. Routes built earlier would lack remote backends and services that are not on disk
    /// yet, which would close published ports meanwhile. Starting or stopping a local task ends the
    /// wait.
    fn should_wait_for_peers(&mut self, now: Millis) -> bool {
        let Some(until) = self.waiting.peer_wait_until else {
            return false;
        };
        let is_synced = self.has_leader_info() && self.has_all_records();
        let waits = now < until && !self.waiting.has_lifecycle_step() && !is_synced;
        if !waits {
            self.waiting.peer_wait_until = None;
        }
        waits
    }

    /// Returns true if a leader has sent the services since startup, or none is expected to.
    fn has_leader_info(&self) -> bool {
        let is_inactive = self.node.is_none() || self.eviction.is_some();
        is_inactive || self.has_leader_update || self.is_leader()
    }

    /// Returns true if every known node is up and its gossip record has arrived.
    fn has_all_records(&self) -> bool {
        let info = self.cluster_info.iter().flat_map(|info| &info.managers);
        let info = info.map(|manager| &manager.contact.node);
        let nodes = self.state.nodes().map(|node| &node.id);
        let gossip = self.gossip.as_ref();
        let members = gossip.into_iter().flat_map(Gossip::members);
        let all = info
            .chain(nodes)
            .chain(members.map(|contact| &contact.node));
        let mut others = all.filter(|node| self.node.as_ref() != Some(*node));
        others.all(|node| gossip.is_some_and(|it| it.is_up(node) && it.record(node).is_some()))
    }

    /// Returns the networks for which this node needs remote endpoints: the ingress network, those
    /// of its tasks, attachable ones (a container may join at any time), and non-overlay ones.
    fn relevant_networks(&self) -> BTreeSet<NetworkId> {
        let own = self.worker.assigned().flat_map(|it| &it.addresses);
        let own: BTreeSet<&NetworkId> = own.map(|it| &it.network).collect();
        let all = self
            .cluster_info
            .iter()
            .flat_map(|info| info.networks.iter());
        let relevant = all.filter(|network| {
            let is_open = network.spec.ingress || network.spec.attachable;
            is_open || !network.is_overlay() || own.contains(&network.id)
        });
        relevant.map(|network| network.id.clone()).collect()
    }

    fn build_routing(&self, relevant: &BTreeSet<NetworkId>) -> RouteBuilder {
        let info = self.cluster_info.as_ref();
        let directory = info.map_or(&[][..], |info| &info.directory);
        let networks = info.map_or(&[][..], |info| &info.networks);
        let attached = info.map_or(&[][..], |info| &info.attachments);
        RouteBuilder::new(directory, networks, attached, self.all_endpoints(relevant))
    }

    /// Returns when postponed route updates are due.
    pub(super) fn routes_due(&self) -> Option<Millis> {
        let due = self
            .waiting
            .peer_wait_until
            .unwrap_or(self.routes_throttled_until);
        (!self.stale_routes.is_empty()).then_some(due)
    }
}

impl ClusterRoutes for Engine {
    fn routes(&self) -> Routes {
        let all = self
            .cluster_info
            .iter()
            .flat_map(|info| info.networks.iter());
        let all = all.map(|network| network.id.clone()).collect();
        self.build_routing(&all).routes().clone()
    }
}

fn throttle_ms(weight: usize) -> u64 {
    ((weight / ROUTE_ENTRIES_PER_MS) as u64).min(THROTTLE_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_delay_is_zero_for_small_clusters_and_at_most_half_a_second() {
        assert_eq!(throttle_ms(5 + 50 * 2), 0);
        assert!((100..=THROTTLE_MS_MAX).contains(&throttle_ms(5_000 + 100_000)));
        assert_eq!(throttle_ms(usize::MAX), THROTTLE_MS_MAX);
    }

    #[test]
    fn the_pause_grows_with_the_swarm_and_with_an_overload() {
        for (members, spread_factor, slowdown, pause_ms) in [
            (12, 1, 1, 0),
            (30, 1, 1, 54),
            (100, 4, 1, 1_000),
            (10_000, 4, 1, 1_000),
            (10_000, 8, 8, 3_750),
        ] {
            assert_eq!(nodes_pause_ms(members, spread_factor, slowdown), pause_ms);
        }
    }
}
