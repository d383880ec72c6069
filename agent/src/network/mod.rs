//! A node's own network: namespaces, bridges, addresses, published ports and
//! names.
//!
//! Owns everything in the kernel that carries a container's packets, and the
//! table of this node's networks on disk. Invariant: level, not edge. What is
//! wanted is kept as data, what the kernel has is dumped, and only the
//! difference is applied, so that a restarted agent changes nothing that is
//! right. It does not know images, processes or the cluster's tables: the
//! spine hands it the cluster's networks and routes.

mod answers;
mod attach;
mod balance;
mod behind;
mod beyond;
mod called;
mod catalog;
mod conntrack;
mod core;
mod dns;
mod endpoint;
mod entries;
mod etc;
mod ferry;
mod files;
mod forgetting;
mod forwarding;
mod holder;
mod ingress;
mod inherit;
mod inside;
mod interfaces;
mod ipam;
mod join;
mod lans;
mod leave;
mod linked;
mod links;
mod listeners;
mod macvlan;
mod narrowest;
mod netlink;
mod netns;
mod nft;
mod overlay;
mod plan;
mod plug;
mod policy;
mod ports;
mod publish;
mod reconcile;
mod relay;
mod resolvers;
mod returns;
mod rules;
mod services;
mod shape;
mod sysctl;
mod tables;
mod tap;
#[cfg(test)]
mod tests;
mod told;
mod tunnels;
mod views;

pub(crate) use attach::{Attach, Live, Sandbox};
pub(crate) use ferry::{Courier, Ferries};
pub(crate) use files::check_names;
pub(crate) use overlay::Underlay;

use self::core::{Core, HostFiles};
use crate::error::Result;
use ring::rand::SecureRandom;
use skep_control::model::{
    ContainerNames, EndpointSettings, Network as NetworkRecord, NetworkId, NetworkSpec, WallTime,
};
use skep_control::routes::Routes;
use smol::channel::Receiver;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Between two looks at whether the kernel has what it is to have: what
/// somebody else takes away is back within seconds.
const REPAIR_EVERY: Duration = Duration::from_secs(2);
/// Looks at many containers come less often: together they take at most one
/// part in so many of the time, half of what an idle agent may, as long as it is
/// within this.
const REPAIR_SHARE: u32 = 1000;
const REPAIR_LATEST: Duration = Duration::from_secs(10);

/// How long a restarted agent keeps the services that the one before it was
/// told of, when nobody speaks of any: the engine does once it has heard the
/// leader and the other nodes, or eight seconds after its start.
const SETTLE: Duration = Duration::from_secs(15);

/// Where a node keeps its things.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// Survives a reboot: `node/networks` is below it.
    pub(crate) data_dir: PathBuf,
    /// Does not: `netns/` is below it.
    pub(crate) run_dir: PathBuf,
    /// Overlays are to do without VXLAN, though the kernel may have it.
    pub(crate) no_vxlan: bool,
    /// Packets between the node's own links are forwarded too.
    pub(crate) is_router: bool,
}

/// A running container on a network, for inspect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) endpoint: EndpointSettings,
}

/// A network and who is on it now.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkView {
    pub(crate) network: NetworkRecord,
    /// Container id → its endpoint.
    pub(crate) members: BTreeMap<String, Member>,
}

/// The node's network; clones share it.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<Core>>);

impl Network {
    /// Reads the node's networks (making bridge, host and none the first time)
    /// and lets the node forward packets. The kernel's links and rules stay as
    /// they are until [`Self::adopt`].
    pub(crate) async fn open(options: Options) -> Result<Self> {
        crate::threads::unblock(move || {
            let core = Core::open(&options, HostFiles::default(), now())?;
            Ok(Self(Arc::new(Mutex::new(core))))
        })
        .await
    }

    /// One call at a time, on a thread that may block.
    async fn act<T: Send + 'static>(&self, act: impl FnOnce(&mut Core) -> T + Send + 'static) -> T {
        let core = Arc::clone(&self.0);
        crate::threads::unblock(move || {
            act(&mut core.lock().unwrap_or_else(PoisonError::into_inner))
        })
        .await
    }

    /// Gives a container that is about to start its namespace.
    pub(crate) async fn attach(&self, wish: Attach) -> Result<Sandbox> {
        self.act(move |core| core.attach(wish)).await
    }

    /// Keeps the fixed addresses of these endpoints, each with its network's name or
    /// ID, from containers that ask for none.
    pub(crate) async fn reserve(&self, fixed: Vec<(String, EndpointSettings)>) {
        self.act(move |core| core.fixed = fixed).await;
    }

    /// Copies of the sockets of a container's resolver, for somebody to keep
    /// open while no agent runs: queries wait in them. None where it has none.
    pub(crate) async fn resolver_sockets(&self, container: &str) -> Vec<OwnedFd> {
        let container = container.to_owned();
        self.act(move |core| core.resolver_sockets(&container))
            .await
    }

    /// Takes everything of a container that has ended away. Idempotent: an
    /// unknown id is no error.
    pub(crate) async fn detach(&self, container: &str) -> Result<()> {
        let container = container.to_owned();
        self.act(move |core| core.detach(&container)).await;
        Ok(())
    }

    /// Once, before anything else, with every container that lives: what
    /// belongs to none of them is removed. The cluster's networks may be told
    /// before or after; those that a container is on are left alone.
    /// `held`: container → the sockets of its resolver that somebody kept open,
    /// with the queries that wait in them.
    pub(crate) async fn adopt(
        &self,
        live: &[Live],
        held: BTreeMap<String, Vec<OwnedFd>>,
    ) -> Result<()> {
        let live = live.to_vec();
        self.act(move |core| {
            core.held = held;
            core.adopt(&live)
        })
        .await?;
        let network = self.clone();
        crate::threads::spawn(async move {
            smol::Timer::after(SETTLE).await;
            if let Err(e) = network.act(Core::give_services_up).await {
                log::warn!("network: services: {e}");
            }
        })
        .detach();
        crate::threads::spawn(repair(Arc::downgrade(&self.0))).detach();
        Ok(())
    }

    /// Whether it leads to other nodes as the last agent was told.
    pub(crate) async fn leads_on(&self) -> bool {
        self.act(|core| core.leads_on()).await
    }

    /// Puts a running container on one more network; returns its whole state.
    pub(crate) async fn connect(
        &self,
        network: &str,
        container: &str,
        wish: EndpointSettings,
    ) -> Result<Sandbox> {
        let (network, container) = (network.to_owned(), container.to_owned());
        self.act(move |core| core.connect(&network, &container, &wish))
            .await
    }

    /// Takes a running container off a network; returns its whole state.
    pub(crate) async fn disconnect(&self, network: &str, container: &str) -> Result<Sandbox> {
        let (network, container) = (network.to_owned(), container.to_owned());
        self.act(move |core| core.disconnect(&network, &container))
            .await
    }

    /// A container got another name: DNS follows.
    pub(crate) async fn rename(&self, container: &str, name: &str) {
        let (container, name) = (container.to_owned(), name.to_owned());
        self.act(move |core| core.rename(&container, &name)).await;
    }

    /// A container has these links now, or whom they mean started or has another
    /// name: its whole state, if its hosts file has to follow.
    pub(crate) async fn follow_links(
        &self,
        container: &str,
        links: Vec<String>,
    ) -> Option<Sandbox> {
        let container = container.to_owned();
        self.act(move |core| core.follow_links(&container, links))
            .await
    }

    /// What containers without a service are called on the cluster's networks,
    /// now and whenever it changes. For one listener.
    pub(crate) async fn names(&self) -> Receiver<Vec<ContainerNames>> {
        self.act(Core::listen_to_names).await
    }

    /// All networks: this node's own, and the cluster's as last told.
    pub(crate) async fn networks(&self) -> Vec<NetworkView> {
        self.act(|core| core.views()).await
    }

    /// One, by full id, name or unique id prefix; `network X not found`.
    pub(crate) async fn network(&self, network: &str) -> Result<NetworkView> {
        let network = network.to_owned();
        self.act(move |core| core.view(&network)).await
    }

    /// Makes a network of this node (scope local).
    pub(crate) async fn create(&self, spec: NetworkSpec, now: WallTime) -> Result<NetworkId> {
        self.act(move |core| core.create(spec, now)).await
    }

    /// Removes a network of this node; refused while a container is on it.
    pub(crate) async fn remove(&self, network: &str) -> Result<()> {
        let network = network.to_owned();
        self.act(move |core| core.remove(&network)).await
    }

    /// What this node is to the others, whenever that changed; before its
    /// routes.
    pub(crate) async fn set_underlay(&self, underlay: Underlay) -> Result<()> {
        self.act(move |core| core.set_underlay(underlay)).await
    }

    /// The cluster's networks, all of them, whenever one changed.
    pub(crate) async fn set_cluster_networks(&self, networks: Vec<NetworkRecord>) -> Result<()> {
        self.act(move |core| core.set_cluster_networks(networks))
            .await
    }

    /// Services' names, published ports and live backends, all of them,
    /// whenever one changed. When this returns, nothing new is led to a
    /// backend that is not among them.
    pub(crate) async fn set_routes(&self, routes: Routes) -> Result<()> {
        self.act(move |core| core.set_routes(&routes)).await
    }

    /// What the operator must know: whole sentences for `info`.
    pub(crate) async fn warnings(&self) -> Vec<String> {
        self.act(|core| core.warnings()).await
    }
}

/// Puts right what somebody else changed, as long as there is a network.
async fn repair(core: Weak<Mutex<Core>>) {
    let mut said = String::new();
    let mut pause = REPAIR_EVERY;
    loop {
        smol::Timer::after(pause).await;
        let Some(network) = core.upgrade().map(Network) else {
            return;
        };
        let look = |core: &mut Core| {
            let begun = Instant::now();
            (core.repair(), begun.elapsed())
        };
        let (repaired, took) = network.act(look).await;
        pause = (took * REPAIR_SHARE).clamp(REPAIR_EVERY, REPAIR_LATEST);
        let failed = repaired.err();
        let failed = failed.map_or_else(String::new, |e| e.message);
        if failed != said && !failed.is_empty() {
            log::warn!("network: repair: {failed}");
        }
        said = failed;
    }
}

fn now() -> WallTime {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    WallTime(since.map_or(0, |since| since.as_nanos() as i64))
}

/// Unpredictable bytes.
fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    if ring::rand::SystemRandom::new().fill(&mut bytes).is_err() {
        // The kernel has no random source: unlike bytes must do.
        use std::hash::{BuildHasher, RandomState};
        for chunk in bytes.chunks_mut(8) {
            let random = RandomState::new().hash_one(N).to_ne_bytes();
            chunk.copy_from_slice(random.get(..chunk.len()).unwrap_or_default());
        }
    }
    bytes
}

/// As many random bytes as hexadecimal digits.
fn random_hex<const N: usize>() -> String {
    random_bytes::<N>()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
