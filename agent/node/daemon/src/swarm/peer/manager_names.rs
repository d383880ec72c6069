//! Looks the managers' names up again while this node has no leader, because a manager may have
//! moved to another address.
//!
//! Invariant: a name yields only addresses to try. The TLS handshake authenticates the manager.

use crate::swarm::{Swarm, lock};
use skep_base::backoff::Backoff;
use skep_base::clock::with_timeout;
use skep_control::engine::{Contact, View};
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

/// How long a node is without a leader before its first lookup. The interval then doubles.
const INTERVAL_MIN: Duration = Duration::from_secs(3);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Returns those of the `HOST[:PORT]` values whose host is no IP address.
pub(crate) fn host_names(remotes: &[String]) -> Vec<String> {
    let is_name = |remote: &&String| {
        remote.parse::<SocketAddr>().is_err() && remote.parse::<IpAddr>().is_err()
    };
    remotes.iter().filter(is_name).cloned().collect()
}

/// The managers' names that had no address at the last lookup, while this node has no leader.
#[derive(Default)]
pub(crate) struct UnresolvedNames {
    names: Mutex<Vec<String>>,
}

impl UnresolvedNames {
    fn replace(&self, names: Vec<String>) {
        let mut known = lock(&self.names);
        for name in names.iter().filter(|name| !known.contains(name)) {
            log::warn!("{}", describe_unresolved(name));
        }
        *known = names;
    }
}

fn describe_unresolved(name: &str) -> String {
    format!(
        "the manager's name {name} does not resolve: check its DNS record, and this node's resolver"
    )
}

fn lacks_leader(view: View<'_>) -> bool {
    let is_out_of_reach = |leader: Contact| view.is_out_of_reach(&leader.node);
    view.is_member() && (!view.is_connected() || view.leader().is_some_and(is_out_of_reach))
}

impl Swarm {
    /// Runs for the lifetime of the agent. `configured` are the addresses in `skep.toml`.
    pub(crate) async fn watch_manager_names(self, configured: Vec<String>) {
        let engine = &self.shared.engine;
        loop {
            engine
                .wait_for(|view| lacks_leader(view).then_some(()))
                .await;
            let mut backoff = Backoff::new(INTERVAL_MIN, INTERVAL_MAX);
            let has_leader = || engine.wait_for(|view| (!lacks_leader(view)).then_some(()));
            while with_timeout(backoff.next_pause(), has_leader())
                .await
                .is_none()
            {
                Box::pin(self.look_up_managers(&configured)).await;
            }
            self.shared.unresolved_names.replace(Vec::new());
        }
    }

    /// Returns the names that do not resolve, as warnings for `info`.
    pub(crate) fn name_warnings(&self) -> Vec<String> {
        let names = lock(&self.shared.unresolved_names.names);
        names
            .iter()
            .map(|name| describe_unresolved(name))
            .collect::<Vec<_>>()
    }

    async fn look_up_managers(&self, configured: &[String]) {
        let mut names = configured.to_vec();
        if let Some(addrs) = &*lock(&self.shared.addresses) {
            names.extend_from_slice(&addrs.manager_names);
        }
        let mut found = Vec::new();
        let mut unresolved = Vec::new();
        for name in names {
            let addrs = self.resolve_managers(std::slice::from_ref(&name)).await;
            if addrs.is_empty() && !unresolved.contains(&name) {
                unresolved.push(name);
            }
            found.extend(addrs);
        }
        self.shared.unresolved_names.replace(unresolved);
        // If the resolver is down, its last answer is still the best guess.
        if found.is_empty() {
            return;
        }
        let mut managers = self.shared.engine.view(|view| view.other_managers()).await;
        managers.extend(
            self.membership()
                .into_iter()
                .flat_map(|member| member.managers),
        );
        if let Some(transport) = self.transport() {
            transport.set_resolved_addresses(&managers, &found);
        }
    }
}
