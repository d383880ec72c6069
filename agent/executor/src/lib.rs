//! The container lifecycle: image → root file system → network → shim. Exits and health
//! probes are reported to the engine as observations. All containers are created the same
//! way: a service's task is converted to the same request as `docker create`.
//!
//! Owns the table of this node's containers, their records (one shared log, see `record_log`)
//! and their files under `tasks/<id>/`. It has no access to HTTP or the cluster state: it
//! receives steps from the engine and sends back observations.
//!
//! Invariants:
//! - Operations that change one container are serialized by its `serial` lock. Operations
//!   on different containers run in parallel.
//! - A failed operation leaves no partial state.
//! - A container's exit is recorded before it is reported.
//!
//! Durability: a standalone container's record is synced on create, rename, update and
//! removal, because the user was promised the result. Its state is synced only when a user's
//! start or stop changes what should happen after a reboot. Other state changes, and all
//! data of a task's container, may be lost in a power failure, because the engine knows what
//! should run. State that a reboot ends anyway, such as the network's, is kept in the run
//! directory, which causes no flash wear.
//!
//! | file | responsibility |
//! |---|---|
//! | `record`, `names` | stored data, the state machine and names; no I/O |
//! | `record_log` | the record log on disk |
//! | `table`, `container` | containers in memory, and lookup by name |
//! | `create`, `mounts`, `image` | container creation |
//! | `start`, `exit`, `stop`, `remove`, `restore` | the lifecycle |
//! | `exec`, `stdio`, `health` | processes and streams in a container |
//! | `rootfs`, `archive`, `changes`, `commit` | a container's files |
//! | `api_socket` | the stable API socket for containers |
//! | `task`, `files`, `cluster_requests` | the engine's steps; secrets and configs; requests to other nodes |
//! | `networks`, `links` | network connect and disconnect; links on the default bridge |
//! | `snapshot`, `stats` | data for inspect and stats |

mod cluster_requests;
mod container;
mod fs;
mod image;
mod io;
mod lifecycle;
mod mounts;
mod network;
mod task;
mod volumes;

pub use cluster_requests::{ClusterRequest, FetchEvent};
use container::Container;
use container::index::Table;
pub use mounts::api_socket::StableApiSocket;
pub use mounts::secrets::FileContent;
use skep_backend::EventLog;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_control::model::{Millis, WallTime};
use skep_control::worker::Observation;
use skep_network::Network;
use smol::channel::Sender;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};
use volumes::Volumes;

/// The subdirectory of `DATA/node` that holds the runtime's mount points.
const MOUNT_POINTS_DIR: &str = "places";
/// Maximum number of concurrent container starts. Each costs a process and a few milliseconds of
/// CPU, and more concurrency only delays all of them.
const CONCURRENT_STARTS_MAX: usize = 8;

/// The executor's directories and options.
#[derive(Clone, Debug)]
pub struct Settings {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// Has no leading or trailing slash.
    pub cgroup_parent: String,
    /// Whether `json-file` logs are also written in Docker's format.
    pub json_logs: bool,
}

/// A cloneable handle to the node's containers.
#[derive(Clone)]
pub struct Executor(Arc<Inner>);

struct Inner {
    settings: Settings,
    images: skep_images::Store,
    network: Network,
    volumes: Volumes,
    /// The stable API socket for containers. `None` if it could not be opened.
    api_socket: Option<StableApiSocket>,
    record_log: container::record_log::RecordLog,
    /// The records read at startup, until `adopt` takes them.
    startup_records: Mutex<container::record_log::StartupRecords>,
    events: EventLog,
    /// Boxed, because the bounded channel allocates its full capacity up front.
    observations: Sender<Box<Observation>>,
    table: Mutex<Table>,
    execs: Mutex<io::exec::ExecSessions>,
    files: mounts::secrets::FileStore,
    tasks: Mutex<task::Queues>,
    starts: smol::lock::Semaphore,
    pulls: image::pull::PullState,
}

impl Executor {
    /// Creates an executor with no containers. [`Executor::adopt`] loads the existing ones.
    pub fn new(
        settings: Settings,
        images: skep_images::Store,
        network: Network,
        events: EventLog,
        observations: Sender<Box<Observation>>,
        requests: Sender<ClusterRequest>,
        api_socket: Option<StableApiSocket>,
    ) -> Result<Self> {
        let node = settings.data_dir.join("node");
        fs::rootfs::create_mount_points(&node.join(MOUNT_POINTS_DIR))?;
        let (record_log, startup_records) =
            container::record_log::RecordLog::open(&node.join("containers"))?;
        for dir in [
            settings.data_dir.join("tasks"),
            settings.run_dir.join("shim"),
            settings.run_dir.join("tasks"),
        ] {
            std::fs::create_dir_all(&dir)
                .map_err(|e| skep_base::disk::io_error("mkdir", &dir, &e))?;
        }
        let files = mounts::secrets::FileStore::new(&settings.run_dir, requests);
        let volumes = Volumes::open(&settings.data_dir.join("volumes"))?;
        Ok(Self(Arc::new(Inner {
            settings,
            images,
            network,
            volumes,
            api_socket,
            record_log,
            startup_records: Mutex::new(startup_records),
            events,
            observations,
            table: Mutex::default(),
            execs: Mutex::default(),
            files,
            tasks: Mutex::default(),
            starts: smol::lock::Semaphore::new(CONCURRENT_STARTS_MAX),
            pulls: image::pull::PullState::default(),
        })))
    }

    pub fn network(&self) -> &Network {
        &self.0.network
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds a container by full ID, name or unique ID prefix.
    fn find(&self, name_or_id: &str) -> Result<Arc<Container>> {
        self.table().find(name_or_id)
    }

    /// Finds a container that another container's request refers to. A missing one is a 400,
    /// because clients take a 404 to mean that the image is missing, and pull it.
    fn find_referenced(&self, name_or_id: &str) -> Result<Arc<Container>> {
        self.find(name_or_id).map_err(|e| Error::invalid(e.message))
    }

    /// Returns all containers, in no particular order.
    fn all(&self) -> Vec<Arc<Container>> {
        self.table().all()
    }

    /// Sends an observation to the engine. The channel is closed only during shutdown.
    async fn observe(&self, observation: Observation) {
        let sent = self.0.observations.send(Box::new(observation)).await;
        if sent.is_err() {
            log::debug!("dropped an observation during shutdown");
        }
    }

    /// Returns a container's persistent directory.
    fn container_dir(&self, id: &str) -> PathBuf {
        self.0.settings.data_dir.join("tasks").join(id)
    }

    /// Returns the lowest layer of every container. See [`fs::rootfs::create_mount_points`].
    fn mount_points_dir(&self) -> PathBuf {
        self.0.settings.data_dir.join("node").join(MOUNT_POINTS_DIR)
    }

    /// Returns a container's run directory, which a reboot clears.
    fn container_run_dir(&self, id: &str) -> PathBuf {
        self.0.settings.run_dir.join("tasks").join(id)
    }

    fn shim_dir(&self) -> PathBuf {
        self.0.settings.run_dir.join("shim")
    }

    fn lease_file(&self) -> PathBuf {
        self.0.settings.run_dir.join("lease")
    }

    /// Extends the lease of fenced tasks to `until`, on the boot-time clock. Their shims enforce it
    /// even if this agent dies.
    pub fn extend_lease(&self, until: Millis) {
        let text = until.0.to_string();
        let written = disk::write(&self.lease_file(), text.as_bytes(), Durability::Cached);
        if let Err(error) = written {
            log::error!("{error}; fenced tasks will stop");
        }
    }
}

/// Returns the wall-clock time, for display.
pub fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    WallTime(since.map_or(0, |since| {
        i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
    }))
}

/// Returns a random ID of 64 hexadecimal characters.
///
/// The first 12 characters are a container's host name and its DNS name on its networks. They are
/// never all digits, which would otherwise happen in 1 of 280 IDs. The C library treats such a name
/// as an invalid IP address and sends no DNS query.
pub fn random_id() -> Result<String> {
    loop {
        let mut bytes = [0_u8; 32];
        rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
            .map_err(|e| Error::internal(format!("no randomness: {e}")))?;
        let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        if id.bytes().take(12).any(|digit| !digit.is_ascii_digit()) {
            return Ok(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_id_is_never_all_digits() {
        for _ in 0..10_000 {
            let id = random_id().expect("an id");
            assert_eq!(id.len(), 64);
            assert!(id[..12].parse::<u64>().is_err(), "{id}");
        }
    }
}
