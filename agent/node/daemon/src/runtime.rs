//! Opens what runs containers: the image store, the networks and the executor.

use skep_backend::EventLog;
use skep_base::error::Result;
use skep_executor::{ClusterRequest, Executor, Settings, StableApiSocket};
use skep_http::Proxies;
use skep_network::Network;
use skep_provision::flags::Flags;
use skep_registry::Registries;
use smol::channel::Sender;

/// Maximum number of queued requests to fetch from other nodes. Each task sends one at a time.
pub(super) const FETCH_REQUESTS_MAX: usize = 64;

/// Opens the image store.
pub(super) async fn open_images(flags: &Flags) -> Result<skep_images::Store> {
    let data_dir = flags.data_dir.clone();
    let images = skep_base::threads::unblock(move || skep_images::Store::open(&data_dir)).await?;
    images.share_all_files(flags.image_share_all);
    Ok(images)
}

/// Opens the node's networks and creates the executor. Existing containers are not adopted yet.
pub(super) async fn open_executor(
    flags: &Flags,
    images: &skep_images::Store,
    events: &EventLog,
    observation_tx: Sender<Box<skep_control::worker::Observation>>,
    fetch_tx: Sender<ClusterRequest>,
    api_socket: Option<StableApiSocket>,
) -> Result<Executor> {
    let registries = Registries::new(&flags.registry_mirrors, &flags.insecure_registries)?;
    let registries = registries.with_proxies(Proxies::from_environment());
    let network = Network::open(skep_network::Options {
        data_dir: flags.data_dir.clone(),
        run_dir: flags.run_dir.clone(),
        no_vxlan: flags.no_vxlan,
        is_router: flags.ip_forward_no_drop,
        bip: flags.bip,
    })
    .await?;
    let settings = Settings {
        data_dir: flags.data_dir.clone(),
        run_dir: flags.run_dir.clone(),
        cgroup_parent: flags.cgroup_parent.clone(),
        json_logs: flags.json_logs,
        may_change: crate::host::sharing::may_change,
    };
    Executor::new(
        settings,
        (images.clone(), registries),
        network,
        events.clone(),
        observation_tx,
        fetch_tx,
        api_socket,
    )
}
