//! Handles client requests in the shim. A connection has one request at a time, answered
//! immediately or when the awaited event occurs.

use super::cgroup;
use super::connection::Role;
use super::create::{self, Joining};
use super::error_pipe::{self, Pending};
use super::kernel::{self, Fork};
use super::monitor::{BUFFER_BYTES, CONTAINER, Monitor, Process, STAYING_MAX, Starting};
use super::session::Session;
use super::wire::{Answer, ExecSpec, Failure, PROTOCOL, Request};

impl Monitor {
    pub(super) fn request(&mut self, id: u64, packet: &[u8]) {
        let request = match packet.split_first() {
            Some((&PROTOCOL, rest)) => postcard::from_bytes(rest).map_err(|e| e.to_string()),
            Some((version, _)) => Err(format!(
                "this shim uses protocol version {PROTOCOL}, but the request has version \
                 {version}"
            )),
            None => Err("empty".to_owned()),
        };
        let answer = match request {
            Ok(request) => self.answer(id, request),
            Err(e) => Some(failed(format!("shim {}: request: {e}", self.id))),
        };
        if let (Some(answer), Some(client)) = (answer, self.clients.iter_mut().find(|c| c.id == id))
        {
            client.answer(&answer);
        }
    }

    /// Executes a request. Returns `None` if the response is sent later.
    fn answer(&mut self, id: u64, request: Request) -> Option<Answer> {
        let is_crowded = self.clients.len() > STAYING_MAX;
        let client = self.clients.iter_mut().find(|c| c.id == id)?;
        match request {
            Request::Attach(_) | Request::Exec(_) if is_crowded => {
                return Some(failed(format!(
                    "container {} has {STAYING_MAX} execs and attached clients: end some (see \"top\"), or restart it",
                    self.id
                )));
            }
            Request::State => return Some(Answer::State(self.started.clone())),
            Request::Wait => client.role = Role::Waiting,
            Request::Signal { signal, all } => return Some(self.signal(signal, all)),
            Request::Resize {
                exec,
                height,
                width,
            } => {
                let name = exec.unwrap_or_default();
                let process = self.processes.iter().find(|p| p.exec_id == name);
                let Some(process) = process else {
                    return Some(failed(format!("No such exec instance: {name}")));
                };
                process.session.resize(height, width);
                return Some(Answer::Done);
            }
            Request::Attach(attach) => {
                client.role = Role::Streaming(CONTAINER, attach);
                return Some(Answer::Done);
            }
            Request::Exec(spec) => return self.exec(id, spec).err().map(failed),
            Request::ExecWait { exec } => {
                if let Some((_, code)) = self.finished.iter().rev().find(|(id, _)| *id == exec) {
                    return Some(Answer::ExecExited(*code));
                }
                let known = |p: &Process| p.exec_id == exec;
                if !self.processes.iter().any(known)
                    && !self.starting.iter().any(|s| known(&s.process))
                {
                    return Some(failed(format!("No such exec instance: {exec}")));
                }
                client.role = Role::WaitingForExec(exec);
            }
        }
        None
    }

    pub(super) fn signal(&self, signal: i32, all: bool) -> Answer {
        let pids = if all {
            cgroup::pids(&self.cgroup).unwrap_or_default()
        } else {
            vec![self.started.pid]
        };
        for pid in pids {
            if let Err(e) = kernel::kill(pid, signal) {
                return failed(format!("signal {signal} to {}: {e}", self.id));
            }
        }
        // A frozen process handles SIGKILL only after it is thawed.
        if signal == libc::SIGKILL && cgroup::is_frozen(&self.cgroup) {
            let _ = cgroup::freeze(&self.cgroup, false);
        }
        Answer::Done
    }

    fn exec(&mut self, client: u64, spec: ExecSpec) -> Result<(), String> {
        if cgroup::is_frozen(&self.cgroup) {
            return Err(format!(
                "Container {} is paused, unpause the container before exec",
                self.id
            ));
        }
        if self.starting.is_empty() {
            self.strangers.clear();
        }
        self.numbers += 1;
        let number = self.numbers;
        let joining = Joining {
            id: &self.id,
            bundle: &self.bundle,
            init: self.started.pid,
            spec: &spec,
            group_add: &self.group_add,
            number,
        };
        let start = || -> std::io::Result<(Session, Pending)> {
            let (session, ends) = Session::open(spec.tty, spec.attach.stdin, &joining.console())?;
            let (pending, verdict) = error_pipe::pipe()?;
            if let Fork::Child = kernel::fork()? {
                create::join(&joining, ends, &verdict);
            }
            rustix::io::ioctl_fionbio(&pending.pipe, true)?;
            Ok((session, pending))
        };
        let (session, pending) = start().map_err(|e| format!("exec {}: {e}", spec.id))?;
        self.starting.push(Starting {
            process: Process {
                number,
                exec_id: spec.id.clone(),
                pid: 0,
                session,
            },
            client,
            spec,
            pending,
        });
        Ok(())
    }

    /// Reads the result of an exec's start, if it has arrived, and responds to the client.
    pub(super) fn judge(&mut self, number: u64) {
        let Some(at) = self
            .starting
            .iter()
            .position(|s| s.process.number == number)
        else {
            return;
        };
        let Some(starting) = self.starting.get_mut(at) else {
            return;
        };
        let Some(verdict) = starting.pending.read() else {
            return;
        };
        let mut starting = self.starting.swap_remove(at);
        let verdict = verdict.and_then(|started| {
            let taken = starting.process.session.take_terminal();
            taken.map(|()| started).map_err(|e| Failure {
                exit_code: 128,
                message: format!("exec {}: terminal: {e}", starting.spec.id),
            })
        });
        let client = self.clients.iter_mut().find(|c| c.id == starting.client);
        match verdict {
            Ok(started) => {
                let spec = &starting.spec;
                starting.process.session.give_terminal(started.pid);
                starting.process.session.resize(spec.height, spec.width);
                starting.process.pid = started.pid;
                if let Some(client) = client {
                    client.answer(&Answer::Started(started.clone()));
                    client.role = Role::Streaming(number, spec.attach);
                }
                self.processes.push(starting.process);
                // The process may have been reaped before its PID was known.
                let early = self.strangers.iter().find(|(pid, _)| *pid == started.pid);
                if let Some((_, code)) = early.copied() {
                    self.exec_ended(number, code, &mut vec![0; BUFFER_BYTES]);
                }
            }
            Err(failure) => {
                let code = failure.exit_code;
                if let Some(client) = client {
                    client.answer(&Answer::Failed(failure));
                }
                self.note_finished(starting.spec.id, code);
            }
        }
    }
}

fn failed(message: String) -> Answer {
    Answer::Failed(Failure {
        exit_code: 128,
        message,
    })
}
