//! A stub node for tests. The test sets its leader and containers, and it connects to other stubs
//! over socket pairs.

use crate::Server;
use skep_backend::*;
use skep_base::error::{Error, Result};
use skep_control::distribution::copies::Removal;
use skep_control::engine::Operation;
use skep_control::engine::{
    Config, Contact, Engine, LogKey, Recovered, Request, RequestReply, View,
};
use skep_control::model::replication::{
    ReplicatedVolume, RestorePoint, RestoreRequest, VolumeReply, VolumeRequest,
};
use skep_control::model::stack::{StackReport, StackRequest};
use skep_control::model::{
    Cluster, ContainerCreate, ContainerId, EndpointSettings, Millis, NetworkId, NetworkSpec,
    TlsDescription, WallTime, WorkerAccess,
};
use skep_types::image_copies::ImageCopies;
use skep_types::replication::SyncedCopy;
use smol::channel::{Sender, bounded};
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use smol::net::unix::UnixStream;
use smol::stream::StreamExt as _;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

/// The simulated network: each node's listener, by node name.
pub(crate) type Lan = Arc<Mutex<BTreeMap<String, StubListener>>>;

/// How a node behaves when it is dialed.
#[derive(Clone)]
pub(crate) enum StubListener {
    Open(Sender<PeerStream>),
    /// Responds to the ping, then reads the request and closes the connection.
    DropAfterPing,
    /// Closes the connection without responding even to a ping.
    Dead,
}

#[derive(Clone)]
pub(crate) struct Stub {
    inner: Arc<Inner>,
}

struct Inner {
    name: String,
    lan: Lan,
    pub(super) state: Mutex<StubState>,
}

/// The stub's configured state and the operations that it has performed.
#[derive(Default)]
pub(super) struct StubState {
    pub(super) leader: Option<Leadership>,
    pub(super) has_quorum: bool,
    pub(super) containers: Vec<String>,
    pub(super) locations: BTreeMap<String, Contact>,
    pub(super) operations: Vec<String>,
}

pub(super) fn contact(name: &str) -> Contact {
    let last = name.bytes().last().unwrap_or_default();
    Contact {
        node: name.into(),
        addr: ([10, 0, 0, last], 2377).into(),
    }
}

impl Stub {
    pub(crate) fn new(lan: &Lan, name: &str, leader: Leadership) -> Self {
        let state = StubState {
            leader: Some(leader),
            has_quorum: true,
            ..StubState::default()
        };
        Self {
            inner: Arc::new(Inner {
                name: name.to_owned(),
                lan: lan.clone(),
                state: Mutex::new(state),
            }),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, StubState> {
        self.inner.state.lock().unwrap()
    }

    fn record(&self, operation: String) {
        self.state().operations.push(operation);
    }

    /// Starts serving peers and clients. Returns the path of the client socket.
    pub(super) fn serve(&self) -> PathBuf {
        let (to, peers) = bounded(8);
        let listener = StubListener::Open(to);
        self.inner
            .lan
            .lock()
            .unwrap()
            .insert(self.inner.name.clone(), listener);
        let dir = std::env::temp_dir().join(format!("skep-pass-on-{}", std::process::id()));
        static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let path = dir.join(format!("{number}.sock"));
        let server = Server::bind(&[format!("unix://{}", path.display())], None).unwrap();
        let (stop, stopped) = bounded(1);
        // Keep the server running until the test process exits.
        std::mem::forget(stop);
        skep_base::threads::spawn(server.run(self.clone(), peers, stopped)).detach();
        path
    }
}

/// Returns the error for operations that these tests do not use.
fn unsupported<T>() -> Result<T> {
    Err(Error::not_implemented("not in these tests"))
}

impl skep_backend::SiteLeader for Stub {
    async fn site_status(&self) -> Result<skep_types::site::SiteStatus> {
        Ok(Default::default())
    }

    async fn take_order(&self, _: Vec<u8>) -> Result<()> {
        Ok(())
    }

    async fn take_blob(&self, _: Box<dyn std::io::Read + Send>) -> Result<()> {
        Ok(())
    }

    async fn site_report(&self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }
}

impl Backend for Stub {
    async fn info(&self) -> NodeInfo {
        let mut info = NodeInfo::default();
        info.swarm.node_id.clone_from(&self.inner.name);
        info.swarm.state = SwarmState::Active;
        info
    }
    fn images(&self) -> &skep_images::Store {
        unreachable!("these tests do not use the image store")
    }
    fn events(&self, _since: Option<WallTime>) -> EventSubscription {
        EventSubscription {
            past: Vec::new(),
            live: Box::pin(smol::stream::empty()),
        }
    }
    async fn history(
        &self,
        _: skep_types::history::HistoryQuery,
    ) -> Result<skep_types::history::NodeHistory> {
        unsupported()
    }
    fn publish(&self, _event: Event) {}
    fn record_response(&self, _status: u16) {}
    async fn request(&self, request: impl Into<Operation> + Send) -> Result<RequestReply> {
        let Operation::Request(request) = request.into() else {
            return unsupported();
        };
        self.record(format!("{request:?}"));
        match request {
            Request::NodePrune => Ok(RequestReply::Pruned(vec![self.inner.name.as_str().into()])),
            _ => Err(Error::conflict("refused by its leader")),
        }
    }
    async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        let config = Config {
            seed: [7; 32],
            listen_addr: "10.0.0.1:2377".into(),
            member: None,
            log_keys: Some(LogKey::new([7; 32]).into()),
        };
        let engine = Engine::new(Millis(0), WallTime(0), config, Recovered::default());
        read(engine.unwrap().view())
    }
    fn tls(&self, _cluster: &Cluster) -> TlsDescription {
        TlsDescription::default()
    }
    async fn leader(&self) -> Leadership {
        self.state().leader.clone().unwrap()
    }
    async fn leader_timeout(&self) -> std::time::Duration {
        std::time::Duration::from_secs(3)
    }

    async fn disk_error(&self) -> Option<String> {
        None
    }

    async fn dial(&self, to: &Contact) -> Result<Box<dyn Duplex>> {
        let listener = self
            .inner
            .lan
            .lock()
            .unwrap()
            .get(to.node.as_str())
            .cloned();
        let (local, remote) = UnixStream::pair().unwrap();
        match listener {
            None => return Err(Error::unavailable(format!("node {} is away", to.node))),
            Some(StubListener::Open(listener)) => {
                let stream = PeerStream {
                    node: self.inner.name.as_str().into(),
                    stream: Box::new(remote),
                    is_manager: true,
                    access: WorkerAccess::Full,
                };
                assert!(listener.send(stream).await.is_ok());
            }
            Some(listener @ (StubListener::DropAfterPing | StubListener::Dead)) => {
                let mut remote = remote;
                skep_base::threads::spawn(async move {
                    let mut request = [0; 512];
                    let _ = remote.read(&mut request).await;
                    if matches!(listener, StubListener::DropAfterPing)
                        && request.starts_with(b"HEAD")
                    {
                        let _ = remote.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
                        let _ = remote.read(&mut request).await;
                    }
                })
                .detach();
            }
        }
        Ok(Box::new(local))
    }
    async fn read_barrier(&self) -> Result<()> {
        match self.state().has_quorum {
            true => Ok(()),
            false => Err(Error::unavailable("deposed")),
        }
    }
    async fn locate(&self, operation: &str) -> Option<RemoteTask> {
        Some(RemoteTask {
            contact: self.state().locations.get(operation)?.clone(),
            is_id_prefix: false,
        })
    }
    async fn container(&self, container: &str, _size: bool) -> Result<Container> {
        match self.state().containers.iter().any(|name| name == container) {
            true => Ok(Container {
                id: container.into(),
                name: container.into(),
                ..Container::default()
            }),
            false => Err(Error::not_found(format!("No such container: {container}"))),
        }
    }
    async fn container_kill(&self, container: &str, signal: &str) -> Result<()> {
        self.container(container, false).await?;
        self.record(format!("kill {container} {signal}"));
        Ok(())
    }
    async fn archive_put(
        &self,
        container: &str,
        path: &str,
        _options: ArchivePutOptions,
        mut body: Reader,
    ) -> Result<()> {
        let mut all = Vec::new();
        body.read_to_end(&mut all).await?;
        let sum: u64 = all.iter().map(|byte| u64::from(*byte)).sum();
        self.record(format!("put {container} {path} {} {sum}", all.len()));
        Ok(())
    }
    async fn exec_create(&self, container: &str, exec: ExecConfig) -> Result<String> {
        self.record(format!("exec {container} {:?}", exec.command));
        Ok("e1".into())
    }
    async fn exec(&self, exec: &str) -> Result<Exec> {
        let exists = self
            .state()
            .operations
            .iter()
            .any(|done| done.starts_with("exec"));
        match exists && exec == "e1" {
            true => Ok(Exec {
                id: exec.into(),
                ..Exec::default()
            }),
            false => Err(Error::not_found(format!("No such exec instance: {exec}"))),
        }
    }
    /// Echoes its input and writes `bye` at EOF.
    async fn startable_exec(&self, exec: &str) -> Result<Exec> {
        self.exec(exec).await
    }

    async fn exec_start(&self, _exec: &str, _start: ExecStart) -> Result<AttachedIo> {
        let (input, reader) = UnixStream::pair()?;
        let echo = smol::stream::unfold(Some(reader), |reader| async {
            let mut reader = reader?;
            let mut buffer = vec![0; 4096];
            let count = reader.read(&mut buffer).await.ok()?;
            buffer.truncate(count);
            let (bytes, reader) = match count {
                0 => (b"bye".to_vec(), None),
                _ => (buffer, Some(reader)),
            };
            let stream = StdStream::Stdout;
            Some((Ok(Chunk { stream, bytes }), reader))
        });
        Ok(AttachedIo {
            input: Some(Box::pin(input)),
            output: echo.boxed(),
        })
    }
    async fn resolve_image(
        &self,
        _name: &str,
    ) -> Result<(skep_images::Distribution, Option<String>)> {
        unsupported()
    }

    async fn fetch_image(
        &self,
        _name: &str,
        _platform: Option<skep_images::Platform>,
        _progress: smol::channel::Sender<skep_images::registry::Transfer>,
    ) -> Result<()> {
        unsupported()
    }

    async fn fetch_layer(
        &self,
        _layer: skep_images::Digest,
        _size: Option<u64>,
        _progress: smol::channel::Sender<skep_images::registry::Transfer>,
    ) -> Result<()> {
        unsupported()
    }

    async fn send_image(&self, _to: &Contact, _name: &str) -> Result<()> {
        unsupported()
    }

    async fn announce_tag(&self, _name: &str, _image: &str) -> Result<()> {
        Ok(())
    }

    async fn newer_image(&self, _name: &str) -> Option<String> {
        None
    }

    async fn release_image(&self, _name: &str, _removal: Removal) -> Option<String> {
        None
    }

    async fn conditions(&self, _: bool) -> Result<skep_types::condition::Conditions> {
        Ok(Default::default())
    }

    async fn test_alerts(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    async fn image_copies(&self) -> Vec<ImageCopies> {
        Vec::new()
    }

    async fn gather_image(&self, _name: &str, _architecture: &str) -> Result<skep_images::Digest> {
        unsupported()
    }

    async fn verify_images(&self) -> bool {
        true
    }

    async fn images_in_use(&self) -> Vec<skep_images::ImageUse> {
        Default::default()
    }
    async fn swarm_join(&self, _join: JoinRequest) -> Result<()> {
        unsupported()
    }
    async fn swarm_unlock(&self, _key: &str) -> Result<()> {
        unsupported()
    }
    async fn adopt_alerts(&self, _: skep_control::health::SentAlerts) -> Result<()> {
        unsupported()
    }
    async fn set_clock(&self, _: WallTime) -> Result<skep_types::machine::ClockChange> {
        unsupported()
    }
    async fn blink(&self, _: std::time::Duration) -> Result<String> {
        unsupported()
    }
    fn check_reboot(&self) -> Result<()> {
        unsupported()
    }
    async fn reboot(&self) -> Result<()> {
        unsupported()
    }
    async fn upgrade_agent(
        &self,
        _order: skep_control::model::UpgradeOrder,
    ) -> Result<skep_control::model::UpgradeReport> {
        unsupported()
    }
    async fn change_stack(&self, _request: StackRequest) -> Result<StackReport> {
        unsupported()
    }
    async fn decrypt_bundle_secrets(
        &self,
        _encrypted: String,
    ) -> Result<std::collections::BTreeMap<String, Vec<u8>>> {
        unsupported()
    }
    fn takes_worker_bundles(&self) -> bool {
        false
    }
    async fn containers(&self, _sizes: bool) -> Vec<Container> {
        Default::default()
    }
    async fn container_create(
        &self,
        _name: &str,
        _create: ContainerCreate,
        _platform: Option<String>,
    ) -> Result<ContainerId> {
        unsupported()
    }
    async fn container_start(&self, _container: &str) -> Result<()> {
        unsupported()
    }
    async fn container_stop(
        &self,
        _container: &str,
        _signal: &str,
        _grace_seconds: Option<i64>,
    ) -> Result<()> {
        unsupported()
    }
    async fn container_restart(
        &self,
        _container: &str,
        _signal: &str,
        _grace_seconds: Option<i64>,
    ) -> Result<()> {
        unsupported()
    }
    async fn container_pause(&self, _container: &str) -> Result<()> {
        unsupported()
    }
    async fn container_unpause(&self, _container: &str) -> Result<()> {
        unsupported()
    }
    async fn container_rename(&self, _container: &str, _name: &str) -> Result<()> {
        unsupported()
    }
    async fn container_unlink(&self, _container: &str, _alias: &str) -> Result<()> {
        unsupported()
    }
    async fn container_update(&self, _container: &str, _update: ContainerUpdate) -> Result<()> {
        unsupported()
    }
    async fn container_remove(&self, _container: &str, _options: RemoveOptions) -> Result<()> {
        unsupported()
    }
    async fn container_wait(&self, _container: &str, _until: WaitCondition) -> Result<ExitFuture> {
        unsupported()
    }
    async fn container_pids(&self, _container: &str) -> Result<Vec<u32>> {
        unsupported()
    }
    async fn container_stats(&self, _container: &str) -> Result<Stats> {
        unsupported()
    }
    async fn container_changes(&self, _container: &str) -> Result<Vec<Change>> {
        unsupported()
    }
    async fn container_commit(
        &self,
        _container: &str,
        _config: skep_control::model::Config,
        _pause: bool,
        _options: skep_images::ImportOptions,
    ) -> Result<String> {
        unsupported()
    }
    async fn container_export(&self, _container: &str) -> Result<ByteStream> {
        unsupported()
    }
    async fn archive_stat(&self, _container: &str, _path: &str) -> Result<PathStat> {
        unsupported()
    }
    async fn archive_get(&self, _container: &str, _path: &str) -> Result<(PathStat, ByteStream)> {
        unsupported()
    }
    async fn attach(&self, _container: &str, _options: AttachOptions) -> Result<AttachedIo> {
        unsupported()
    }
    async fn logs(&self, _container: &str, _query: LogQuery) -> Result<LogStream> {
        unsupported()
    }
    async fn resize(&self, _container: &str, _size: TerminalSize) -> Result<()> {
        unsupported()
    }
    async fn exec_resize(&self, _exec: &str, _size: TerminalSize) -> Result<()> {
        unsupported()
    }
    async fn networks(&self) -> Vec<NetworkSnapshot> {
        Default::default()
    }
    async fn known_network(&self, _reference: &str) -> Option<skep_control::model::Network> {
        None
    }
    async fn network_create(&self, _spec: NetworkSpec) -> Result<NetworkId> {
        unsupported()
    }
    async fn network_remove(&self, _network: &str) -> Result<()> {
        unsupported()
    }
    async fn network_connect(
        &self,
        _network: &str,
        _container: &str,
        _endpoint: EndpointSettings,
    ) -> Result<()> {
        unsupported()
    }
    async fn network_disconnect(
        &self,
        _network: &str,
        _container: &str,
        _force: bool,
    ) -> Result<()> {
        unsupported()
    }
    fn replicated_volumes(&self) -> std::collections::BTreeMap<String, ReplicatedVolume> {
        Default::default()
    }
    async fn change_volume(&self, _: VolumeRequest) -> Result<VolumeReply> {
        unsupported()
    }
    fn has_replica(&self, _: &str) -> bool {
        false
    }
    fn replica_export(&self, _: &str, _: Option<&str>) -> Result<skep_backend::ExportStream> {
        unsupported()
    }
    async fn restore_points(&self, _: &str) -> Result<Vec<RestorePoint>> {
        unsupported()
    }
    async fn restore_volumes(
        &self,
        _: RestoreRequest,
    ) -> Result<(u64, skep_control::model::stack::StackReport)> {
        unsupported()
    }
    async fn sync_volume(&self, _: &str, _: bool) -> Result<Vec<SyncedCopy>> {
        unsupported()
    }
    async fn volumes(&self, _sizes: bool) -> Vec<Volume> {
        Default::default()
    }
    async fn volume(&self, _name: &str) -> Result<Volume> {
        unsupported()
    }
    async fn volume_create(&self, _create: VolumeCreate) -> Result<Volume> {
        unsupported()
    }
    async fn record_volumes(
        &self,
        _names: Vec<String>,
        _max_pause: std::time::Duration,
    ) -> Result<skep_backend::ExportStream> {
        unsupported()
    }
    fn held_copies(
        &self,
    ) -> std::collections::BTreeMap<String, skep_control::model::backup::HeldCopy> {
        Default::default()
    }
    async fn begin_restore(
        &self,
        _restore: skep_backend::RestoreWithVolumes,
    ) -> Result<skep_backend::RestoreProgress> {
        unsupported()
    }
    async fn stage_volumes(
        &self,
        _session: &str,
        _upload: skep_backend::VolumeUpload,
    ) -> Result<()> {
        unsupported()
    }
    async fn finish_restore(
        &self,
        _session: &str,
        _restore: skep_backend::RestoreWithVolumes,
    ) -> Result<skep_backend::RestoreProgress> {
        unsupported()
    }
    async fn cancel_restore(&self, _session: &str) -> Result<()> {
        unsupported()
    }
    async fn volume_export(
        &self,
        _name: &str,
        _max_pause: std::time::Duration,
    ) -> Result<skep_backend::ExportStream> {
        unsupported()
    }
    async fn volume_import(
        &self,
        _name: &str,
        _force: bool,
        _archive: Option<Box<dyn std::io::Read + Send>>,
    ) -> Result<()> {
        unsupported()
    }
    async fn volume_remove(&self, _name: &str, _force: bool) -> Result<()> {
        unsupported()
    }
}

/// Sends raw bytes and returns the whole response.
pub(super) async fn send_raw(socket: &PathBuf, bytes: &[u8]) -> String {
    let mut stream = connect(socket).await;
    stream.write_all(bytes).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

pub(super) async fn connect(socket: &PathBuf) -> UnixStream {
    UnixStream::connect(socket).await.unwrap()
}

/// Sends a request with a JSON body, which may be empty, and returns the whole response.
pub(super) async fn send_request(socket: &PathBuf, line: &str, body: &str) -> String {
    let length = body.len();
    let head = format!(
        "{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    send_raw(socket, head.as_bytes()).await
}
