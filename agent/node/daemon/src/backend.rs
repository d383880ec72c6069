//! Implements the API's `Backend` by delegating each call to the responsible subsystem.

use super::endpoint::Endpoint;
use super::engine_handle::EngineHandle;
use super::image_sharing::ImageSharing;
use super::swarm::Swarm;
use crate::metrics::Metrics;
use skep_backend::*;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_control::distribution::copies::Removal;
use skep_control::engine::Operation;
use skep_control::engine::{Contact, Request, RequestReply, View};
use skep_control::model::replication::{
    ReplicatedVolume, RestorePoint, RestoreRequest, VolumeReply, VolumeRequest,
};
use skep_control::model::stack::{StackReport, StackRequest};
use skep_control::model::{
    Cluster, Config, ContainerCreate, ContainerId, EndpointSettings, Network, NetworkId,
    NetworkSpec, TlsDescription, UpgradeOrder, UpgradeReport, WallTime,
};
use skep_executor::Executor;
use skep_images::registry::Transfer;
use skep_types::image_copies::ImageCopies;
use skep_types::replication::SyncedCopy;
use smol::channel::Sender;
use std::sync::Arc;

/// A shared handle to the node's subsystems.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) subsystems: Arc<Subsystems>,
}

pub(super) struct Subsystems {
    pub(super) floating: super::floating::Floating,
    pub(super) site: super::site::SiteLeadership,
    pub(super) condition: super::load_monitor::ConditionReporter,
    pub(super) executor: Executor,
    pub(super) images: skep_images::Store,
    pub(super) events: EventLog,
    pub(super) history: super::history::History,
    pub(super) engine: EngineHandle,
    pub(super) facts: NodeInfo,
    pub(super) swarm: Swarm,
    pub(super) endpoint: Endpoint,
    pub(super) image_sharing: ImageSharing,
    pub(super) metrics: Metrics,
    pub(super) health: super::health::Health,
    pub(super) write_error: super::engine_loop::log_writer::WriteError,
    pub(super) provision: Option<super::Provision>,
    /// The agent lacks `--no-worker-requests`.
    pub(super) takes_worker_bundles: bool,
    pub(super) replication: super::Replication,
    pub(super) installer: super::upgrade::Installer,
    pub(super) led: super::host::led::Led,
    pub(super) run_dir: std::path::PathBuf,
}

impl Node {
    /// Performs an operation, with the local work that some need besides the engine's.
    async fn perform(&self, operation: Operation) -> Result<RequestReply> {
        let subsystems = &self.subsystems;
        let request = match operation {
            Operation::Request(request) => request,
            Operation::Restore(restore) => return subsystems.swarm.restore(restore, self).await,
            operation => return subsystems.engine.request(operation).await,
        };
        if request.publishes() {
            subsystems.condition.refresh_ports().await;
        }
        if let Request::NetworkCreate(spec) = &request {
            let network = self.executor().network();
            network
                .check_no_overlap((**spec).clone(), &subsystems.swarm.hostname())
                .await?;
        }
        match request {
            Request::SwarmInit(init) => subsystems.swarm.init(init).await,
            Request::SwarmLeave { force } => super::provision::leave(self, force).await,
            request @ Request::SwarmUpdate { .. } => subsystems.swarm.update_swarm(request).await,
            request => subsystems.engine.request(request).await,
        }
    }

    fn executor(&self) -> &Executor {
        &self.subsystems.executor
    }
}

impl Backend for Node {
    async fn info(&self) -> NodeInfo {
        let mut facts = self.subsystems.facts.clone();
        facts
            .warnings
            .extend(self.executor().network().warnings().await);
        facts.warnings.extend(super::provision::warnings(self));
        facts.warnings.extend(self.subsystems.site.warnings());
        facts.warnings.extend(skep_base::damage::warnings());
        facts.ipv4_forwarding = super::host::info::is_forwarding_enabled();
        facts.warnings.extend(self.subsystems.swarm.clock_warning());
        facts.warnings.extend(self.subsystems.swarm.name_warnings());
        facts.hostname = self.subsystems.swarm.hostname();
        facts.swarm = self.subsystems.swarm.facts().await;
        facts
    }

    fn images(&self) -> &skep_images::Store {
        &self.subsystems.images
    }

    async fn resolve_image(
        &self,
        name: &str,
    ) -> Result<(skep_images::Distribution, Option<String>)> {
        self.subsystems.image_sharing.resolve_or_warn(name).await
    }

    async fn fetch_image(
        &self,
        name: &str,
        platform: Option<skep_images::Platform>,
        progress: Sender<Transfer>,
    ) -> Result<()> {
        let on_progress = send_to(progress);
        self.subsystems
            .image_sharing
            .download_image(name, platform, on_progress)
            .await
    }

    async fn fetch_layer(
        &self,
        layer: skep_images::Digest,
        size: Option<u64>,
        progress: Sender<Transfer>,
    ) -> Result<()> {
        let on_progress = send_to(progress);
        self.subsystems
            .image_sharing
            .download_base_layer(layer, size, on_progress)
            .await
    }

    async fn send_image(&self, to: &Contact, name: &str) -> Result<()> {
        self.subsystems.image_sharing.send_image(to, name).await
    }

    async fn announce_tag(&self, name: &str, image: &str) -> Result<()> {
        self.subsystems
            .image_sharing
            .announce_tag(name, image)
            .await
    }

    async fn newer_image(&self, name: &str) -> Option<String> {
        self.subsystems.image_sharing.newer_image(name).await
    }

    async fn release_image(&self, name: &str, removal: Removal) -> Option<String> {
        self.subsystems
            .image_sharing
            .release_image(name, removal)
            .await
    }

    async fn image_copies(&self) -> Vec<ImageCopies> {
        self.subsystems.image_sharing.image_copies().await
    }

    async fn gather_image(&self, name: &str, architecture: &str) -> Result<skep_images::Digest> {
        self.subsystems
            .image_sharing
            .gather_image(name, architecture)
            .await
    }

    async fn verify_images(&self) -> bool {
        self.subsystems.image_sharing.verify_images().await
    }

    async fn images_in_use(&self) -> Vec<skep_images::ImageUse> {
        self.executor().image_uses()
    }

    fn events(&self, since: Option<WallTime>) -> EventSubscription {
        self.subsystems.events.watch(since)
    }

    async fn history(
        &self,
        query: skep_types::history::HistoryQuery,
    ) -> Result<skep_types::history::NodeHistory> {
        self.subsystems.history.read(query).await
    }

    fn record_response(&self, status: u16) {
        self.subsystems.metrics.record_response(status);
    }

    fn publish(&self, event: Event) {
        self.subsystems.history.record_bundle(&event);
        self.subsystems.events.publish(event);
    }

    async fn request(&self, request: impl Into<Operation> + Send) -> Result<RequestReply> {
        self.perform(request.into()).await
    }

    async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        self.subsystems.engine.view(read).await
    }

    fn tls(&self, cluster: &Cluster) -> TlsDescription {
        super::swarm::tls_description(&cluster.ca_certs_pem(), &cluster.ca_cert_pem)
            .unwrap_or_default()
    }

    async fn leader(&self) -> Leadership {
        self.subsystems.swarm.leader().await
    }

    async fn conditions(&self, with_counts: bool) -> Result<skep_types::condition::Conditions> {
        super::health::report(self, with_counts).await
    }

    async fn test_alerts(&self) -> Result<Vec<String>> {
        super::health::test(self).await
    }

    async fn leader_timeout(&self) -> std::time::Duration {
        std::time::Duration::from_millis(
            self.subsystems
                .engine
                .view(|view| view.leader_wait_ms())
                .await,
        )
    }

    async fn disk_error(&self) -> Option<String> {
        let directory = self.subsystems.facts.data_dir.clone();
        let probed = directory.clone();
        if skep_base::threads::unblock(move || skep_base::disk::is_read_only(probed.as_ref())).await
        {
            return Some(format!(
                "The disk of {directory} is read-only, possibly after errors on a failing SD card: no container starts and no change is stored; `dmesg` names the errors"
            ));
        }
        let error = lock(&self.subsystems.write_error).clone()?;
        Some(format!("The swarm's state cannot be stored: {error}"))
    }

    async fn dial(&self, to: &Contact) -> Result<Box<dyn Duplex>> {
        super::api_dialer::dial(&self.subsystems.engine, &self.subsystems.endpoint, to).await
    }

    async fn read_barrier(&self) -> Result<()> {
        self.subsystems.swarm.barrier().await
    }

    async fn locate(&self, task_or_container: &str) -> Option<RemoteTask> {
        self.subsystems.swarm.locate(task_or_container).await
    }

    async fn swarm_join(&self, join: JoinRequest) -> Result<()> {
        self.subsystems.swarm.join(join).await
    }

    async fn swarm_unlock(&self, key: &str) -> Result<()> {
        self.subsystems.swarm.unlock(key).await
    }

    async fn adopt_alerts(&self, sent: skep_control::health::SentAlerts) -> Result<()> {
        super::health::adopt(self, sent).await
    }

    async fn set_clock(&self, time: WallTime) -> Result<skep_types::machine::ClockChange> {
        let run_dir = self.subsystems.run_dir.clone();
        let set = skep_base::threads::unblock(move || super::host::clock::set(&run_dir, time));
        let change = set.await?;
        if !change.is_synchronized {
            let hostname = self.subsystems.swarm.hostname();
            self.subsystems
                .history
                .record("node", "set-clock", &hostname);
        }
        Ok(change)
    }

    async fn blink(&self, duration: std::time::Duration) -> Result<String> {
        self.subsystems.led.blink(duration).await
    }

    fn check_reboot(&self) -> Result<()> {
        super::host::reboot::check()
    }

    async fn reboot(&self) -> Result<()> {
        skep_base::threads::unblock(super::host::reboot::start).await?;
        self.subsystems
            .history
            .record("node", "reboot", &self.subsystems.swarm.hostname());
        Ok(())
    }

    async fn upgrade_agent(&self, order: UpgradeOrder) -> Result<UpgradeReport> {
        // A task of its own, so that a lost connection cannot interrupt it halfway.
        let node = self.clone();
        let (sender, report) = smol::channel::bounded(1);
        let obey =
            async move { sender.try_send(node.subsystems.installer.obey(&node, order).await) };
        skep_base::threads::spawn(obey).detach();
        let report = report.recv().await;
        report.map_err(|_| super::engine_handle::stopping_error())
    }

    async fn change_stack(&self, request: StackRequest) -> Result<StackReport> {
        super::stacks::change(self, request).await
    }

    async fn decrypt_bundle_secrets(
        &self,
        encrypted: String,
    ) -> Result<std::collections::BTreeMap<String, Vec<u8>>> {
        super::stacks::decrypt_secrets(self, encrypted).await
    }

    fn takes_worker_bundles(&self) -> bool {
        self.subsystems.takes_worker_bundles
    }

    async fn containers(&self, sizes: bool) -> Vec<Container> {
        self.executor().containers(sizes).await
    }

    async fn container(&self, container: &str, size: bool) -> Result<Container> {
        self.executor().container(container, size).await
    }

    async fn container_create(
        &self,
        name: &str,
        create: ContainerCreate,
        platform: Option<String>,
    ) -> Result<ContainerId> {
        self.executor().create(name, create, platform).await
    }

    async fn container_start(&self, container: &str) -> Result<()> {
        self.executor().start(container).await
    }

    async fn container_stop(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        self.executor().stop(container, signal, grace_seconds).await
    }

    async fn container_restart(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        self.executor()
            .restart(container, signal, grace_seconds)
            .await
    }

    async fn container_kill(&self, container: &str, signal: &str) -> Result<()> {
        self.executor().kill(container, signal).await
    }

    async fn container_pause(&self, container: &str) -> Result<()> {
        self.executor().pause(container).await
    }

    async fn container_unpause(&self, container: &str) -> Result<()> {
        self.executor().unpause(container).await
    }

    async fn container_rename(&self, container: &str, name: &str) -> Result<()> {
        self.executor().rename(container, name).await
    }

    async fn container_unlink(&self, container: &str, alias: &str) -> Result<()> {
        self.executor().networks().unlink(container, alias).await
    }

    async fn container_update(&self, container: &str, update: ContainerUpdate) -> Result<()> {
        self.executor().update(container, update).await
    }

    async fn container_remove(&self, container: &str, options: RemoveOptions) -> Result<()> {
        self.executor().remove(container, options).await
    }

    async fn container_wait(&self, container: &str, until: WaitCondition) -> Result<ExitFuture> {
        self.executor().wait(container, until)
    }

    async fn container_pids(&self, container: &str) -> Result<Vec<u32>> {
        self.executor().stats().pids(container).await
    }

    async fn container_stats(&self, container: &str) -> Result<Stats> {
        self.executor().stats().sample(container).await
    }

    async fn container_changes(&self, container: &str) -> Result<Vec<Change>> {
        self.executor().fs().changes(container).await
    }

    async fn container_commit(
        &self,
        container: &str,
        config: Config,
        pause: bool,
        options: skep_images::ImportOptions,
    ) -> Result<String> {
        self.executor()
            .commit(container, config, pause, options)
            .await
    }

    async fn container_export(&self, container: &str) -> Result<ByteStream> {
        self.executor().fs().export(container).await
    }

    async fn archive_stat(&self, container: &str, path: &str) -> Result<PathStat> {
        self.executor().fs().archive_stat(container, path).await
    }

    async fn archive_get(&self, container: &str, path: &str) -> Result<(PathStat, ByteStream)> {
        self.executor().fs().archive_get(container, path).await
    }

    async fn archive_put(
        &self,
        container: &str,
        path: &str,
        options: ArchivePutOptions,
        body: Reader,
    ) -> Result<()> {
        self.executor()
            .fs()
            .archive_put(container, path, options, body)
            .await
    }

    async fn attach(&self, container: &str, options: AttachOptions) -> Result<AttachedIo> {
        self.executor().stdio().attach(container, options).await
    }

    async fn logs(&self, container: &str, query: LogQuery) -> Result<LogStream> {
        self.executor().stdio().logs(container, query).await
    }

    async fn resize(&self, container: &str, size: TerminalSize) -> Result<()> {
        self.executor().stdio().resize(container, size).await
    }

    async fn exec_create(&self, container: &str, exec: ExecConfig) -> Result<String> {
        self.executor().execs().create(container, exec).await
    }

    async fn startable_exec(&self, exec: &str) -> Result<Exec> {
        self.executor().execs().startable(exec)
    }

    async fn exec_start(&self, exec: &str, start: ExecStart) -> Result<AttachedIo> {
        self.executor().execs().start(exec, start).await
    }

    async fn exec_resize(&self, exec: &str, size: TerminalSize) -> Result<()> {
        self.executor().execs().resize(exec, size).await
    }

    async fn exec(&self, exec: &str) -> Result<Exec> {
        self.executor().execs().inspect(exec)
    }

    async fn networks(&self) -> Vec<NetworkSnapshot> {
        self.executor().networks().list().await
    }

    async fn known_network(&self, reference: &str) -> Option<Network> {
        let view = self.executor().network().network(reference).await.ok()?;
        Some(view.network).filter(|it| it.id.as_str() == reference || it.spec.name == reference)
    }

    async fn network_create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        self.executor().networks().create(spec).await
    }

    async fn network_remove(&self, network: &str) -> Result<()> {
        self.executor().networks().remove(network).await
    }

    async fn network_connect(
        &self,
        network: &str,
        container: &str,
        endpoint: EndpointSettings,
    ) -> Result<()> {
        self.executor()
            .networks()
            .connect(network, container, endpoint)
            .await
    }

    async fn network_disconnect(&self, network: &str, container: &str, force: bool) -> Result<()> {
        self.executor()
            .networks()
            .disconnect(network, container, force)
            .await
    }

    async fn change_volume(&self, request: VolumeRequest) -> Result<VolumeReply> {
        match self
            .subsystems
            .engine
            .operate(Operation::Volume(request))
            .await?
        {
            skep_control::engine::AnyReply::Volume(reply) => Ok(reply),
            other => Err(skep_base::error::Error::internal(format!(
                "unexpected reply {other:?}"
            ))),
        }
    }

    async fn sync_volume(&self, name: &str, verifies: bool) -> Result<Vec<SyncedCopy>> {
        self.subsystems.replication.sync(name, verifies).await
    }

    fn has_replica(&self, name: &str) -> bool {
        self.subsystems.replication.has_replica(name)
    }

    fn replica_export(
        &self,
        name: &str,
        point: Option<&str>,
    ) -> Result<skep_backend::ExportStream> {
        self.subsystems.replication.export(name, point)
    }

    async fn restore_points(&self, name: &str) -> Result<Vec<RestorePoint>> {
        self.subsystems.replication.points(name).await
    }

    async fn restore_volumes(
        &self,
        request: RestoreRequest,
    ) -> Result<(u64, skep_control::model::stack::StackReport)> {
        match self
            .subsystems
            .engine
            .operate(Operation::RestorePoints(request))
            .await?
        {
            skep_control::engine::AnyReply::Restoring(order, report) => Ok((order, *report)),
            other => Err(skep_base::error::Error::internal(format!(
                "unexpected reply {other:?}"
            ))),
        }
    }

    fn replicated_volumes(&self) -> std::collections::BTreeMap<String, ReplicatedVolume> {
        self.subsystems.replication.records()
    }

    async fn volumes(&self, sizes: bool) -> Vec<Volume> {
        self.executor().volumes().list(sizes).await
    }

    async fn volume(&self, name: &str) -> Result<Volume> {
        self.executor().volumes().inspect(name).await
    }

    async fn volume_create(&self, create: VolumeCreate) -> Result<Volume> {
        self.executor().volumes().create(create).await
    }

    async fn record_volumes(
        &self,
        names: Vec<String>,
        max_pause: std::time::Duration,
    ) -> Result<skep_backend::ExportStream> {
        self.executor().record_volumes(names, max_pause).await
    }

    fn held_copies(
        &self,
    ) -> std::collections::BTreeMap<String, skep_control::model::backup::HeldCopy> {
        self.subsystems.replication.held_copies()
    }

    async fn begin_restore(
        &self,
        restore: skep_backend::RestoreWithVolumes,
    ) -> Result<skep_backend::RestoreProgress> {
        let swarm = &self.subsystems.swarm;
        let staging = self.executor().restore_staging();
        swarm.begin_restore(restore, staging, self).await
    }

    async fn stage_volumes(&self, session: &str, upload: skep_backend::VolumeUpload) -> Result<()> {
        let staging = self.executor().restore_staging();
        let session = session.to_owned();
        skep_base::threads::unblock(move || staging.stage(&session, upload)).await
    }

    async fn finish_restore(
        &self,
        session: &str,
        restore: skep_backend::RestoreWithVolumes,
    ) -> Result<skep_backend::RestoreProgress> {
        let swarm = &self.subsystems.swarm;
        let staging = self.executor().restore_staging();
        swarm.finish_restore(session, restore, staging, self).await
    }

    async fn cancel_restore(&self, session: &str) -> Result<()> {
        let staging = self.executor().restore_staging();
        let session = session.to_owned();
        skep_base::threads::unblock(move || staging.remove(&session)).await
    }

    async fn volume_export(
        &self,
        name: &str,
        max_pause: std::time::Duration,
    ) -> Result<skep_backend::ExportStream> {
        self.executor().export_volume(name, max_pause).await
    }

    async fn volume_import(
        &self,
        name: &str,
        force: bool,
        archive: Option<Box<dyn std::io::Read + Send>>,
    ) -> Result<()> {
        let has_archive = archive.is_some();
        self.executor().import_volume(name, force, archive).await?;
        if has_archive {
            self.subsystems.replication.start_rounds(name);
        }
        Ok(())
    }

    async fn volume_remove(&self, name: &str, force: bool) -> Result<()> {
        self.executor().volumes().remove(name, force).await
    }
}

/// Returns a callback that sends progress updates, and drops them if the client is slow.
fn send_to(progress: Sender<Transfer>) -> impl Fn(Transfer) {
    move |transfer| _ = progress.try_send(transfer)
}
