//! The container lifecycle: image → root file system → network → shim. Exits and health
//! probes are reported to the engine as observations. All containers are created the same
//! way: a service's task is converted to the same request as `docker create`.
//!
//! The crate owns this node's containers and volumes, the containers' records (one shared log) and
//! their files under `tasks/<id>/`. It has no access to HTTP or the cluster state: it receives
//! steps from the engine and sends back observations.
//!
//! Invariants:
//! - Operations that change one container are serialized by its `op_lock`. Operations on
//!   different containers run in parallel.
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
//! [`Executor`] runs the lifecycle and composes the other parts. Each part keeps its state private
//! and receives the parts that it needs in its constructor. A module imports only from the modules
//! below it in this table.
//!
//! | module | main types | responsibility |
//! |---|---|---|
//! | `lifecycle` | [`Executor`] | create to remove; restore; commit; inspect; the engine's steps |
//! | `health` | `HealthMonitor` | health checks |
//! | `io` | [`ExecSessions`], [`ContainerStdio`], [`StatsReader`] | exec, attach, logs and stats |
//! | `network` | [`NetworkService`] | connect and disconnect; legacy links; `resolv.conf` |
//! | `mounts` | `ContainerMounts`, [`StableApiSocket`] | a container's bind mounts and volumes |
//! | `volumes` | `Volumes`, [`VolumeService`] | named volumes on disk, and their API |
//! | `fs` | [`ContainerFs`] | a container's files: `cp`, `export` and `diff` |
//! | `image` | `Images`, `Puller`, `ImageGc` | image lookup, registry pulls, garbage collection |
//! | `live_configs` | `LiveConfigs` | renders catalogue configs again, and signals their tasks |
//! | `secrets` | `SecretStore` | the secrets and configs of tasks, on a tmpfs |
//! | `step_queues` | `StepQueues` | the order and cancellation of each task's steps |
//! | `cluster_requests` | `ClusterClient`, [`ClusterRequest`] | requests to other nodes |
//! | `observations` | `Observer` | reports to the engine |
//! | `events` | `Events` | Docker's events |
//! | `paths` | [`Settings`], `Paths` | the locations of files and cgroups |
//! | `project` | | which Compose project a container belongs to |
//! | `container` | `Container`, `ContainerIndex`, `RecordLog` | containers in memory and on disk |
//! | `shim_processes`, `id`, `time` | | shim processes in `/proc`, random IDs, the clock |

mod cluster_requests;
mod container;
mod disks;
mod events;
mod fingerprint;
mod fs;
mod health;
mod id;
mod identity;
mod image;
mod io;
mod lifecycle;
mod live_configs;
mod mounts;
mod network;
mod observations;
mod paths;
mod project;
mod secrets;
mod shim_processes;
mod step_queues;
mod time;
mod volumes;

pub use cluster_requests::{CatalogUpdate, ClusterRequest, FetchEvent, FetchedFile, TaskOrder};
pub use fs::ContainerFs;
pub use id::random_id;
pub use io::exec::ExecSessions;
pub use io::stats::StatsReader;
pub use io::stdio::ContainerStdio;
pub use lifecycle::Executor;
pub use lifecycle::freeze::Frozen;
pub use lifecycle::restore_staging::{RestoreStaging, StagedSession};
pub use lifecycle::volume_restore::StagedFiles;
pub use mounts::api_socket::StableApiSocket;
pub use network::NetworkService;
pub use paths::Settings;
pub use time::now;
pub use volumes::primary::{Primaries, Writer};
pub use volumes::service::VolumeService;
