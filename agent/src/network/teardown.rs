//! Tears down the kernel network state of exited containers in the background.
//!
//! Deleting a link makes the kernel wait for an RCU grace period. That takes tens of milliseconds,
//! during which no other container could be attached.
//!
//! Invariants: an address is released only after its link has been deleted, and no other code
//! touches links that are being torn down.

use super::conntrack::{self, Flows};
use super::endpoint;
use super::links::{Links, Operation};
use super::macvlan_reconcile;
use super::netns::Folder;
use skep_control::model::EndpointSettings;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

/// The limit on concurrent teardowns. The next one waits for the oldest. The kernel serializes link
/// changes anyway.
const LEAVING_MAX: usize = 16;
/// The stack size of a teardown thread.
const THREAD_STACK_BYTES: usize = 128 << 10;

/// The teardowns in progress, oldest first.
#[derive(Default)]
pub(super) struct Leaving(Vec<One>);

struct One {
    container: String,
    veths: Vec<String>,
    endpoints: Vec<EndpointSettings>,
    /// `None` if no thread could be spawned and the teardown has already run inline.
    thread: Option<JoinHandle<()>>,
}

impl Leaving {
    /// Starts tearing down a container's conntrack entries, veths, macvlan interfaces (through
    /// `beside`) and namespace (if `folder` is given). Returns the endpoints of earlier teardowns
    /// that have finished.
    pub(super) fn begin(
        &mut self,
        container: &str,
        endpoints: Vec<EndpointSettings>,
        beside: Option<Links>,
        folder: Option<Folder>,
    ) -> Vec<EndpointSettings> {
        let mut gone = self.reap(|_| false);
        if self.0.len() >= LEAVING_MAX
            && let Some(oldest) = self.0.first().map(|one| one.container.clone())
        {
            gone.extend(self.reap(|container| container == oldest));
        }
        let addresses: BTreeSet<IpAddr> = endpoints
            .iter()
            .flat_map(endpoint::addresses)
            .map(|prefix| prefix.address)
            .collect();
        let wired = endpoints
            .iter()
            .filter(|e| !endpoint::addresses(e).is_empty());
        let veths: Vec<String> = wired.map(endpoint::veth_name).collect();
        let (id, links) = (container.to_owned(), veths.clone());
        let see_off = move || see_off(&id, &addresses, &links, beside, folder.as_ref());
        let work = Arc::new(Mutex::new(Some(see_off)));
        let there = work.clone();
        let thread = std::thread::Builder::new()
            .name("leave".into())
            .stack_size(THREAD_STACK_BYTES)
            .spawn(move || take_up(&there));
        if thread.is_err() {
            // No thread is available, so run the teardown inline.
            take_up(&work);
        }
        self.0.push(One {
            container: container.to_owned(),
            veths,
            endpoints,
            thread: thread.ok(),
        });
        gone
    }

    /// Collects finished teardowns, waiting for those that `wait` selects. Returns their endpoints,
    /// whose addresses are now free.
    #[must_use]
    pub(super) fn reap(&mut self, wait: impl Fn(&str) -> bool) -> Vec<EndpointSettings> {
        let mut free = Vec::new();
        for one in std::mem::take(&mut self.0) {
            let is_done = one.thread.as_ref().is_none_or(JoinHandle::is_finished);
            if !is_done && !wait(&one.container) {
                self.0.push(one);
                continue;
            }
            if let Some(thread) = one.thread
                && thread.join().is_err()
            {
                log::error!("network: teardown of container {} panicked", one.container);
            }
            free.extend(one.endpoints);
        }
        free
    }

    /// Returns the containers being torn down that hold any of these addresses on the network.
    pub(super) fn holders(&self, network: &str, addresses: &[IpAddr]) -> BTreeSet<String> {
        let has = |endpoint: &EndpointSettings| {
            let held = endpoint::addresses(endpoint);
            endpoint.network_id == network
                && held.iter().any(|held| addresses.contains(&held.address))
        };
        let holders = self.0.iter().filter(|one| one.endpoints.iter().any(has));
        holders.map(|one| one.container.clone()).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the link is being torn down.
    pub(super) fn has_link(&self, link: &str) -> bool {
        self.0
            .iter()
            .any(|one| one.veths.iter().any(|veth| veth == link))
    }
}

/// Runs the work unless it has already run.
fn take_up(work: &Mutex<Option<impl FnOnce()>>) {
    let work = work.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(work) = work {
        work();
    }
}

fn see_off(
    container: &str,
    addresses: &BTreeSet<IpAddr>,
    veths: &[String],
    beside: Option<Links>,
    folder: Option<&Folder>,
) {
    let removals: Vec<Operation> = veths
        .iter()
        .map(|name| Operation::Remove { name: name.clone() })
        .collect();
    let removed = Links::open().and_then(|mut links| links.apply(&removals));
    let forgotten = conntrack::forget(Flows::Of(addresses, None));
    // Run every step even if an earlier one failed.
    let beside = beside.map_or(Ok(()), macvlan_reconcile::see_off);
    for (what, done) in [
        ("links", removed),
        ("flows", forgotten),
        ("interfaces", beside),
    ] {
        if let Err(e) = done {
            log::warn!("network: failed to remove the {what} of container {container}: {e}");
        }
    }
    if let Some(folder) = folder {
        folder.remove(container);
    }
}
