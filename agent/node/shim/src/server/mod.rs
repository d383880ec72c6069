//! The shim's event loop. It copies container output to the log and to clients, forwards client
//! input, reaps children and serves the control socket.
//!
//! Backpressure: if an attached client stops reading, the shim stops reading that process's output,
//! which blocks the process, as under dockerd. The client that started a process gets all of its
//! output. If a client that attached later stalls for [`CLIENT_STALL_TIMEOUT`], the shim sends it a
//! notice on stderr and disconnects it. Otherwise the container waits only while the log writer
//! reports that it is full.
//!
//! A full or broken disk does not block the container. The output is lost, and the exit record
//! reports the error.

mod connection;
mod exec_starter;
pub(crate) mod fencing;
mod freeze;
mod requests;
pub(crate) mod stdio;

use crate::create::error_pipe::ErrorPipeReader;
use crate::create::{Bundle, rootfs};
use crate::exit_record::ExitRecord;
use crate::protocol::{
    AttachOptions, CHUNK_BYTES_MAX, ExecSpec, LOGGED_EXEC_PREFIX, LaunchSpec, Response, Source,
    StartInfo, TAG_STDERR, TAG_STDOUT,
};
use crate::{cgroup, logs, sys};
use connection::{Client, ClientState};
use exec_starter::ExecStarters;
use fencing::LeaseWatchdog;
use heapless::HistoryBuf;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{self, SocketFlags};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use stdio::ProcessIo;

/// How long a client that attached to a running container may leave its output unread.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to keep sending to a log server after the container has exited.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of connections. An agent uses one to wait for the exit and a few for streams.
const CLIENTS_MAX: usize = 192;

/// Limit for long-lived connections, such as abandoned shells. The remainder is reserved so that
/// the container can still be stopped.
pub(super) const LONG_LIVED_MAX: usize = CLIENTS_MAX - 16;

/// Number of exec exit codes kept for late wait requests.
const FINISHED_MAX: usize = 64;

/// Number of exit codes kept for children reaped before their exec's PID was known.
const EARLY_EXITS_MAX: usize = 32;

/// Maximum chunks read per stream after exit: twice the capacity of the two pipes.
const DRAIN_CHUNKS_MAX: usize = 64;

/// Size of the loop's permanent buffer: one chunk plus its tag byte. Requests can be larger and get
/// a temporary buffer.
pub(super) const BUFFER_BYTES: usize = CHUNK_BYTES_MAX + 1;

/// The process number of the container itself. Execs count from 1.
pub(super) const CONTAINER: u64 = 0;

/// Returns the wall-clock time in nanoseconds since the Unix epoch.
pub(crate) fn unix_nanos() -> i64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    now.tv_sec
        .saturating_mul(1_000_000_000)
        .saturating_add(now.tv_nsec)
}

/// A process whose stdio this shim holds.
pub(super) struct Process {
    pub(super) number: u64,
    /// Empty for the container itself.
    pub(super) exec_id: String,
    pub(super) pid: i32,
    pub(super) session: ProcessIo,
}

impl Process {
    pub(super) fn is_logged(&self) -> bool {
        self.number == CONTAINER || self.exec_id.starts_with(LOGGED_EXEC_PREFIX)
    }
}

/// An exec that is being started.
pub(super) struct PendingExec {
    pub(super) process: Process,
    pub(super) client: u64,
    pub(super) spec: ExecSpec,
    pub(super) error_pipe: ErrorPipeReader,
}

/// Identifies a polled descriptor.
enum Token {
    Children,
    Listener,
    Output(u64, Source),
    Stdin(u64),
    ErrorPipe(u64),
    Client(u64),
    Log,
}

/// The state of a shim.
pub(crate) struct Monitor {
    pub(super) id: String,
    pub(super) bundle: Bundle,
    pub(super) task_dir: PathBuf,
    pub(super) socket_path: PathBuf,
    pub(super) cgroup: PathBuf,
    pub(super) user: String,
    pub(super) group_add: Vec<String>,
    pub(super) started: StartInfo,
    pub(super) stdin_once: bool,
    /// The PID namespace is shared, so other processes survive init and must be killed.
    pub(super) shared_pids: bool,
    pub(super) listener: OwnedFd,
    pub(super) sigchld: OwnedFd,
    pub(super) log: Option<logs::Writer>,
    pub(super) processes: Vec<Process>,
    pub(super) starting: Vec<PendingExec>,
    starters: ExecStarters,
    /// At most [`CLIENTS_MAX`]. Not a `heapless::Vec`, which would take about 20 kB in every shim.
    pub(super) clients: Vec<Client>,
    /// ID and exit code of the latest execs, for late wait requests.
    pub(super) finished: HistoryBuf<(String, i32), FINISHED_MAX>,
    /// PID and exit code of the latest unknown children.
    pub(super) early_exits: HistoryBuf<(i32, i32), EARLY_EXITS_MAX>,
    pub(super) last_id: u64,
    pub(super) error: String,
    pub(super) lease: Option<LeaseWatchdog>,
    freeze: freeze::Freeze,
}

impl Monitor {
    pub(crate) fn new(
        launch: &LaunchSpec,
        started: &StartInfo,
        session: ProcessIo,
        listener: OwnedFd,
        sigchld: OwnedFd,
    ) -> Self {
        let host = &launch.inputs.create.host;
        let mut error = String::new();
        let log = match logs::Writer::open(&launch.task_dir, &launch.log) {
            Ok(log) => log,
            Err(e) => {
                error = format!("log: {e}");
                None
            }
        };
        Self {
            id: launch.id.clone(),
            bundle: Bundle::for_launch(launch),
            task_dir: launch.task_dir.clone(),
            socket_path: launch.run_dir.join(format!("{}.sock", launch.id)),
            cgroup: launch.inputs.cgroup_path.clone(),
            user: launch.inputs.create.config.user.clone(),
            group_add: host.group_add.clone(),
            started: started.clone(),
            stdin_once: launch.inputs.create.config.stdin_once,
            shared_pids: !host.pid_mode.is_empty() && host.pid_mode != "private",
            listener,
            sigchld,
            log,
            processes: vec![Process {
                number: CONTAINER,
                exec_id: String::new(),
                pid: started.pid,
                session,
            }],
            starting: Vec::new(),
            starters: ExecStarters::default(),
            clients: Vec::new(),
            finished: HistoryBuf::new(),
            early_exits: HistoryBuf::new(),
            last_id: CONTAINER,
            error,
            lease: launch.lease.clone().map(LeaseWatchdog::new),
            freeze: freeze::Freeze::default(),
        }
    }

    /// Attaches the clients that were passed with the launch. They receive all output from the
    /// first byte.
    pub(crate) fn attach_waiting(&mut self, waiting: &[AttachOptions], connections: Vec<OwnedFd>) {
        for (attach, fd) in waiting.iter().zip(connections) {
            self.last_id += 1;
            let mut client = Client::new(self.last_id, fd);
            client.state = ClientState::Streaming(CONTAINER, *attach);
            self.clients.push(client);
        }
    }

    pub(crate) fn run(mut self) -> ! {
        rootfs::unmount_namespace_files();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let timeouts = [self.enforce_lease(), self.advance_freeze()];
            let timeout = timeouts.into_iter().flatten().min();
            for (token, ready) in self.poll(timeout) {
                match token {
                    Token::Children => {
                        if let Some(status) = self.reap(&mut buffer) {
                            self.handle_exit(status, &mut buffer);
                        }
                    }
                    Token::Listener => self.accept(),
                    Token::Output(number, source) => {
                        self.copy_output(number, source, &mut buffer);
                    }
                    Token::Stdin(number) => {
                        if let Some(process) = self.process(number) {
                            process.session.flush_stdin();
                        }
                    }
                    Token::ErrorPipe(number) => self.finish_exec_start(number),
                    Token::Client(id) => self.handle_client(id, ready, &mut buffer),
                    // Handled by `flush_remote` below, together with retries.
                    Token::Log => {}
                }
            }
            if let Some(log) = &mut self.log {
                log.flush_remote();
            }
            self.drop_stalled();
        }
    }

    pub(super) fn process(&mut self, number: u64) -> Option<&mut Process> {
        self.processes.iter_mut().find(|p| p.number == number)
    }

    /// Polls and returns the ready descriptors. Returns none after `timeout`, which is
    /// at most one second.
    fn poll(&self, timeout: Option<Timespec>) -> Vec<(Token, PollFlags)> {
        let mut fds = vec![
            PollFd::new(&self.sigchld, PollFlags::IN),
            PollFd::new(&self.listener, PollFlags::IN),
        ];
        let mut tokens = vec![Token::Children, Token::Listener];
        for process in &self.processes {
            let number = process.number;
            let streams = || self.clients.iter().filter(|c| c.is_attached_to(number));
            let log = self.log.as_ref().filter(|_| process.is_logged());
            let log_is_full = log.is_some_and(logs::Writer::is_full);
            if !log_is_full && !self.freeze.is_active && streams().all(|c| !c.is_blocked()) {
                for (source, fd) in process.session.outputs() {
                    fds.push(PollFd::from_borrowed_fd(fd, PollFlags::IN));
                    tokens.push(Token::Output(number, source));
                }
            }
            if let Some(fd) = process.session.blocked_stdin() {
                fds.push(PollFd::from_borrowed_fd(fd, PollFlags::OUT));
                tokens.push(Token::Stdin(number));
            }
        }
        for starting in &self.starting {
            fds.push(PollFd::new(&starting.error_pipe.pipe, PollFlags::IN));
            tokens.push(Token::ErrorPipe(starting.process.number));
        }
        for client in &self.clients {
            let accepts_input = self.processes.iter().any(|p| {
                client.is_attached_to(p.number) && client.sends_input() && p.session.accepts_input()
            });
            let mut events = PollFlags::empty();
            events.set(PollFlags::IN, accepts_input || client.expects_request());
            events.set(PollFlags::OUT, client.is_blocked());
            fds.push(PollFd::from_borrowed_fd(client.fd.as_fd(), events));
            tokens.push(Token::Client(client.id));
        }
        let second = Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        };
        if let Some((fd, events)) = self.log.as_ref().and_then(logs::Writer::poll_interest) {
            fds.push(PollFd::from_borrowed_fd(fd, events));
            tokens.push(Token::Log);
        }
        let blocked = self.clients.iter().any(Client::is_blocked)
            || self.log.as_ref().is_some_and(logs::Writer::has_pending);
        let timeout = timeout.or(blocked.then_some(second));
        if rustix::event::poll(&mut fds, timeout.as_ref()).is_err() {
            return Vec::new();
        }
        let ready: Vec<PollFlags> = fds.iter().map(PollFd::revents).collect();
        let all = tokens.into_iter().zip(ready);
        all.filter(|(_, ready)| !ready.is_empty()).collect()
    }

    fn accept(&mut self) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        if let Ok(fd) = net::accept_with(&self.listener, flags) {
            if self.clients.len() >= CLIENTS_MAX {
                return;
            }
            self.last_id += 1;
            self.clients.push(Client::new(self.last_id, fd));
        }
    }

    /// Copies one chunk of output to the log and the attached clients. Returns false if there was
    /// none.
    fn copy_output(&mut self, number: u64, source: Source, buffer: &mut [u8]) -> bool {
        let Some((tag, space)) = buffer.split_first_mut() else {
            return false;
        };
        let space = space.get_mut(..CHUNK_BYTES_MAX).unwrap_or_default();
        let Some(process) = self.process(number) else {
            return false;
        };
        let is_logged = process.is_logged();
        let length = process.session.read(source, space);
        if length == 0 {
            return false;
        }
        *tag = if source == Source::Stderr {
            TAG_STDERR
        } else {
            TAG_STDOUT
        };
        if is_logged && let Some(log) = &mut self.log {
            let data = space.get(..length).unwrap_or_default();
            if let Err(e) = log.write(source == Source::Stderr, unix_nanos(), data) {
                self.error = format!("log: {e}");
            }
        }
        let packet = buffer.get(..=length).unwrap_or_default();
        for client in &mut self.clients {
            if client.wants_output(number, source) {
                client.send(packet);
            }
        }
        true
    }

    /// Handles a poll event of a client: a request, input, writability or disconnect.
    fn handle_client(&mut self, id: u64, ready: PollFlags, buffer: &mut [u8]) {
        let Some(client) = self.clients.iter_mut().find(|c| c.id == id) else {
            return;
        };
        if ready.contains(PollFlags::OUT) {
            client.flush();
        }
        if ready.contains(PollFlags::IN) && client.expects_request() {
            match client.receive_request() {
                None => {}
                Some(packet) if packet.is_empty() => client.disconnect(),
                Some(packet) => self.handle_request(id, &packet),
            }
        } else if ready.contains(PollFlags::IN) {
            match (client.receive(buffer), client.stream()) {
                (Some(0), Some((number, _))) => {
                    client.stop_input();
                    self.end_input(number);
                }
                (Some(length), Some((number, _))) => {
                    if let Some(process) = self.process(number) {
                        let data = buffer.get(..length).unwrap_or_default();
                        process.session.write_stdin(data);
                    }
                }
                _ => {}
            }
        } else if ready.intersects(PollFlags::HUP | PollFlags::ERR) {
            let stream = client.stream().filter(|_| client.sends_input());
            client.disconnect();
            if let Some((number, _)) = stream {
                self.end_input(number);
            }
        }
        self.clients.retain(|c| !c.is_dead());
    }

    /// Handles EOF from a client. Closes the stdin of an exec, or of a container with `StdinOnce`.
    fn end_input(&mut self, number: u64) {
        let should_close = number != CONTAINER || self.stdin_once;
        if let Some(process) = self.process(number)
            && should_close
            && !process.session.has_terminal()
        {
            process.session.close_stdin();
        }
    }

    /// Reaps all exited children. Returns the container's exit code and signal if it has exited.
    fn reap(&mut self, buffer: &mut [u8]) -> Option<(i32, i32)> {
        use rustix::process::{WaitOptions, waitpid};
        let mut siginfo = [0; 128];
        while rustix::io::read(&self.sigchld, &mut siginfo).is_ok() {}
        let mut ended = None;
        while let Some(child) = sys::peek_exited_child() {
            let pid = child.as_raw_nonzero().get();
            // Starters find the container by this PID, which is valid only until it is reaped.
            if pid == self.started.pid {
                self.starters.kill_all();
            }
            let Ok(Some((_, status))) = waitpid(Some(child), WaitOptions::NOHANG) else {
                break;
            };
            self.starters.forget(child);
            let signal = status.terminating_signal().unwrap_or(0);
            let code = status.exit_status().unwrap_or(128 + signal);
            let number = self
                .processes
                .iter()
                .find(|p| p.pid == pid)
                .map(|p| p.number);
            match number {
                Some(CONTAINER) => ended = Some((code, signal)),
                Some(number) => self.handle_exec_exit(number, code, buffer),
                // Do not record unknown PIDs here: the kernel reuses them, and a later exec could
                // appear to have exited already.
                None if self.starting.is_empty() => {}
                None => self.early_exits.write((pid, code)),
            }
        }
        ended
    }

    /// Reads the remaining output of an exited process.
    fn drain(&mut self, number: u64, buffer: &mut [u8]) {
        for source in [Source::Stdout, Source::Stderr] {
            for _ in 0..DRAIN_CHUNKS_MAX {
                if !self.copy_output(number, source, buffer) {
                    break;
                }
            }
        }
    }

    pub(super) fn handle_exec_exit(&mut self, number: u64, code: i32, buffer: &mut [u8]) {
        self.drain(number, buffer);
        let Some(at) = self.processes.iter().position(|p| p.number == number) else {
            return;
        };
        let process = self.processes.swap_remove(at);
        for client in &mut self.clients {
            if client.is_attached_to(number) {
                client.close();
            } else if client.state == ClientState::WaitingForExec(process.exec_id.clone()) {
                client.respond(&Response::ExecExited(code));
                client.close();
            }
        }
        self.clients.retain(|c| !c.is_dead());
        self.finished.write((process.exec_id, code));
    }

    /// Handles the container's exit: writes the exit record, cleans up, notifies clients and exits.
    fn handle_exit(&mut self, (code, signal): (i32, i32), buffer: &mut [u8]) -> ! {
        if self.shared_pids {
            let _ = cgroup::kill(&self.cgroup);
        }
        self.drain(CONTAINER, buffer);
        if let Some(log) = &mut self.log
            && let Err(e) = log.finish(unix_nanos())
        {
            self.error = format!("log: {e}");
        }
        let mut record = ExitRecord {
            code,
            signal,
            oom_killed: cgroup::oom_kills(&self.cgroup) > 0,
            error: std::mem::take(&mut self.error),
            started: self.started.started,
            finished: unix_nanos(),
            pid: self.started.pid,
        };
        // Order: release the mounts and the cgroup, write the record, remove the socket. An agent that
        // sees the record or no socket may start the next run.
        self.bundle.release(&self.cgroup);
        let file = match record.write(&self.task_dir) {
            Ok(file) => Some(file),
            Err(e) => {
                record.error = format!("{} exit record: {e}", record.error);
                None
            }
        };
        let _ = std::fs::remove_file(&self.socket_path);
        for client in &mut self.clients {
            match &client.state {
                ClientState::Waiting => client.respond(&Response::Exited(record.clone())),
                ClientState::WaitingForExec(_) => client.respond(&Response::ExecExited(137)),
                _ => {}
            }
            client.close();
        }
        // Sync after notifying, so that clients do not wait; they persist the result.
        if let Some(file) = file {
            let _ = file.sync_data();
        }
        self.linger();
        sys::exit_now(0)
    }

    /// Sends the remaining output to clients and the log server, with a timeout.
    fn linger(&mut self) {
        let start = Instant::now();
        let deadline = start + CLIENT_STALL_TIMEOUT;
        let second = Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        };
        loop {
            self.clients.retain(|c| !c.is_dead());
            if let Some(log) = &mut self.log {
                log.flush_remote();
            }
            // An unreachable log server gets one or two more attempts.
            let log_pending = self.log.as_ref().is_some_and(logs::Writer::has_pending)
                && start.elapsed() < LOG_FLUSH_TIMEOUT;
            if (self.clients.is_empty() && !log_pending) || Instant::now() > deadline {
                return;
            }
            let clients = self.clients.iter();
            let clients = clients.map(|client| (client.fd.as_fd(), PollFlags::OUT));
            let log = self.log.as_ref().and_then(logs::Writer::poll_interest);
            let mut fds: Vec<PollFd<'_>> = clients
                .chain(log.filter(|_| log_pending))
                .map(|(fd, events)| PollFd::from_borrowed_fd(fd, events))
                .collect();
            let _ = rustix::event::poll(&mut fds, Some(&second));
            for client in &mut self.clients {
                client.flush();
            }
        }
    }

    fn drop_stalled(&mut self) {
        for client in self.clients.iter_mut().filter(|client| client.is_late) {
            if client
                .blocked_for()
                .is_some_and(|time| time > CLIENT_STALL_TIMEOUT)
            {
                let notice = format!(
                    "\r\nskep: detached, because the container's output was not read for \
                     {CLIENT_STALL_TIMEOUT:?}: see its logs for the rest\r\n"
                );
                client.send(&[&[TAG_STDERR], notice.as_bytes()].concat());
                client.close();
                client.disconnect();
            }
        }
        self.clients.retain(|c| !c.is_dead());
    }
}
