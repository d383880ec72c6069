//! Tears down the kernel network state of exited containers in the background.
//!
//! Deleting a link makes the kernel wait for an RCU grace period. That takes tens of milliseconds,
//! during which no other container could be attached.
//!
//! Invariants: an address is released only after its link has been deleted, and no other code
//! touches links that are being torn down.

use super::endpoint;
use crate::kernel::conntrack::{self, FlowFilter};
use crate::kernel::links::{LinkOp, Links};
use crate::kernel::netns::NetnsDir;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_model::EndpointSettings;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// The limit on concurrent teardowns. The next one waits for the oldest. The kernel serializes link
/// changes anyway.
const TEARDOWNS_MAX: usize = 16;
/// The stack size of a teardown thread.
const THREAD_STACK_BYTES: usize = 128 << 10;

/// The teardowns in progress, oldest first.
#[derive(Default)]
pub(crate) struct Teardowns {
    pending: Vec<Teardown>,
}

struct Teardown {
    container: String,
    veths: Vec<String>,
    endpoints: Vec<EndpointSettings>,
    /// `None` if no thread could be spawned and the teardown has already run inline.
    thread: Option<JoinHandle<()>>,
}

impl Teardowns {
    /// Starts tearing down a container's conntrack entries, veths, macvlan interfaces (through
    /// `macvlan_links`) and namespace (if `netns_dir` is given). Returns the endpoints of earlier
    /// teardowns that have finished.
    pub(crate) fn start(
        &mut self,
        container: &str,
        endpoints: Vec<EndpointSettings>,
        macvlan_links: Option<Links>,
        netns_dir: Option<NetnsDir>,
    ) -> Vec<EndpointSettings> {
        let mut finished = self.reap(|_| false);
        if self.pending.len() >= TEARDOWNS_MAX
            && let Some(oldest) = self
                .pending
                .first()
                .map(|teardown| teardown.container.clone())
        {
            finished.extend(self.reap(|container| container == oldest));
        }
        let addresses: BTreeSet<IpAddr> = endpoints
            .iter()
            .flat_map(endpoint::addresses)
            .map(|prefix| prefix.addr())
            .collect();
        let addressed = endpoints
            .iter()
            .filter(|e| !endpoint::addresses(e).is_empty());
        let veths: Vec<String> = addressed.map(endpoint::veth_name).collect();
        let id = container.to_owned();
        let links = veths.clone();
        let job = move || tear_down(&id, &addresses, &links, macvlan_links, netns_dir.as_ref());
        let work = Arc::new(Mutex::new(Some(job)));
        let shared = work.clone();
        let thread = std::thread::Builder::new()
            .name("leave".into())
            .stack_size(THREAD_STACK_BYTES)
            .spawn(move || run_once(&shared));
        if thread.is_err() {
            // No thread is available, so run the teardown inline.
            run_once(&work);
        }
        self.pending.push(Teardown {
            container: container.to_owned(),
            veths,
            endpoints,
            thread: thread.ok(),
        });
        finished
    }

    /// Collects finished teardowns, waiting for those that `wait` selects. Returns their endpoints,
    /// whose addresses are now free.
    #[must_use]
    pub(crate) fn reap(&mut self, wait: impl Fn(&str) -> bool) -> Vec<EndpointSettings> {
        let mut free = Vec::new();
        for teardown in std::mem::take(&mut self.pending) {
            let is_done = teardown.thread.as_ref().is_none_or(JoinHandle::is_finished);
            if !is_done && !wait(&teardown.container) {
                self.pending.push(teardown);
                continue;
            }
            if let Some(thread) = teardown.thread
                && thread.join().is_err()
            {
                log::error!(
                    "network: teardown of container {} panicked",
                    teardown.container
                );
            }
            free.extend(teardown.endpoints);
        }
        free
    }

    /// Returns the containers being torn down that hold any of these addresses on the network.
    pub(crate) fn address_owners(&self, network: &str, addresses: &[IpAddr]) -> BTreeSet<String> {
        let has = |endpoint: &EndpointSettings| {
            let assigned = endpoint::addresses(endpoint);
            endpoint.network_id == network
                && assigned
                    .iter()
                    .any(|assigned| addresses.contains(&assigned.addr()))
        };
        let owners = self
            .pending
            .iter()
            .filter(|teardown| teardown.endpoints.iter().any(has));
        owners.map(|teardown| teardown.container.clone()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether the link is being torn down.
    pub(crate) fn has_link(&self, link: &str) -> bool {
        self.pending
            .iter()
            .any(|teardown| teardown.veths.iter().any(|veth| veth == link))
    }
}

/// Runs the work unless it has already run.
fn run_once(work: &Mutex<Option<impl FnOnce()>>) {
    let work = lock(work).take();
    if let Some(work) = work {
        work();
    }
}

fn tear_down(
    container: &str,
    addresses: &BTreeSet<IpAddr>,
    veths: &[String],
    macvlan_links: Option<Links>,
    netns_dir: Option<&NetnsDir>,
) {
    let removals: Vec<LinkOp> = veths
        .iter()
        .map(|name| LinkOp::Remove { name: name.clone() })
        .collect();
    let removed = Links::open().and_then(|mut links| links.apply(&removals));
    let flushed = conntrack::flush(FlowFilter::Addresses(addresses, None));
    // Run every step even if an earlier one failed.
    let macvlan_links = macvlan_links.map_or(Ok(()), delete_macvlans);
    for (what, result) in [
        ("links", removed),
        ("flows", flushed),
        ("interfaces", macvlan_links),
    ] {
        if let Err(e) = result {
            log::warn!("network: failed to remove the {what} of container {container}: {e}");
        }
    }
    if let Some(netns_dir) = netns_dir {
        netns_dir.remove(container);
    }
}

/// Deletes an exiting container's macvlan interfaces. The next container may need their addresses
/// before the kernel has destroyed the namespace.
fn delete_macvlans(mut socket: Links) -> Result<()> {
    let snapshot = socket.snapshot()?;
    let own = snapshot.links.iter().filter(|link| link.owner().is_some());
    let removals: Vec<LinkOp> = own
        .map(|link| LinkOp::Remove {
            name: link.name.clone(),
        })
        .collect();
    socket.apply(&removals)
}
