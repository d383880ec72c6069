//! A stub node for tests. The test sets its leader and containers, and it connects to other stubs
//! over socket pairs.

use super::unused::{empty, unsupported};
use crate::Server;
use skep_backend::*;
use skep_base::error::{Error, Result};
use skep_control::engine::{self, Contact, Engine, LogKey, Recovered, Request, RequestReply, View};
use skep_images::ImportOptions;
use skep_model::{Config, ContainerCreate, ContainerId, Millis, WallTime, WorkerAccess};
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

impl Backend for Stub {}

impl System for Stub {
    async fn info(&self) -> NodeInfo {
        let mut info = NodeInfo::default();
        info.swarm.node_id.clone_from(&self.inner.name);
        info.swarm.state = SwarmState::Active;
        info
    }

    async fn warnings(&self) -> Vec<skep_types::condition::AgentWarning> {
        Vec::new()
    }

    empty! {
        fn record_response(u16);
    }
}

impl SwarmView for Stub {
    async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        let config = engine::Config {
            seed: [7; 32],
            listen_addr: "10.0.0.1:2377".into(),
            member: None,
            log_keys: Some(LogKey::new([7; 32]).into()),
        };
        let engine = Engine::new(Millis(0), WallTime(0), config, Recovered::default());
        read(engine.unwrap().view())
    }
}

impl SwarmRequests for Stub {
    async fn request(&self, request: Request) -> Result<RequestReply> {
        self.record(format!("{request:?}"));
        match request {
            Request::NodePrune => Ok(RequestReply::Pruned(vec![self.inner.name.as_str().into()])),
            _ => Err(Error::conflict("refused by its leader")),
        }
    }
}

impl Peers for Stub {
    async fn swarm_info(&self) -> SwarmInfo {
        self.info().await.swarm
    }

    async fn leader(&self) -> Leadership {
        self.state().leader.clone().unwrap()
    }

    async fn leader_timeout(&self) -> std::time::Duration {
        std::time::Duration::from_secs(3)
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
                    keeps_view: false,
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
        if self.state().has_quorum {
            Ok(())
        } else {
            Err(Error::unavailable("deposed"))
        }
    }

    async fn locate(&self, operation: &str) -> Option<RemoteTask> {
        Some(RemoteTask {
            contact: self.state().locations.get(operation)?.clone(),
            is_id_prefix: false,
        })
    }

    empty! {
        async fn disk_error() -> Option<String>;
    }
}

impl Containers for Stub {
    async fn container(&self, container: &str, _size: bool) -> Result<Container> {
        if self.state().containers.iter().any(|name| name == container) {
            Ok(Container {
                id: container.into(),
                name: container.into(),
                ..Container::default()
            })
        } else {
            Err(Error::not_found(format!("No such container: {container}")))
        }
    }

    unsupported! {
        async fn container_pids(&str) -> Result<Vec<u32>>;
        async fn container_stats(&str) -> Result<Stats>;
    }

    empty! {
        async fn containers(bool) -> Vec<Container>;
    }
}

impl ContainerLifecycle for Stub {
    async fn container_kill(&self, container: &str, signal: &str) -> Result<()> {
        self.container(container, false).await?;
        self.record(format!("kill {container} {signal}"));
        Ok(())
    }

    unsupported! {
        async fn container_create(&str, ContainerCreate, Option<String>) -> Result<ContainerId>;
        async fn container_start(&str) -> Result<()>;
        async fn container_stop(&str, &str, Option<i64>) -> Result<()>;
        async fn container_restart(&str, &str, Option<i64>) -> Result<()>;
        async fn container_pause(&str) -> Result<()>;
        async fn container_unpause(&str) -> Result<()>;
        async fn container_rename(&str, &str) -> Result<()>;
        async fn container_unlink(&str, &str) -> Result<()>;
        async fn container_update(&str, ContainerUpdate) -> Result<()>;
        async fn container_remove(&str, RemoveOptions) -> Result<()>;
        async fn container_wait(&str, WaitCondition) -> Result<ExitFuture>;
    }
}

impl ContainerFiles for Stub {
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

    unsupported! {
        async fn container_changes(&str) -> Result<Vec<Change>>;
        async fn container_commit(&str, Config, bool, ImportOptions) -> Result<String>;
        async fn container_export(&str) -> Result<ByteStream>;
        async fn written_files(&str) -> Result<skep_types::container::WrittenFiles>;
        async fn record_fetched(&str, Vec<skep_types::container::FetchedFile>) -> Result<()>;
        async fn archive_stat(&str, &str) -> Result<PathStat>;
        async fn archive_get(&str, &str) -> Result<(PathStat, ByteStream)>;
    }
}

impl Execs for Stub {
    async fn exec_create(&self, container: &str, exec: ExecConfig) -> Result<String> {
        self.record(format!("exec {container} {:?}", exec.command));
        Ok("e1".into())
    }

    async fn startable_exec(&self, exec: &str) -> Result<Exec> {
        self.exec(exec).await
    }

    /// Echoes its input and writes `bye` at EOF.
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

    async fn exec(&self, exec: &str) -> Result<Exec> {
        let exists = self
            .state()
            .operations
            .iter()
            .any(|done| done.starts_with("exec"));
        if exists && exec == "e1" {
            Ok(Exec {
                id: exec.into(),
                ..Exec::default()
            })
        } else {
            Err(Error::not_found(format!("No such exec instance: {exec}")))
        }
    }

    unsupported! {
        async fn exec_resize(&str, TerminalSize) -> Result<()>;
    }
}

/// Sends raw bytes and returns the whole response.
pub(super) async fn send_raw(socket: &PathBuf, bytes: &[u8]) -> String {
    let mut stream = connect(socket).await;
    stream.write_all(bytes).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8_lossy_owned(response)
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
