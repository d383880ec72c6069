//! Agent-side client that starts shims and sends them requests.
//!
//! Every call opens a new connection, so an adopted shim is handled exactly like one that this
//! agent launched. After a shim exits, its result is on disk ([`ExitRecord`]).

pub(crate) mod fd_store;
pub(crate) mod freeze;

use crate::control_socket::dial;
use crate::exit_record::ExitRecord;
use crate::nofile_limit;
use crate::protocol::{
    AttachOptions, CHUNK_BYTES_MAX, Chunk, EARLY_CLIENTS_MAX, ExecSpec, LAUNCH_BYTES_MAX,
    LaunchSpec, PASSED_FDS_MAX, PROTOCOL, REQUEST_BYTES_MAX, Request, Response, STORED_FDS_MAX,
    Source, StartFailure, StartInfo, TAG_STDERR,
};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use skep_base::error::{Error, Result};
use smol::Async;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a container start. Reading a large binary from a slow disk can take long.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Delay before retrying a failed request to a shim that is still alive.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay before reconnecting to a shim whose listen backlog is full.
const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A live shim and its container.
#[derive(Clone, Debug)]
pub struct Shim {
    id: String,
    run_dir: PathBuf,
    task_dir: PathBuf,
    started: StartInfo,
}

/// A client's stdio streams. Dropping both of them detaches.
pub struct Attachment {
    /// Present if stdin was requested.
    pub stdin: Option<Stdin>,
    pub output: Output,
}

/// A started exec. Its streams are empty when it is detached.
pub struct Exec {
    pub id: String,
    /// PID in the host's namespace.
    pub pid: i32,
    pub streams: Attachment,
}

/// Creates and starts a container in a new shim. Also returns the streams of the clients that
/// attached before the start, in the order of `launch.early_clients`.
///
/// The shim keeps `stored_fds` (at most three sockets) open until it exits.
/// [`Shim::stored_sockets`] and [`crate::stored_listeners`] retrieve them.
///
/// # Errors
/// The container did not start. Only `task_dir` remains.
pub async fn launch(
    launch: LaunchSpec,
    stored_fds: Vec<OwnedFd>,
) -> Result<(Shim, Vec<Attachment>), StartFailure> {
    skep_base::threads::unblock(move || {
        let (started, connections) = spawn(&launch, stored_fds)?;
        let mut attached = Vec::new();
        for (connection, attach) in connections.into_iter().zip(&launch.early_clients) {
            let connection =
                Async::new(connection).map_err(|e| StartFailure::from(Error::from(e)))?;
            attached.push(Attachment::new(Arc::new(connection), *attach));
        }
        let shim = Shim {
            id: launch.id,
            run_dir: launch.run_dir,
            task_dir: launch.task_dir,
            started,
        };
        Ok((shim, attached))
    })
    .await
}

/// Returns true if the shim of container `id` is alive. Does not wait for a response, because the
/// shim may be blocked on a slow disk. Also returns true if the check is inconclusive, such as when
/// the agent is out of file descriptors.
pub fn is_alive(run_dir: &Path, id: &str) -> bool {
    use rustix::io::Errno;
    let control = match dial(run_dir, id) {
        Ok(control) => control,
        Err(Errno::NOENT | Errno::CONNREFUSED | Errno::CONNRESET) => return false,
        Err(_) => return true,
    };
    // Check the listening process: another one may hold the socket of a killed shim.
    let Ok(peer) = net::sockopt::socket_peercred(&control) else {
        return false;
    };
    let cmdline = std::fs::read(format!("/proc/{}/cmdline", peer.pid.as_raw_nonzero()));
    let cmdline = cmdline.unwrap_or_default();
    cmdline
        .split(|byte| *byte == 0)
        .any(|arg| arg == id.as_bytes())
}

/// Reconnects to the shim of container `id` after an agent restart.
///
/// # Errors
/// `NotFound` if no shim responds: the container exited ([`ExitRecord::read`]) or the node
/// rebooted.
pub async fn connect(id: &str, run_dir: &Path, task_dir: &Path) -> Result<Shim> {
    let mut shim = Shim {
        id: id.to_owned(),
        run_dir: run_dir.to_owned(),
        task_dir: task_dir.to_owned(),
        started: StartInfo::default(),
    };
    match shim.call(&Request::State).await? {
        Response::State(started) => shim.started = started,
        other => return Err(unexpected_response(&other)),
    }
    Ok(shim)
}

impl Shim {
    /// Returns the host PID of the container's init process.
    pub fn pid(&self) -> i32 {
        self.started.pid
    }

    /// Returns true once init has left its namespaces. The kernel then kills the container's other
    /// processes, and only after that does the shim learn of the exit.
    pub fn is_exiting(&self) -> bool {
        let namespace = std::fs::read_link(format!("/proc/{}/ns/mnt", self.pid()));
        namespace.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
    }

    /// Returns the start time in nanoseconds since the Unix epoch.
    pub fn started_at(&self) -> i64 {
        self.started.started
    }

    /// Returns warnings about requested features that this node does not support.
    pub fn warnings(&self) -> &[String] {
        &self.started.warnings
    }

    /// Sends a signal to the container's init process, or to all its processes.
    pub async fn signal(&self, signal: i32, all: bool) -> Result<()> {
        self.call_unit(&Request::Signal { signal, all }).await
    }

    /// Sets the size of the container's terminal.
    pub async fn resize(&self, height: u16, width: u16) -> Result<()> {
        self.call_unit(&Request::Resize {
            exec: None,
            height,
            width,
        })
        .await
    }

    /// Sets the size of an exec's terminal.
    pub async fn resize_exec(&self, exec: &str, height: u16, width: u16) -> Result<()> {
        self.call_unit(&Request::Resize {
            exec: Some(exec.to_owned()),
            height,
            width,
        })
        .await
    }

    /// Attaches to the container's stdio. Earlier output is not replayed.
    pub async fn attach(&self, attach: AttachOptions) -> Result<Attachment> {
        let connection = self.send(&Request::Attach(attach)).await?;
        match receive(&connection).await? {
            Response::Done => Ok(Attachment::new(connection, attach)),
            Response::Failed(failure) => Err(failure.into()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Runs a command in the container.
    ///
    /// # Errors
    /// The failure has Docker's exit code: 127 if not found, 126 if not executable.
    pub async fn exec(&self, spec: ExecSpec) -> Result<Exec, StartFailure> {
        let id = spec.id.clone();
        let attach = spec.attach;
        let exchange = async {
            let connection = self.send(&Request::Exec(spec)).await?;
            let response = receive(&connection).await?;
            Ok::<_, Error>((connection, response))
        };
        match exchange.await {
            Ok((connection, Response::StartInfo(started))) => Ok(Exec {
                id,
                pid: started.pid,
                streams: Attachment::new(connection, attach),
            }),
            // libcontainer names only the step at which it found init gone.
            Ok((_, Response::Failed(_))) if self.is_exiting() => Err(exited_error().into()),
            Ok((_, Response::Failed(failure))) => Err(failure),
            Ok((_, other)) => Err(StartFailure::from(unexpected_response(&other))),
            Err(e) => Err(StartFailure::from(e)),
        }
    }

    /// Waits for an exec and returns its exit code, or 137 if the container exited first.
    pub async fn wait_exec(&self, exec: &str) -> Result<i32> {
        let request = Request::ExecWait {
            exec: exec.to_owned(),
        };
        match self.call(&request).await {
            Ok(Response::ExecExited(code)) => Ok(code),
            Ok(Response::Failed(failure)) => Err(failure.into()),
            Ok(other) => Err(unexpected_response(&other)),
            Err(_) => Ok(137),
        }
    }

    /// Waits for the container to exit. Returns `None` if the shim was killed without writing a
    /// record; the caller must then clean up the cgroup ([`crate::cgroup`]).
    pub async fn wait(&self) -> Option<ExitRecord> {
        loop {
            if let Ok(Response::Exited(record)) = self.call(&Request::Wait).await {
                return Some(record);
            }
            let shim = self.clone();
            let (record, alive) = skep_base::threads::unblock(move || {
                let alive = is_alive(&shim.run_dir, &shim.id);
                // Read after the liveness check: a shim writes the record before it exits.
                (ExitRecord::read(&shim.task_dir), alive)
            })
            .await;
            if record.is_some() || !alive {
                return record;
            }
            smol::Timer::after(RETRY_DELAY).await;
        }
    }

    async fn call_unit(&self, request: &Request) -> Result<()> {
        match self.call(request).await? {
            Response::Done => Ok(()),
            Response::Failed(failure) => Err(failure.into()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Connects to the shim's control socket.
    pub(crate) fn dial(&self) -> Result<OwnedFd> {
        Ok(dial(&self.run_dir, &self.id).map_err(std::io::Error::from)?)
    }

    async fn call(&self, request: &Request) -> Result<Response> {
        let connection = self.send(request).await?;
        receive(&connection).await
    }

    async fn send(&self, request: &Request) -> Result<Arc<Async<OwnedFd>>> {
        let mut packet = vec![PROTOCOL];
        packet.extend(postcard::to_vec(request).map_err(|e| Error::internal(e.to_string()))?);
        if packet.len() > REQUEST_BYTES_MAX {
            return Err(Error::invalid(format!(
                "container {}: the request has {} bytes, more than {REQUEST_BYTES_MAX}",
                self.id,
                packet.len()
            )));
        }
        let dialled = loop {
            match dial(&self.run_dir, &self.id) {
                Err(rustix::io::Errno::AGAIN) => {
                    smol::Timer::after(BACKLOG_RETRY_DELAY).await;
                }
                dialled => break dialled,
            }
        };
        let connection = dialled
            .map_err(|_| Error::not_found(format!("container {} is not running", self.id)))?;
        let connection = Async::new(connection)?;
        connection
            .write_with(|fd| Ok(net::send(fd, &packet, SendFlags::NOSIGNAL)?))
            .await
            .map_err(map_disconnect)?;
        Ok(Arc::new(connection))
    }
}

impl From<Error> for StartFailure {
    fn from(error: Error) -> Self {
        Self {
            exit_code: 128,
            message: error.message,
        }
    }
}

fn unexpected_response(response: &Response) -> Error {
    Error::internal(format!("unexpected response from the shim: {response:?}"))
}

impl Attachment {
    fn new(connection: Arc<Async<OwnedFd>>, attach: AttachOptions) -> Self {
        let stdin = Stdin {
            connection: Arc::clone(&connection),
        };
        Self {
            // If stdin was not requested, dropping it here closes the input.
            stdin: attach.stdin.then_some(stdin),
            output: Output { connection },
        }
    }
}

/// The write end of a process's stdin. Dropping it sends EOF to the process (to a container only if
/// it has `StdinOnce`).
pub struct Stdin {
    connection: Arc<Async<OwnedFd>>,
}

impl Stdin {
    /// Sends `data` to the shim. Waits while the process is not reading.
    pub async fn write_all(&mut self, data: &[u8]) -> Result<()> {
        for chunk in data.chunks(CHUNK_BYTES_MAX) {
            self.connection
                .write_with(|fd| Ok(net::send(fd, chunk, SendFlags::NOSIGNAL)?))
                .await?;
        }
        Ok(())
    }
}

impl Drop for Stdin {
    fn drop(&mut self) {
        let _ = net::shutdown(self.connection.get_ref(), net::Shutdown::Write);
    }
}

/// A process's output, in order. It ends when all writers have closed it.
pub struct Output {
    connection: Arc<Async<OwnedFd>>,
}

impl Output {
    /// Returns the next chunk, or `None` at the end.
    pub async fn next(&mut self) -> Option<Chunk> {
        let mut buffer = vec![0; CHUNK_BYTES_MAX + 1];
        let mut receive = |fd: &OwnedFd| Ok(net::recv(fd, &mut buffer[..], RecvFlags::empty())?.0);
        let length = loop {
            match self.connection.read_with(&mut receive).await {
                // The shim has closed the connection with unread input. The kernel reports that
                // once, ahead of the packets that are still queued.
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
                received => break received.ok()?,
            }
        };
        let (tag, data) = buffer.get(..length)?.split_first()?;
        Some(Chunk {
            source: if *tag == TAG_STDERR {
                Source::Stderr
            } else {
                Source::Stdout
            },
            data: data.to_vec(),
        })
    }

    /// Converts the output into a stream of chunks.
    pub fn into_stream(self) -> impl smol::stream::Stream<Item = Chunk> + Send {
        smol::stream::unfold(self, async |mut output| {
            let chunk = output.next().await?;
            Some((chunk, output))
        })
    }
}

fn exited_error() -> Error {
    Error::not_found("the container exited during the request")
}

/// Maps `EPIPE` and `ECONNRESET` to a not-found error. An exiting shim stops reading, and the
/// kernel resets connections that have unread data.
fn map_disconnect(error: std::io::Error) -> Error {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
    match error.kind() {
        BrokenPipe | ConnectionReset => exited_error(),
        _ => error.into(),
    }
}

async fn receive(connection: &Async<OwnedFd>) -> Result<Response> {
    // Peek at the length before allocating. A response may not arrive until the container exits,
    // and a maximum-size buffer would be held all that time.
    let peek = RecvFlags::PEEK | RecvFlags::TRUNC;
    let (_, length) = connection
        .read_with(|fd| Ok(net::recv(fd, &mut [0; 1][..], peek)?))
        .await
        .map_err(map_disconnect)?;
    if length == 0 {
        return Err(exited_error());
    }
    let mut packet = vec![0; length.min(REQUEST_BYTES_MAX)];
    net::recv(connection, &mut packet[..], RecvFlags::empty()).map_err(std::io::Error::from)?;
    postcard::from_bytes(&packet)
        .map_err(|e| Error::internal(format!("invalid response from the shim: {e}")))
}

/// Starts the shim process, sends it `launch` and reads the result.
fn spawn(
    launch: &LaunchSpec,
    stored_fds: Vec<OwnedFd>,
) -> Result<(StartInfo, Vec<OwnedFd>), StartFailure> {
    let fail = |e: std::io::Error| StartFailure {
        exit_code: 128,
        message: format!("container {}: cannot start its shim: {e}", launch.id),
    };
    let timing = launch.lease.as_ref().map(|lease| lease.timing);
    let bytes = postcard::to_vec(&(launch, timing)).map_err(|e| fail(std::io::Error::other(e)))?;
    if bytes.len() > LAUNCH_BYTES_MAX {
        return Err(fail(std::io::Error::other(format!(
            "its launch request has {} bytes, more than {LAUNCH_BYTES_MAX}",
            bytes.len()
        ))));
    }
    let mut clients = Vec::new();
    let mut passed = Vec::new();
    for _ in launch.early_clients.iter().take(EARLY_CLIENTS_MAX) {
        let (client, theirs) = net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )
        .map_err(|e| fail(e.into()))?;
        clients.push(client);
        passed.push(theirs);
    }
    passed.extend(stored_fds.into_iter().take(STORED_FDS_MAX));
    let (mut ours, theirs) = UnixStream::pair().map_err(fail)?;
    ours.set_read_timeout(Some(LAUNCH_TIMEOUT)).map_err(fail)?;
    // The spawned process forks and exits, so the shim is not the agent's child and the agent never
    // has to reap it.
    let mut child = Command::new("/proc/self/exe")
        .arg0("skep-shim")
        .args(["shim", &launch.id])
        .env_clear()
        .envs(nofile_limit::env_var())
        .envs(crate::systemd_scope::env_var())
        .current_dir("/")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(fail)?;
    let written = send_with_fds(&ours, &bytes, &passed)
        .and_then(|sent| ours.write_all(bytes.get(sent..).unwrap_or_default()))
        .and_then(|()| ours.shutdown(std::net::Shutdown::Write));
    // Close our copies, so that a client's stream ends when the shim closes it.
    drop(passed);
    let _ = child.wait();
    written.map_err(fail)?;
    let mut response = Vec::new();
    ours.read_to_end(&mut response).map_err(fail)?;
    match postcard::from_bytes(&response) {
        Ok(Response::StartInfo(started)) => Ok((started, clients)),
        Ok(Response::Failed(failure)) => Err(failure),
        _ => Err(fail(std::io::Error::other("it exited without a response"))),
    }
}

/// Sends a prefix of `bytes` together with the descriptors. Returns the number of bytes sent.
fn send_with_fds(to: &UnixStream, bytes: &[u8], passed: &[OwnedFd]) -> std::io::Result<usize> {
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage};
    let borrowed: Vec<_> = passed.iter().map(AsFd::as_fd).collect();
    let mut space =
        [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PASSED_FDS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !borrowed.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&borrowed)) {
        return Err(std::io::Error::other(
            "too many clients are waiting for the container to start",
        ));
    }
    let iov = [std::io::IoSlice::new(bytes)];
    Ok(net::sendmsg(to, &iov, &mut control, SendFlags::NOSIGNAL)?)
}
