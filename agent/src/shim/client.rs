//! Agent-side client that starts shims and sends them requests.
//!
//! Every call opens a new connection, so an adopted shim is handled exactly like one that this
//! agent launched. After a shim exits, its result is on disk ([`ExitRecord`]).

use super::fd_store::HELD_MAX;
use super::files;
use super::record::ExitRecord;
use super::wire::{
    Answer, Attach, CHUNK_BYTES_MAX, Chunk, ExecSpec, Failure, LAUNCH_BYTES_MAX, Launch, PROTOCOL,
    REQUEST_BYTES_MAX, Request, Source, Started, TAG_STDERR, WAITING_MAX,
};
use crate::error::{Error, Result};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use smol::Async;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a container start. Reading a large binary from a slow disk can take long.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Delay before retrying a failed request to a shim that is still alive.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Delay before reconnecting to a shim whose listen backlog is full.
const QUEUE_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of file descriptors passed with a launch.
pub(super) const PASSED_MAX: usize = WAITING_MAX + HELD_MAX;

/// A live shim and its container.
#[derive(Clone, Debug)]
pub(crate) struct Shim {
    id: String,
    run_dir: PathBuf,
    task_dir: PathBuf,
    started: Started,
}

/// A client's stdio streams. Dropping both of them detaches.
pub(crate) struct Attachment {
    /// Present if stdin was requested.
    pub(crate) stdin: Option<Stdin>,
    pub(crate) output: Output,
}

/// A started exec. Its streams are empty when it is detached.
pub(crate) struct Exec {
    pub(crate) id: String,
    /// PID in the host's namespace.
    pub(crate) pid: i32,
    pub(crate) streams: Attachment,
}

/// Creates and starts a container in a new shim. Also returns the streams of the clients that
/// attached before the start, in the order of `launch.waiting`.
///
/// The shim keeps `held` (at most three sockets) open until it exits. [`Shim::held`] and
/// [`super::held_listeners`] retrieve them.
///
/// # Errors
/// The container did not start. Only `task_dir` remains.
pub(crate) async fn launch(
    launch: Launch,
    held: Vec<OwnedFd>,
) -> Result<(Shim, Vec<Attachment>), Failure> {
    crate::threads::unblock(move || {
        let (started, connections) = spawn(&launch, held)?;
        let mut attached = Vec::new();
        for (connection, attach) in connections.into_iter().zip(&launch.waiting) {
            let connection = Async::new(connection).map_err(|e| Failure::from(Error::from(e)))?;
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
pub(crate) fn lives(run_dir: &Path, id: &str) -> bool {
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
    let line = std::fs::read(format!("/proc/{}/cmdline", peer.pid.as_raw_nonzero()));
    let line = line.unwrap_or_default();
    line.split(|byte| *byte == 0)
        .any(|word| word == id.as_bytes())
}

/// Reconnects to the shim of container `id` after an agent restart.
///
/// # Errors
/// `NotFound` if no shim responds: the container exited ([`ExitRecord::read`]) or the node
/// rebooted.
pub(crate) async fn connect(id: &str, run_dir: &Path, task_dir: &Path) -> Result<Shim> {
    let mut shim = Shim {
        id: id.to_owned(),
        run_dir: run_dir.to_owned(),
        task_dir: task_dir.to_owned(),
        started: Started::default(),
    };
    match shim.ask(&Request::State).await? {
        Answer::State(started) => shim.started = started,
        other => return Err(unexpected(&other)),
    }
    Ok(shim)
}

impl Shim {
    /// Returns the host PID of the container's init process.
    pub(crate) fn pid(&self) -> i32 {
        self.started.pid
    }

    /// Returns the start time in nanoseconds since the Unix epoch.
    pub(crate) fn started(&self) -> i64 {
        self.started.started
    }

    /// Returns warnings about requested features that this node does not support.
    pub(crate) fn warnings(&self) -> &[String] {
        &self.started.warnings
    }

    /// Sends a signal to the container's init process, or to all its processes.
    pub(crate) async fn signal(&self, signal: i32, all: bool) -> Result<()> {
        self.done(&Request::Signal { signal, all }).await
    }

    /// Sets the size of the container's terminal.
    pub(crate) async fn resize(&self, height: u16, width: u16) -> Result<()> {
        self.done(&Request::Resize {
            exec: None,
            height,
            width,
        })
        .await
    }

    /// Sets the size of an exec's terminal.
    pub(crate) async fn resize_exec(&self, exec: &str, height: u16, width: u16) -> Result<()> {
        self.done(&Request::Resize {
            exec: Some(exec.to_owned()),
            height,
            width,
        })
        .await
    }

    /// Attaches to the container's stdio. Earlier output is not replayed.
    pub(crate) async fn attach(&self, attach: Attach) -> Result<Attachment> {
        let connection = self.send(&Request::Attach(attach)).await?;
        match receive(&connection).await? {
            Answer::Done => Ok(Attachment::new(connection, attach)),
            Answer::Failed(failure) => Err(failure.into()),
            other => Err(unexpected(&other)),
        }
    }

    /// Runs a command in the container.
    ///
    /// # Errors
    /// The failure has Docker's exit code: 127 if not found, 126 if not executable.
    pub(crate) async fn exec(&self, spec: ExecSpec) -> Result<Exec, Failure> {
        let (id, attach) = (spec.id.clone(), spec.attach);
        let asked = async {
            let connection = self.send(&Request::Exec(spec)).await?;
            let answer = receive(&connection).await?;
            Ok::<_, Error>((connection, answer))
        };
        match asked.await {
            Ok((connection, Answer::Started(started))) => Ok(Exec {
                id,
                pid: started.pid,
                streams: Attachment::new(connection, attach),
            }),
            Ok((_, Answer::Failed(failure))) => Err(failure),
            Ok((_, other)) => Err(Failure::from(unexpected(&other))),
            Err(e) => Err(Failure::from(e)),
        }
    }

    /// Waits for an exec and returns its exit code, or 137 if the container exited first.
    pub(crate) async fn wait_exec(&self, exec: &str) -> Result<i32> {
        let request = Request::ExecWait {
            exec: exec.to_owned(),
        };
        match self.ask(&request).await {
            Ok(Answer::ExecExited(code)) => Ok(code),
            Ok(Answer::Failed(failure)) => Err(failure.into()),
            Ok(other) => Err(unexpected(&other)),
            Err(_) => Ok(137),
        }
    }

    /// Waits for the container to exit. Returns `None` if the shim was killed without writing a
    /// record; the caller must then clean up the cgroup ([`super::cgroup`]).
    pub(crate) async fn wait(&self) -> Option<ExitRecord> {
        loop {
            if let Ok(Answer::Exited(record)) = self.ask(&Request::Wait).await {
                return Some(record);
            }
            let of = self.clone();
            let (record, lives) = crate::threads::unblock(move || {
                let lives = lives(&of.run_dir, &of.id);
                // Read after the liveness check: a shim writes the record before it exits.
                (ExitRecord::read(&of.task_dir), lives)
            })
            .await;
            if record.is_some() || !lives {
                return record;
            }
            smol::Timer::after(ASK_AGAIN).await;
        }
    }

    async fn done(&self, request: &Request) -> Result<()> {
        match self.ask(request).await? {
            Answer::Done => Ok(()),
            Answer::Failed(failure) => Err(failure.into()),
            other => Err(unexpected(&other)),
        }
    }

    /// Connects to the shim's control socket.
    pub(super) fn dial(&self) -> Result<OwnedFd> {
        Ok(dial(&self.run_dir, &self.id).map_err(std::io::Error::from)?)
    }

    async fn ask(&self, request: &Request) -> Result<Answer> {
        let connection = self.send(request).await?;
        receive(&connection).await
    }

    async fn send(&self, request: &Request) -> Result<Arc<Async<OwnedFd>>> {
        let mut packet = vec![PROTOCOL];
        packet.extend(postcard::to_allocvec(request).map_err(|e| Error::internal(e.to_string()))?);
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
                    smol::Timer::after(QUEUE_PAUSE).await;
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
            .map_err(gone)?;
        Ok(Arc::new(connection))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            exit_code: 128,
            message: error.message,
        }
    }
}

fn unexpected(answer: &Answer) -> Error {
    Error::internal(format!("the shim's answer makes no sense here: {answer:?}"))
}

impl Attachment {
    fn new(connection: Arc<Async<OwnedFd>>, attach: Attach) -> Self {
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
pub(crate) struct Stdin {
    connection: Arc<Async<OwnedFd>>,
}

impl Stdin {
    /// Sends `data` to the shim. Waits while the process is not reading.
    pub(crate) async fn write_all(&mut self, data: &[u8]) -> Result<()> {
        for piece in data.chunks(CHUNK_BYTES_MAX) {
            self.connection
                .write_with(|fd| Ok(net::send(fd, piece, SendFlags::NOSIGNAL)?))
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
pub(crate) struct Output {
    connection: Arc<Async<OwnedFd>>,
}

impl Output {
    /// Returns the next chunk, or `None` at the end. A reader that stalls for ten seconds is
    /// disconnected.
    pub(crate) async fn next(&mut self) -> Option<Chunk> {
        let mut buffer = vec![0; CHUNK_BYTES_MAX + 1];
        let length = self
            .connection
            .read_with(|fd| Ok(net::recv(fd, &mut buffer[..], RecvFlags::empty())?.0))
            .await
            .ok()?;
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
    pub(crate) fn into_stream(self) -> impl smol::stream::Stream<Item = Chunk> + Send {
        smol::stream::unfold(self, async |mut output| {
            let chunk = output.next().await?;
            Some((chunk, output))
        })
    }
}

/// Connects to a shim's control socket through a descriptor of its directory, because the full path
/// is too long for a socket address.
///
/// Returns `EAGAIN` if the listen backlog is full: a stuck shim must not block the agent.
pub(super) fn dial(run_dir: &Path, id: &str) -> rustix::io::Result<OwnedFd> {
    let folder = rustix::fs::open(
        run_dir,
        rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )?;
    let address =
        net::SocketAddrUnix::new(format!("/proc/self/fd/{}/{id}.sock", folder.as_raw_fd()))?;
    let socket = net::socket_with(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    net::connect(&socket, &address)?;
    Ok(socket)
}

fn ended() -> Error {
    Error::not_found("the container exited during the request")
}

/// Maps `EPIPE` and `ECONNRESET` to a not-found error. An exiting shim stops reading, and the
/// kernel resets connections that have unread data.
fn gone(error: std::io::Error) -> Error {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
    match error.kind() {
        BrokenPipe | ConnectionReset => ended(),
        _ => error.into(),
    }
}

async fn receive(connection: &Async<OwnedFd>) -> Result<Answer> {
    // Peek at the length before allocating. A response may not arrive until the container exits,
    // and a maximum-size buffer would be held all that time.
    let look = RecvFlags::PEEK | RecvFlags::TRUNC;
    let (_, length) = connection
        .read_with(|fd| Ok(net::recv(fd, &mut [0; 1][..], look)?))
        .await
        .map_err(gone)?;
    if length == 0 {
        return Err(ended());
    }
    let mut packet = vec![0; length.min(REQUEST_BYTES_MAX)];
    net::recv(connection, &mut packet[..], RecvFlags::empty()).map_err(std::io::Error::from)?;
    postcard::from_bytes(&packet)
        .map_err(|e| Error::internal(format!("invalid response from the shim: {e}")))
}

/// Starts the shim process, sends it `launch` and reads the result.
fn spawn(launch: &Launch, held: Vec<OwnedFd>) -> Result<(Started, Vec<OwnedFd>), Failure> {
    let fail = |e: std::io::Error| Failure {
        exit_code: 128,
        message: format!("container {}: cannot start its shim: {e}", launch.id),
    };
    let bytes = postcard::to_allocvec(launch).map_err(|e| fail(std::io::Error::other(e)))?;
    if bytes.len() > LAUNCH_BYTES_MAX {
        return Err(fail(std::io::Error::other(format!(
            "its launch request has {} bytes, more than {LAUNCH_BYTES_MAX}",
            bytes.len()
        ))));
    }
    let (mut clients, mut passed) = (Vec::new(), Vec::new());
    for _ in launch.waiting.iter().take(WAITING_MAX) {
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
    passed.extend(held.into_iter().take(HELD_MAX));
    let (mut ours, theirs) = UnixStream::pair().map_err(fail)?;
    ours.set_read_timeout(Some(LAUNCH_TIMEOUT)).map_err(fail)?;
    // The spawned process forks and exits, so the shim is not the agent's child and the agent never
    // has to reap it.
    let mut child = Command::new("/proc/self/exe")
        .arg0("skep-shim")
        .args(["shim", &launch.id])
        .env_clear()
        .envs(files::inherited())
        .envs(super::home::variable())
        .current_dir("/")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(fail)?;
    let written = send_first(&ours, &bytes, &passed)
        .and_then(|sent| ours.write_all(bytes.get(sent..).unwrap_or_default()))
        .and_then(|()| ours.shutdown(std::net::Shutdown::Write));
    // Close our copies, so that a client's stream ends when the shim closes it.
    drop(passed);
    let _ = child.wait();
    written.map_err(fail)?;
    let mut answer = Vec::new();
    ours.read_to_end(&mut answer).map_err(fail)?;
    match postcard::from_bytes(&answer) {
        Ok(Answer::Started(started)) => Ok((started, clients)),
        Ok(Answer::Failed(failure)) => Err(failure),
        _ => Err(fail(std::io::Error::other("it ended without a word"))),
    }
}

/// Sends a prefix of `bytes` together with the descriptors. Returns the number of bytes sent.
fn send_first(to: &UnixStream, bytes: &[u8], passed: &[OwnedFd]) -> std::io::Result<usize> {
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage};
    let borrowed: Vec<_> = passed.iter().map(AsFd::as_fd).collect();
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PASSED_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !borrowed.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&borrowed)) {
        return Err(std::io::Error::other(
            "too many clients are waiting for the container to start",
        ));
    }
    let pieces = [std::io::IoSlice::new(bytes)];
    Ok(net::sendmsg(
        to,
        &pieces,
        &mut control,
        SendFlags::NOSIGNAL,
    )?)
}
