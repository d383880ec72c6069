//! Node-local networking: namespaces, bridges, addresses, published ports and DNS.
//!
//! This crate owns all kernel state that carries container traffic, and the catalog of local
//! networks on disk. It does not read the cluster state: the engine loop passes it the cluster's
//! networks and routes.
//!
//! Invariant: it is level-triggered. The desired state is kept as data, the kernel's state is
//! dumped, and only the difference is applied. A restarted agent therefore changes nothing that is
//! already correct.
//!
//! The modules form layers, and each imports only from those listed after it:
//!
//! | Modules | Role |
//! |---|---|
//! | `controller` | Calls the parts below in the right order. [`Network`] is its async handle. |
//! | `removal` | Removes all links and rules, when skep is uninstalled. |
//! | `floating` | Services' floating addresses and mDNS names. It runs apart from the controller. |
//! | `dns` | The embedded resolver of each container. |
//! | `service` | Load balancing and the routing mesh. |
//! | `overlay`, `ports`, `macvlan`, `forwarding` | Tunnels, host ports, macvlan, IP forwarding. |
//! | `docker_firewall` | Rules for skep's bridges in the chain of a Docker daemon. |
//! | `lan` | Keeps bridges from hiding the node's LAN. |
//! | `sandbox` | Attached containers: namespaces, endpoints and `/etc` files. |
//! | `plan`, `firewall`, `ipam` | Link changes, nftables rules and address allocation. No I/O. |
//! | `store`, `state_dir` | The catalog of networks, and records for the next agent. |
//! | `kernel` | Netlink, nftables, namespaces and sysctls. |

mod cidr;
mod controller;
mod dns;
mod docker_firewall;
mod firewall;
mod floating;
mod forwarding;
mod ipam;
mod kernel;
mod lan;
mod macvlan;
mod overlay;
mod plan;
mod ports;
mod random;
mod removal;
mod sandbox;
mod service;
mod state_dir;
mod store;
#[cfg(test)]
mod tests;

pub use floating::Responder;
pub use overlay::Underlay;
pub use overlay::userspace::{Forwarders, FrameSender};
pub use removal::remove_all;
pub use sandbox::etc_files::check_names;
pub use sandbox::{AttachRequest, LiveContainer, Sandbox};
use skep_units::BridgeAddress;

use controller::{NetworkController, SharedController};
use kernel::address_watch::AddressWatch;
use sandbox::etc_contents::HostFiles;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_control::discovery::Routes;
use skep_control::health::{AgentWarning, Topic};
use skep_model::{
    ContainerNames, EndpointSettings, Listener, Network as NetworkRecord, NetworkId, NetworkSpec,
    WallTime,
};
use smol::channel::Receiver;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The minimum interval between repair scans. State that another program removes is restored within
/// seconds.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// With many containers, repair scans run less often, up to an interval of `REPAIR_INTERVAL_MAX`.
/// They use at most 1/`REPAIR_IDLE_FACTOR` of the time.
const REPAIR_IDLE_FACTOR: u32 = 1000;
const REPAIR_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The minimum interval between the scans that changed addresses cause.
const ADDRESS_CHANGE_PAUSE: Duration = Duration::from_millis(500);

/// How long a restarted agent keeps the previous agent's services if it receives no update. The
/// engine sends one once the leader and the other nodes have responded, or eight seconds after it
/// starts.
const RESTORED_SERVICES_TTL: Duration = Duration::from_secs(15);

/// How long the warnings wait for the controller. A container's attachment takes milliseconds.
const WARNINGS_WAIT_MAX: Duration = Duration::from_secs(5);

/// The node's network configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// The persistent directory that contains `node/networks`.
    pub data_dir: PathBuf,
    /// The directory that contains `netns/`. It does not survive a reboot.
    pub run_dir: PathBuf,
    /// Disables VXLAN for overlays, even if the kernel supports it.
    pub no_vxlan: bool,
    /// Packets between the node's own links are forwarded too.
    pub is_router: bool,
    /// The default bridge's address. `None` lets skep choose.
    pub bip: Option<BridgeAddress>,
}

/// A running container on a network, for inspect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    pub endpoint: EndpointSettings,
}

/// A network and its currently attached containers.
#[derive(Clone, Debug, Default)]
pub struct NetworkView {
    pub network: NetworkRecord,
    /// Container id → its endpoint.
    pub members: BTreeMap<String, Member>,
}

/// The node's network; clones share it.
#[derive(Clone)]
pub struct Network {
    controller: Arc<SharedController>,
}

impl Network {
    /// Loads the node's networks, creating bridge, host and none on first use, and enables IP
    /// forwarding. Leaves the kernel's links and rules unchanged until [`Self::adopt`].
    pub async fn open(options: Options) -> Result<Self> {
        skep_base::threads::unblock(move || {
            let controller = NetworkController::open(&options, HostFiles::default(), now())?;
            Ok(Self {
                controller: Arc::new(SharedController::new(controller)),
            })
        })
        .await
    }

    /// Runs `operation` under the controller's lock, on a thread that may block.
    async fn with_controller<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut NetworkController) -> T + Send + 'static,
    ) -> T {
        let controller = Arc::clone(&self.controller);
        skep_base::threads::unblock(move || controller.call(operation)).await
    }

    /// Sets up the network namespace of a container that is about to start.
    pub async fn attach(&self, request: AttachRequest) -> Result<Sandbox> {
        self.with_controller(move |controller| controller.attach(request))
            .await
    }

    /// Excludes the static addresses of these endpoints from dynamic allocation. Each endpoint is
    /// paired with its network's name or ID.
    pub async fn reserve(&self, fixed: Vec<(String, EndpointSettings)>) {
        self.with_controller(move |controller| controller.set_static_endpoints(fixed))
            .await;
    }

    /// Returns duplicates of a container's resolver sockets, or none if it has no resolver. They
    /// are kept open while no agent runs, so that queries queue in them.
    pub async fn resolver_sockets(&self, container: &str) -> Vec<OwnedFd> {
        let container = container.to_owned();
        self.with_controller(move |controller| controller.resolver_sockets(&container))
            .await
    }

    /// Removes all network state of an exited container. Idempotent: an unknown ID is not an error.
    pub async fn detach(&self, container: &str) -> Result<()> {
        let container = container.to_owned();
        self.with_controller(move |controller| controller.detach(&container))
            .await;
        Ok(())
    }

    /// Takes over the running containers and removes all state that belongs to none of them. Call
    /// it once, before other operations. The cluster's networks may be set before or after, and
    /// those with an attached container are left alone.
    ///
    /// `inherited_sockets` maps each container to its resolver sockets that were kept open, with
    /// their queued queries.
    pub async fn adopt(
        &self,
        live: &[LiveContainer],
        inherited_sockets: BTreeMap<String, Vec<OwnedFd>>,
    ) -> Result<()> {
        let live = live.to_vec();
        let addresses = AddressWatch::open();
        self.with_controller(move |controller| controller.adopt(&live, inherited_sockets))
            .await?;
        let network = self.clone();
        skep_base::threads::spawn(async move {
            smol::Timer::after(RESTORED_SERVICES_TTL).await;
            if let Err(e) = network
                .with_controller(NetworkController::expire_restored_services)
                .await
            {
                log::warn!("network: services: {e}");
            }
        })
        .detach();
        skep_base::threads::spawn(repair_loop(Arc::downgrade(&self.controller), addresses))
            .detach();
        Ok(())
    }

    /// Returns whether traffic to other nodes is still forwarded using the previous agent's state.
    pub async fn has_tunnel_state(&self) -> bool {
        self.with_controller(|controller| controller.overlay().data_path_address().is_some())
            .await
    }

    /// Connects a running container to another network. Returns its updated sandbox.
    pub async fn connect(
        &self,
        network: &str,
        container: &str,
        settings: EndpointSettings,
    ) -> Result<Sandbox> {
        let network = network.to_owned();
        let container = container.to_owned();
        self.with_controller(move |controller| controller.connect(&network, &container, &settings))
            .await
    }

    /// Disconnects a running container from a network. Returns its updated sandbox.
    pub async fn disconnect(&self, network: &str, container: &str) -> Result<Sandbox> {
        let network = network.to_owned();
        let container = container.to_owned();
        self.with_controller(move |controller| controller.disconnect(&network, &container))
            .await
    }

    /// Updates DNS after a container was renamed.
    pub async fn rename(&self, container: &str, name: &str) {
        let container = container.to_owned();
        let name = name.to_owned();
        self.with_controller(move |controller| controller.rename(&container, &name))
            .await;
    }

    /// Updates a container's links after they changed, or after a linked container started or was
    /// renamed. Returns the updated sandbox if its hosts file changed.
    pub async fn update_links(&self, container: &str, links: Vec<String>) -> Option<Sandbox> {
        let container = container.to_owned();
        self.with_controller(move |controller| controller.update_links(&container, links))
            .await
    }

    /// Subscribes to the names of standalone containers on swarm networks. Sends them now and after
    /// every change. Supports one subscriber.
    pub async fn subscribe_names(&self) -> Receiver<Vec<ContainerNames>> {
        self.with_controller(NetworkController::subscribe_names)
            .await
    }

    /// Returns the local networks and the last known swarm networks.
    pub async fn networks(&self) -> Vec<NetworkView> {
        self.with_controller(|controller| controller.views()).await
    }

    /// Finds a network by full ID, name or unique ID prefix. Fails with `network X not found`.
    pub async fn network(&self, network: &str) -> Result<NetworkView> {
        let network = network.to_owned();
        self.with_controller(move |controller| controller.view(&network))
            .await
    }

    /// Creates a network with local scope.
    pub async fn create(&self, spec: NetworkSpec, now: WallTime) -> Result<NetworkId> {
        self.with_controller(move |controller| controller.create(spec, now))
            .await
    }

    /// Removes a local network. Fails while a container is attached.
    pub async fn remove(&self, network: &str) -> Result<()> {
        let network = network.to_owned();
        self.with_controller(move |controller| controller.remove(&network))
            .await
    }

    /// Sets this node's underlay configuration. Call it on every change, before setting routes.
    pub async fn set_underlay(&self, underlay: Underlay) -> Result<()> {
        self.with_controller(move |controller| controller.set_underlay(underlay))
            .await
    }

    /// Replaces the full set of swarm networks. Call it whenever one changes.
    pub async fn set_cluster_networks(&self, networks: Vec<NetworkRecord>) -> Result<()> {
        self.with_controller(move |controller| controller.set_cluster_networks(networks))
            .await
    }

    /// Replaces all service names, published ports and live backends. Once it returns, no new
    /// connection goes to a backend that is not listed.
    pub async fn set_routes(&self, routes: Routes) -> Result<()> {
        let apply = move |controller: &mut NetworkController| {
            (controller.set_routes(&routes), controller.start_pause())
        };
        let (result, pause) = self.with_controller(apply).await;
        if let Some(pause) = pause {
            skep_base::threads::spawn(self.clone().end_pauses(pause)).detach();
        }
        result
    }

    /// Ends the load balancer's pause after `first`, and likewise each pause that follows it.
    async fn end_pauses(self, first: Duration) {
        let mut next = Some(first);
        while let Some(pause) = next {
            smol::Timer::after(pause).await;
            next = self.with_controller(NetworkController::end_pause).await;
        }
    }

    /// Returns the userspace forwarders that exchange overlay frames with other nodes.
    pub async fn forwarders(&self) -> Forwarders {
        self.with_controller(|controller| controller.overlay().forwarders())
            .await
    }

    /// Returns whether other nodes must use QUIC datagrams to reach this node.
    pub async fn lacks_vxlan(&self) -> bool {
        self.with_controller(|controller| controller.overlay().lacks_vxlan())
            .await
    }

    /// Sets which of this node's addresses is behind NAT as seen from other nodes.
    pub async fn set_nat_address(&self, address: Option<IpAddr>) {
        self.with_controller(move |controller| controller.set_nat_address(address))
            .await;
    }

    /// Sets the discovered path MTUs in bytes, by peer address.
    pub async fn set_path_mtus(&self, paths: BTreeMap<IpAddr, u32>) {
        self.with_controller(move |controller| controller.set_path_mtus(&paths))
            .await;
    }

    /// Returns the MTU of this node's underlay link, or a smaller path MTU to another node. `None`
    /// if unknown.
    pub async fn link_mtu(&self) -> Option<u32> {
        self.with_controller(|controller| controller.overlay().link_mtu())
            .await
    }

    /// Returns a channel that gets a message when [`Self::link_mtu`] changes, as it does when this
    /// node joins a swarm. Only one task may read it.
    pub async fn link_changes(&self) -> smol::channel::Receiver<()> {
        self.with_controller(|controller| controller.overlay().link_changes())
            .await
    }

    /// Returns the ports used by host processes, followed by those of standalone containers.
    pub async fn listeners(&self) -> Vec<Listener> {
        self.with_controller(NetworkController::listeners).await
    }

    /// Returns the contents of the host files from which `resolv.conf` is derived.
    pub fn resolver_files() -> Vec<String> {
        HostFiles::default().resolver_files()
    }

    /// Regenerates a running container's `resolv.conf`. Returns the text if it changed.
    pub async fn refresh_resolv_conf(&self, container: &str) -> Option<String> {
        let container = container.to_owned();
        self.with_controller(move |controller| controller.refresh_resolv_conf(&container))
            .await
    }

    /// Checks a new swarm network against this node's bridge networks. `host` is the node's name,
    /// for the error message.
    ///
    /// # Errors
    /// Fails if their subnets overlap.
    pub async fn check_no_overlap(&self, spec: NetworkSpec, host: &str) -> Result<()> {
        match self
            .with_controller(move |controller| controller.overlapping_bridge(&spec))
            .await
        {
            None => Ok(()),
            Some(own) => Err(Error::forbidden(format!(
                "invalid pool request: Pool overlaps with other one on this address space: network {own} of node {host}"
            ))),
        }
    }

    /// Returns warnings for the operator, as complete sentences for `info`. If the controller
    /// stays busy, returns one warning about that instead.
    pub async fn warnings(&self) -> Vec<AgentWarning> {
        // A request must not queue behind a call that hangs, or each would use up a pool thread.
        if let Some(patience) = WARNINGS_WAIT_MAX.checked_sub(self.controller.busy_for()) {
            let warnings = self.with_controller(|controller| {
                let faults = controller
                    .warnings()
                    .into_iter()
                    .map(|text| Topic::Network.warning(text));
                let advice = controller
                    .overlay()
                    .quic_advice()
                    .map(|text| Topic::Setup.warning(text));
                faults.chain(advice).collect()
            });
            if let Some(warnings) = with_timeout(patience, warnings).await {
                return warnings;
            }
        }
        vec![Topic::Network.warning(format!(
            "changes of this node's network have taken over {} s, and containers wait \
             for them: if that lasts, `dmesg` may name a failing disk or network driver",
            WARNINGS_WAIT_MAX.as_secs()
        ))]
    }
}

/// Reverts external changes to the kernel's state, periodically and when the node's addresses
/// change, until the `Network` is dropped.
async fn repair_loop(controller: Weak<SharedController>, addresses: AddressWatch) {
    let (change_tx, changes) = smol::channel::bounded(1);
    // In a task of its own, so that a tick does not register the socket with the reactor again.
    let _watcher = skep_base::threads::spawn(async move {
        loop {
            addresses.changed().await;
            let _ = change_tx.try_send(());
            smol::Timer::after(ADDRESS_CHANGE_PAUSE).await;
        }
    });
    let mut last_error = String::new();
    let mut interval = REPAIR_INTERVAL_MIN;
    let mut waited = Duration::ZERO;
    loop {
        let tick = async {
            skep_base::reactor::Timer::next_tick(REPAIR_INTERVAL_MIN).await;
            false
        };
        let has_changed = smol::future::or(tick, async { changes.recv().await.is_ok() }).await;
        waited += REPAIR_INTERVAL_MIN;
        if !has_changed && waited < interval {
            continue;
        }
        waited = Duration::ZERO;
        let Some(network) = controller
            .upgrade()
            .map(|controller| Network { controller })
        else {
            return;
        };
        let timed_repair = |controller: &mut NetworkController| {
            let start = Instant::now();
            (controller.repair(), start.elapsed())
        };
        let (repaired, elapsed) = network.with_controller(timed_repair).await;
        interval = (elapsed * REPAIR_IDLE_FACTOR).clamp(REPAIR_INTERVAL_MIN, REPAIR_INTERVAL_MAX);
        let failed = repaired.err();
        let failed = failed.map_or_else(String::new, |e| e.message);
        if failed != last_error && !failed.is_empty() {
            log::warn!("network: repair: {failed}");
        }
        last_error = failed;
    }
}

fn now() -> WallTime {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    WallTime(since.map_or(0, |since| since.as_nanos() as i64))
}

/// Entry points for the fuzz targets in `tests/fuzz`. Each panics if an invariant is broken.
#[cfg(feature = "fuzz")]
pub mod fuzz {
    pub use crate::dns::fuzz::dns_query;
    pub use crate::floating::fuzz::{arp_frame, mdns_packet, ndp_message};
    use crate::overlay::userspace::neighbor_proxy::{NeighborPacket, parse};

    /// Checks that a packet from a TAP device is refused, or splits into frames that merge again.
    pub fn tap_packet(packet: &[u8]) {
        crate::overlay::userspace::offload::check_round_trip(packet);
    }

    /// Checks that the reply to an ARP or NDP request is not itself a request.
    pub fn neighbor_request(frame: &[u8]) {
        if let Some(NeighborPacket::Request(request)) = parse(frame) {
            let reply = request.reply([2, 0x42, 10, 0, 1, 6]);
            assert_eq!(parse(&reply), Some(NeighborPacket::Other));
        }
    }
}
