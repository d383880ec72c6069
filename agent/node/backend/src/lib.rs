//! The interface between the API and the node.
//!
//! Defines the [`Backend`] trait, which `daemon::Node` implements, and its data types (snapshots,
//! streams, options). It depends on neither HTTP nor the executor, so each can be tested alone. The
//! API is generic over `B: Backend`.
//!
//! Invariants: the types are plain data, and a snapshot is a copy that never changes. Streams are
//! pull-based, so a container's output is read no faster than the client consumes it.

pub mod caller;
mod container;
mod drivers;
pub mod endpoint_options;
mod event;
mod exec;
mod network;
mod node;
mod site;
mod stats;
mod stream;
mod swarm;
mod unlock;
mod volume;
mod volume_export;
mod volume_restore;

pub use container::*;
pub use drivers::{LOG_DRIVERS, NETWORK_DRIVERS, unknown_log_driver};
pub use event::*;
pub use exec::*;
pub use network::*;
pub use node::*;
pub use site::SiteLeader;
pub use stats::*;
pub use stream::*;
pub use swarm::*;
pub use unlock::*;
pub use volume::*;
pub use volume_export::*;
pub use volume_restore::*;

use skep_base::error::Result;
use skep_control::distribution::copies::Removal;
use skep_control::engine::{Contact, Operation, RequestReply, View};
use skep_control::model::replication::{
    ReplicatedVolume, RestorePoint, RestoreRequest, VolumeReply, VolumeRequest,
};
use skep_control::model::stack::{StackReport, StackRequest};
use skep_control::model::{
    Cluster, Config, ContainerCreate, ContainerId, EndpointSettings, HostRestartPolicy, Network,
    NetworkId, NetworkSpec, TlsDescription, UpgradeOrder, UpgradeReport, WallTime,
};
use skep_types::history::{HistoryQuery, NodeHistory};
use skep_types::image_copies::ImageCopies;
use skep_types::replication::SyncedCopy;
use std::collections::BTreeMap;
use std::future::Future;

/// Expands to `impl Future + Send`, so the API can poll the result on any thread.
macro_rules! later {
    ($t:ty) => { impl Future<Output = $t> + Send };
}

/// The node operations that the API uses.
///
/// `container: &str` is always the user's input: a full ID, a name with or without its slash, or a
/// unique ID prefix, tried in that order. An unknown container yields
/// [`Kind::NotFound`](skep_base::error::Kind) with Docker's message `No such container: X`. An
/// ambiguous prefix yields `Kind::Invalid`.
pub trait Backend: SiteLeader + Clone + Send + Sync + 'static {
    // ---- the node

    /// Returns the node's data for `info`, `version` and `ping`.
    fn info(&self) -> later!(NodeInfo);
    /// Fails if this agent may not reboot its machine.
    fn check_reboot(&self) -> Result<()>;
    /// Resolves when an orderly reboot of the machine has started.
    fn reboot(&self) -> later!(Result<()>);
    /// Sets the machine's clock, unless NTP keeps it. Fails if this agent shares its machine.
    fn set_clock(&self, time: WallTime) -> later!(Result<skep_types::machine::ClockChange>);
    /// Makes the board's LED flash from now on, for `duration`. Returns the LED's name.
    fn blink(&self, duration: std::time::Duration) -> later!(Result<String>);
    /// The image store; cheap to clone, but its calls block (use `unblock`).
    fn images(&self) -> &skep_images::Store;
    /// Resolves an image name to its latest load in the swarm, or else with a warning to another.
    fn resolve_image(
        &self,
        name: &str,
    ) -> later!(Result<(skep_images::Distribution, Option<String>)>);
    /// Fetches an image from another node into the store and reports layer progress to the given
    /// channel. Returns `NotFound` if no node has it. Only managers can resolve a name without a
    /// digest. Dropping the future cancels the transfer unless other callers need the image too.
    fn fetch_image(
        &self,
        name: &str,
        platform: Option<skep_images::Platform>,
        moves: smol::channel::Sender<skep_images::registry::Transfer>,
    ) -> later!(Result<()>);
    /// Like `fetch_image`, for one layer that a bundle omits. Works on any node. `size` is the size
    /// that the bundle declares.
    fn fetch_layer(
        &self,
        layer: skep_images::Digest,
        size: Option<u64>,
        moves: smol::channel::Sender<skep_images::registry::Transfer>,
    ) -> later!(Result<()>);
    /// Makes node `to` fetch an image. `name` includes the digest.
    fn send_image(&self, to: &Contact, name: &str) -> later!(Result<()>);
    /// Records on the leader that a user has given `image` this tag here. Fails without a leader.
    fn announce_tag(&self, name: &str, image: &str) -> later!(Result<()>);
    /// Returns a pinned reference to a tag's latest load, if this node has an earlier one.
    fn newer_image(&self, name: &str) -> later!(Option<String>);
    /// Returns why the swarm needs this image or tag here, or `None` if it may be removed now.
    fn release_image(&self, name: &str, removal: Removal) -> later!(Option<String>);
    /// Lists the images that the swarm needs and, on the leader, their copies.
    fn image_copies(&self) -> later!(Vec<ImageCopies>);
    /// Fetches a service's image to this manager. Returns `NotFound` if no node has it.
    fn gather_image(&self, name: &str, architecture: &str) -> later!(Result<skep_images::Digest>);
    /// Verifies this node's images. Returns false if that continues in the background.
    fn verify_images(&self) -> later!(bool);
    /// Returns the images used by containers, running or not.
    fn images_in_use(&self) -> later!(Vec<skep_images::ImageUse>);
    /// Returns the retained events from `since` on, and a stream of future events.
    fn events(&self, since: Option<WallTime>) -> EventSubscription;
    /// Reads this node's history, which survives restarts.
    fn history(&self, query: HistoryQuery) -> later!(Result<NodeHistory>);
    /// Counts an API response with this HTTP status.
    fn record_response(&self, status: u16);
    /// Publishes an event. The image routes use it for pull, load, tag and others.
    fn publish(&self, event: Event);

    // ---- the swarm

    /// Sends a request to the engine. Resolves when the result is durable.
    fn request(&self, request: impl Into<Operation> + Send) -> later!(Result<RequestReply>);
    /// Reads a consistent view of the cluster state. `read` runs on the engine's loop, so it should
    /// copy what it needs and return.
    fn view<T, F>(&self, read: F) -> later!(T)
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static;
    /// Returns the cluster's certificate issuer and trust root.
    fn tls(&self, cluster: &Cluster) -> TlsDescription;
    /// Returns this node's current view of the leader. `Here` is unconfirmed until
    /// [`Backend::read_barrier`] succeeds.
    fn leader(&self) -> later!(Leadership);
    /// How long a request should wait for a leader.
    fn leader_timeout(&self) -> later!(std::time::Duration);
    /// Why the data directory cannot be written, if it cannot.
    fn disk_error(&self) -> later!(Option<String>);
    /// Opens a byte stream to another node's API, which speaks HTTP/1.1 as on its socket. Returns
    /// `Kind::Unavailable` if the node is not reached within a few seconds. The other node never
    /// forwards these requests.
    fn dial(&self, to: &Contact) -> later!(Result<Box<dyn Duplex>>);
    /// Read barrier: reads after it resolves include every write acknowledged before the call.
    /// Returns `Unavailable` if this node is not the leader or cannot confirm its leadership.
    fn read_barrier(&self) -> later!(Result<()>);
    /// Returns the other node that has a task or container. Accepts a full ID, a unique ID prefix,
    /// or a task name in full (`web.2.<id>`) or short form (`web.2`, the newest attempt). Returns
    /// `None` if it is local or unknown. Uses only local state, which on managers covers every
    /// task.
    fn locate(&self, task_or_container: &str) -> later!(Option<RemoteTask>);
    /// Joins a swarm and resolves once this node is a member. After 20 seconds it returns Docker's
    /// timeout error and keeps trying in the background.
    fn swarm_join(&self, join: JoinRequest) -> later!(Result<()>);
    /// Unlocks a locked node's state with the unlock key (`SWMKEY-1-…`).
    fn swarm_unlock(&self, key: &str) -> later!(Result<()>);
    /// Continues the agent upgrade that the leader has requested, and returns its progress.
    fn upgrade_agent(&self, order: UpgradeOrder) -> later!(Result<UpgradeReport>);

    // ---- stacks and bundles

    /// Deploys or rolls back a whole stack. Resolves when the result is durable.
    fn change_stack(&self, request: StackRequest) -> later!(Result<StackReport>);
    /// Decrypts a bundle's secrets. Returns `NotFound` if the swarm keeps no passphrase.
    fn decrypt_bundle_secrets(
        &self,
        encrypted: String,
    ) -> later!(Result<BTreeMap<String, Vec<u8>>>);
    /// Returns false if this node refuses all requests of workers, also for signed bundles.
    fn takes_worker_bundles(&self) -> bool;

    // ---- health

    /// Judges the swarm now, with what this node knows. Fails unless it is a manager.
    fn conditions(&self, with_counts: bool) -> later!(Result<skep_types::condition::Conditions>);
    /// Calls the webhook and the heartbeat URL, and returns a line for each.
    fn test_alerts(&self) -> later!(Result<Vec<String>>);
    /// Takes over the alerts that another manager has sent, on the leader. Resolves when they are
    /// stored.
    fn adopt_alerts(&self, sent: skep_control::health::SentAlerts) -> later!(Result<()>);

    // ---- backups with volumes

    /// Streams one instant of several volumes, without a copy on the node's disk.
    fn record_volumes(
        &self,
        names: Vec<String>,
        max_pause: std::time::Duration,
    ) -> later!(Result<ExportStream>);
    /// Returns this node's copies of replicated volumes.
    fn held_copies(&self) -> BTreeMap<String, skep_control::model::backup::HeldCopy>;
    /// Checks a restore, and returns a session for the volumes that it needs.
    fn begin_restore(&self, restore: RestoreWithVolumes) -> later!(Result<RestoreProgress>);
    /// Stores volumes for a restore. They are not visible before it finishes.
    fn stage_volumes(&self, session: &str, upload: VolumeUpload) -> later!(Result<()>);
    /// Creates the staged volumes, and restores the swarm.
    fn finish_restore(
        &self,
        session: &str,
        restore: RestoreWithVolumes,
    ) -> later!(Result<RestoreProgress>);
    /// Deletes the staged volumes.
    fn cancel_restore(&self, session: &str) -> later!(Result<()>);

    // ---- replicated volumes

    /// Returns the swarm's replicated volumes as this node knows them, also without a leader.
    fn replicated_volumes(&self) -> BTreeMap<String, ReplicatedVolume>;
    /// Shows or changes a replicated volume, on the leader.
    fn change_volume(&self, request: VolumeRequest) -> later!(Result<VolumeReply>);
    /// Sends a round to each replica of this node's primary. `verifies` compares every byte.
    fn sync_volume(&self, name: &str, verifies: bool) -> later!(Result<Vec<SyncedCopy>>);
    /// Returns true if this node has a complete replica of the volume, or restore points of it.
    fn has_replica(&self, name: &str) -> bool;
    /// Streams one of this node's restore points as a tar, or without one its replica.
    fn replica_export(&self, name: &str, point: Option<&str>) -> Result<ExportStream>;
    /// Returns this node's restore points of a volume, without its ID and name.
    fn restore_points(&self, name: &str) -> later!(Result<Vec<RestorePoint>>);
    /// Orders a restore, on the leader. Returns the order's ID, and the report of a stack's rollback.
    fn restore_volumes(
        &self,
        request: RestoreRequest,
    ) -> later!(Result<(u64, skep_control::model::stack::StackReport)>);

    // ---- containers

    /// Returns all containers, unordered. Sizes are computed only if `sizes` is set. What only
    /// inspect shows is left out: host files, execs, default paths and the names of links.
    fn containers(&self, sizes: bool) -> later!(Vec<Container>);
    /// Returns one container.
    fn container(&self, container: &str, size: bool) -> later!(Result<Container>);
    /// Creates a container from a validated request with defaults applied. Generates a name if
    /// `name` is empty. Fails with 404 `No such image: X` for an unknown image, or 409 if the name
    /// is taken.
    fn container_create(
        &self,
        name: &str,
        create: ContainerCreate,
        platform: Option<String>,
    ) -> later!(Result<ContainerId>);
    /// Starts a container. Returns `Kind::NotModified` if it is already running.
    fn container_start(&self, container: &str) -> later!(Result<()>);
    /// Sends `signal`, waits for the grace period and then sends SIGKILL. Resolves when the
    /// container has exited, or returns `NotModified` if it is not running. An empty signal or a
    /// grace period of `None` uses the container's setting. A negative grace period waits forever.
    fn container_stop(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> later!(Result<()>);
    fn container_restart(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> later!(Result<()>);
    /// Sends `signal`: a name with or without `SIG`, or a number. Empty means KILL.
    fn container_kill(&self, container: &str, signal: &str) -> later!(Result<()>);
    fn container_pause(&self, container: &str) -> later!(Result<()>);
    fn container_unpause(&self, container: &str) -> later!(Result<()>);
    fn container_rename(&self, container: &str, name: &str) -> later!(Result<()>);
    /// Removes a link on the default bridge, but not the linked container.
    fn container_unlink(&self, container: &str, alias: &str) -> later!(Result<()>);
    /// Updates limits and the restart policy. Zero fields are left unchanged.
    fn container_update(&self, container: &str, update: ContainerUpdate) -> later!(Result<()>);
    fn container_remove(&self, container: &str, options: RemoveOptions) -> later!(Result<()>);
    /// Registers a wait and returns a future that resolves on exit. An exit after registration is
    /// never missed.
    fn container_wait(&self, container: &str, until: WaitCondition) -> later!(Result<ExitFuture>);
    /// Returns the container's PIDs in the node's PID namespace.
    fn container_pids(&self, container: &str) -> later!(Result<Vec<u32>>);
    fn container_stats(&self, container: &str) -> later!(Result<Stats>);
    /// Returns the filesystem changes relative to the image.
    fn container_changes(&self, container: &str) -> later!(Result<Vec<Change>>);
    /// Creates an image from the container's changes on top of its image, and returns the ID.
    /// `config` overrides the container's configuration. `pause` freezes the container while its
    /// files are read.
    fn container_commit(
        &self,
        container: &str,
        config: Config,
        pause: bool,
        options: skep_images::ImportOptions,
    ) -> later!(Result<String>);
    /// Returns the root filesystem as a tar stream.
    fn container_export(&self, container: &str) -> later!(Result<ByteStream>);
    /// Returns the metadata of a path in the container, or 404 if it does not exist.
    fn archive_stat(&self, container: &str, path: &str) -> later!(Result<PathStat>);
    fn archive_get(&self, container: &str, path: &str) -> later!(Result<(PathStat, ByteStream)>);
    /// Unpacks a tar stream (plain, gzip or zstd) into a directory of the container.
    fn archive_put(
        &self,
        container: &str,
        path: &str,
        options: ArchivePutOptions,
        body: Reader,
    ) -> later!(Result<()>);

    // ---- stdio

    /// Attaches to the container's stdio. If it is not running, output begins with the first byte
    /// of its next start (`run` attaches before it starts). The output ends when the container
    /// exits.
    fn attach(&self, container: &str, options: AttachOptions) -> later!(Result<AttachedIo>);
    /// Returns the container's log. Works for stopped containers too.
    fn logs(&self, container: &str, query: LogQuery) -> later!(Result<LogStream>);
    fn resize(&self, container: &str, size: TerminalSize) -> later!(Result<()>);
    /// Creates an exec, which `exec_start` runs. Returns an ID of 64 hex digits.
    fn exec_create(&self, container: &str, exec: ExecConfig) -> later!(Result<String>);
    /// Returns an exec, or 409 if it has been started or its container does not run.
    fn startable_exec(&self, exec: &str) -> later!(Result<Exec>);
    /// Starts an exec and returns its stdio. The output ends after the exit code is known. With
    /// `detach` there is no stdio, and the output ends immediately.
    fn exec_start(&self, exec: &str, start: ExecStart) -> later!(Result<AttachedIo>);
    fn exec_resize(&self, exec: &str, size: TerminalSize) -> later!(Result<()>);
    /// Returns an exec, or 404 `No such exec instance: X`.
    fn exec(&self, exec: &str) -> later!(Result<Exec>);

    // ---- networks and volumes of this node

    /// Returns the node's local networks, including bridge, host and none.
    fn networks(&self) -> later!(Vec<NetworkSnapshot>);
    /// Returns the node's own record of the network with exactly this ID or name.
    fn known_network(&self, reference: &str) -> later!(Option<Network>);
    fn network_create(&self, spec: NetworkSpec) -> later!(Result<NetworkId>);
    fn network_remove(&self, network: &str) -> later!(Result<()>);
    fn network_connect(
        &self,
        network: &str,
        container: &str,
        endpoint: EndpointSettings,
    ) -> later!(Result<()>);
    fn network_disconnect(&self, network: &str, container: &str, force: bool)
    -> later!(Result<()>);
    /// Returns all volumes. Sizes are computed only if `sizes` is set.
    fn volumes(&self, sizes: bool) -> later!(Vec<Volume>);
    /// Returns a volume, or 404 `get X: no such volume`.
    fn volume(&self, name: &str) -> later!(Result<Volume>);
    /// Creates a volume, with a generated name if the name is empty. Succeeds if a volume with the
    /// same name and driver exists.
    fn volume_create(&self, create: VolumeCreate) -> later!(Result<Volume>);
    /// Streams one instant of a volume as a tar. No pause of its containers exceeds `max_pause`.
    fn volume_export(
        &self,
        name: &str,
        max_pause: std::time::Duration,
    ) -> later!(Result<ExportStream>);
    /// Creates a volume from a tar, or with `force` replaces an unused one's files. Without an
    /// archive, only checks that it would begin.
    fn volume_import(
        &self,
        name: &str,
        force: bool,
        archive: Option<Box<dyn std::io::Read + Send>>,
    ) -> later!(Result<()>);
    /// Removes a volume. Fails with 409 if it is in use, or with 404 if it is missing and `force`
    /// is not set.
    fn volume_remove(&self, name: &str, force: bool) -> later!(Result<()>);
}

/// The settings that `POST /containers/{id}/update` can change.
#[derive(Clone, Debug, Default)]
pub struct ContainerUpdate {
    /// Only the resource fields are used.
    pub resources: skep_control::model::HostConfig,
    /// `None` leaves the policy unchanged.
    pub restart_policy: Option<HostRestartPolicy>,
}
