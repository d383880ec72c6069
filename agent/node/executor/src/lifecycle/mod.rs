//! [`Executor`] and the state changes of a container: create, start, stop, exit, remove, and
//! restore after an agent restart. `task` runs the engine's steps, and `inspect` and `commit` serve
//! the API operations that combine several parts.

mod backup_survey;
mod boot_loop;
mod bound_paths;
mod commit;
mod create;
mod data_report;
mod docker_volumes;
mod exit;
pub(crate) mod freeze;
mod hooks;
mod image_trials;
mod inspect;
mod own_files;
mod project_files;
mod remove;
mod restore;
pub(crate) mod restore_staging;
mod returned_disks;
mod set_aside;
mod shared_namespaces;
mod signal;
mod start;
mod start_check;
mod stop;
mod takeover;
mod task;
mod task_containers;
mod update;
mod volume_export;
mod volume_recording;
pub(crate) mod volume_restore;
mod written_files;

use crate::cluster_requests::{ClusterClient, ClusterRequest};
use crate::container::index::ContainerIndex;
use crate::container::record_log::{RecordLog, StartupRecords};
use crate::disks::Disks;
use crate::events::Events;
use crate::fs::{ContainerFs, rootfs};
use crate::health::HealthMonitor;
use crate::image::Images;
use crate::image::gc::ImageGc;
use crate::image::pull::Puller;
use crate::io::exec::ExecSessions;
use crate::io::stats::StatsReader;
use crate::io::stdio::ContainerStdio;
use crate::live_configs::LiveConfigs;
use crate::mounts::ContainerMounts;
use crate::mounts::api_socket::StableApiSocket;
use crate::network::NetworkService;
use crate::observations::Observer;
use crate::paths::{Paths, Settings};
use crate::secrets::SecretStore;
use crate::step_queues::StepQueues;
use crate::volumes::Volumes;
use crate::volumes::service::VolumeService;
use skep_backend::EventLog;
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_control::worker::Observation;
use skep_model::Millis;
use skep_model::{PathQuery, PathState};
use skep_network::Network;
use skep_registry::Registries;
use smol::channel::Sender;
use smol::lock::Semaphore;
use std::sync::{Arc, Mutex};

/// Maximum number of concurrent container starts. Each costs a process and a few milliseconds of
/// CPU, and more concurrency only delays all of them.
const CONCURRENT_STARTS_MAX: usize = 8;

/// A cloneable handle to the node's containers. It runs their lifecycle, and gives access to the
/// parts that serve the API's other operations.
#[derive(Clone)]
pub struct Executor {
    inner: Arc<Inner>,
}

struct Inner {
    paths: Paths,
    containers: ContainerIndex,
    record_log: Arc<RecordLog>,
    /// The records read at startup, until `adopt` takes them.
    startup_records: Mutex<StartupRecords>,
    starts: Semaphore,
    steps: StepQueues,
    takeovers: takeover::Takeovers,
    /// By the tasks that are prepared, and have yet to start.
    start_orders: Mutex<std::collections::BTreeMap<skep_model::TaskId, data_report::StartOrder>>,
    trials: image_trials::ImageTrials,
    events: Events,
    observer: Observer,
    images: Images,
    puller: Puller,
    image_gc: ImageGc,
    secrets: SecretStore,
    live_configs: LiveConfigs,
    volumes: VolumeService,
    mounts: Arc<ContainerMounts>,
    network: Network,
    networks: NetworkService,
    fs: ContainerFs,
    execs: ExecSessions,
    stdio: ContainerStdio,
    stats: StatsReader,
    health: HealthMonitor,
}

impl Executor {
    /// Creates an executor with no containers. [`Executor::adopt`] loads the existing ones.
    pub fn new(
        settings: Settings,
        (store, registries): (skep_images::Store, Registries),
        network: Network,
        events: EventLog,
        observations: Sender<Box<Observation>>,
        requests: Sender<ClusterRequest>,
        api_socket: Option<StableApiSocket>,
    ) -> Result<Self> {
        let paths = Paths::new(settings);
        let disks = Arc::new(Disks::open(paths.data_dir()));
        let (record_log, startup_records, volumes) = open_storage(&paths, &disks)?;
        let containers = ContainerIndex::default();
        let steps = StepQueues::default();
        let events = Events::new(events);
        let observer = Observer::new(observations);
        let cluster = ClusterClient::new(requests);
        let images = Images::new(
            store,
            registries,
            cluster.clone(),
            steps.clone(),
            observer.clone(),
        );
        let puller = Puller::new(images.clone());
        let secrets = SecretStore::new(
            paths.run_dir(),
            cluster.clone(),
            steps.clone(),
            observer.clone(),
        );
        let mounts = Arc::new(ContainerMounts::new(
            volumes.clone(),
            disks,
            containers.clone(),
            events.clone(),
            paths.clone(),
            api_socket,
        ));
        Ok(Self {
            inner: Arc::new(Inner {
                image_gc: ImageGc::new(puller.clone(), images.clone(), containers.clone()),
                live_configs: LiveConfigs::new(
                    secrets.clone(),
                    cluster,
                    steps.clone(),
                    events.clone(),
                    observer.clone(),
                ),
                volumes: VolumeService::new(volumes, events.clone()),
                mounts: mounts.clone(),
                networks: NetworkService::new(
                    network.clone(),
                    containers.clone(),
                    record_log.clone(),
                    events.clone(),
                    paths.clone(),
                ),
                fs: ContainerFs::new(
                    containers.clone(),
                    images.clone(),
                    mounts,
                    events.clone(),
                    paths.clone(),
                ),
                execs: ExecSessions::new(containers.clone(), events.clone()),
                stdio: ContainerStdio::new(containers.clone(), events.clone(), paths.clone()),
                stats: StatsReader::new(containers.clone(), events.clone(), paths.clone()),
                health: HealthMonitor::new(events.clone(), observer.clone(), paths.clone()),
                startup_records: Mutex::new(startup_records),
                starts: Semaphore::new(CONCURRENT_STARTS_MAX),
                takeovers: takeover::Takeovers::default(),
                start_orders: Mutex::default(),
                trials: image_trials::ImageTrials::default(),
                paths,
                containers,
                record_log,
                steps,
                events,
                observer,
                images,
                puller,
                secrets,
                network,
            }),
        })
    }

    /// Returns the node's access to registries.
    pub fn registries(&self) -> &Registries {
        &self.inner.images.registries
    }

    /// Returns the node's network layer.
    pub fn network(&self) -> &Network {
        &self.inner.network
    }

    /// Returns the network operations that also involve containers or publish events.
    pub fn networks(&self) -> &NetworkService {
        &self.inner.networks
    }

    pub fn primaries(&self) -> crate::Primaries {
        crate::Primaries::new(
            self.inner.mounts.volumes.clone(),
            self.inner.containers.clone(),
            self.inner.events.clone(),
        )
    }

    pub fn volumes(&self) -> &VolumeService {
        &self.inner.volumes
    }

    /// Answers the leader's query about a host path. Blocks on the disk or on a file server.
    pub fn look_up_path(&self, query: &PathQuery) -> PathState {
        let found = self.inner.mounts.look_up(query);
        found.unwrap_or_else(|error| PathState::Unavailable(error.message))
    }

    pub fn fs(&self) -> &ContainerFs {
        &self.inner.fs
    }

    pub fn execs(&self) -> &ExecSessions {
        &self.inner.execs
    }

    pub fn stdio(&self) -> &ContainerStdio {
        &self.inner.stdio
    }

    pub fn stats(&self) -> &StatsReader {
        &self.inner.stats
    }

    /// Creates and returns a directory in memory, in which the service catalogue outlasts this
    /// agent. Blocks.
    pub fn catalog_dir(&self) -> Result<std::path::PathBuf> {
        self.inner.secrets.catalog_dir()
    }

    /// Starts image garbage collection, with the disk usage `threshold` in percent. Call it once,
    /// after [`Executor::adopt`].
    pub fn start_image_gc(&self, threshold: u8) {
        self.inner.image_gc.start(threshold);
    }

    /// Extends the lease of fenced tasks to `until`, on the boot-time clock. Their shims enforce it
    /// even if this agent dies.
    pub fn extend_lease(&self, until: Millis) {
        let text = until.0.to_string();
        let written = disk::write(
            &self.inner.paths.lease_file(),
            text.as_bytes(),
            Durability::Cached,
        );
        if let Err(error) = written {
            log::error!("{error}; fenced tasks will stop");
        }
    }
}

/// Creates the executor's directories, and loads the container records and the volumes.
fn open_storage(
    paths: &Paths,
    disks: &Disks,
) -> Result<(Arc<RecordLog>, StartupRecords, Arc<Volumes>)> {
    let data_dir = paths.data_dir();
    rootfs::create_mount_points(&paths.mount_points_dir())?;
    let (record_log, records) = RecordLog::open(data_dir)?;
    for dir in [
        data_dir.join("tasks"),
        paths.shim_dir(),
        paths.run_dir().join("tasks"),
    ] {
        std::fs::create_dir_all(&dir).map_err(|e| disk::io_error("mkdir", &dir, &e))?;
    }
    let root = data_dir.join("volumes");
    let volumes = match disks.check_volumes() {
        Ok(()) => Volumes::open(&root)?,
        Err(missing) => Volumes::without_disk(&root, missing),
    };
    Ok((Arc::new(record_log), records, Arc::new(volumes)))
}
