//! Runs a new binary on trial, as a child of the old one.
//!
//! The child's standard input is a socket. The child writes one byte for each interval in which it
//! works in the swarm, and exits when the supervisor shuts the socket down. Binaries of all
//! versions rely on this. The kernel kills the child if the supervisor dies.

use super::binaries::{Binaries, TrialRecord};
use super::launcher::Stage;
use rustix::process::{Signal, set_parent_process_death_signal};
use skep_base::clock::monotonic;
use skep_control::upgrade::{Trial, Verdict};
use skep_images::Digest;
use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a binary that has worked gets to exit. A leader first hands over.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a killed binary gets to release the data directory.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the trial that the record names, and records its result. Returns the binary if it passed.
pub(super) fn run(binaries: &Binaries) -> Option<Digest> {
    // Otherwise the process is named `exe`.
    let _ = rustix::thread::set_name(c"skep");
    let mut record = binaries.read();
    let trial = record.trial.clone()?;
    log::info!("trying the binary {}", trial.binary.short());
    let result = supervise(&binaries.path(&trial.binary), &trial);
    let has_passed = result.is_ok();
    record.end_trial(result);
    if let Err(error) = binaries.write(&record) {
        // Go by what the next start would find.
        log::error!("the trial's result is not stored: {error}");
        return binaries.read().current.filter(|it| *it == trial.binary);
    }
    has_passed.then_some(trial.binary)
}

/// Returns why the binary failed its trial, if it did. The child has ended either way.
fn supervise(binary: &Path, record: &TrialRecord) -> Result<(), String> {
    let spawned = spawn(binary);
    let (mut child, socket) = spawned.map_err(|e| format!("the new binary cannot start: {e}"))?;
    let result = watch(&mut child, &socket, record).and_then(|()| {
        let _ = socket.shutdown(Shutdown::Write);
        match wait(&mut child, EXIT_TIMEOUT) {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("the new binary failed while it stopped ({status})")),
            None => Err("the new binary hung while it stopped".to_owned()),
        }
    });
    let _ = child.kill();
    wait(&mut child, KILL_TIMEOUT);
    result
}

fn spawn(binary: &Path) -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut command = Stage::Trial.command(binary);
    command.stdin(OwnedFd::from(theirs));
    let prepare = || {
        skep_shim::nofile_limit::lower();
        Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(prepare) };
    Ok((command.spawn()?, ours))
}

/// Counts the child's beats until the trial has a verdict.
fn watch(child: &mut Child, mut socket: &UnixStream, record: &TrialRecord) -> Result<(), String> {
    let mut trial = match record.order_source {
        Some(_) => Trial::of_site(monotonic(), &record.spec),
        None => Trial::new(monotonic(), &record.spec),
    };
    loop {
        if let Some(status) = wait(child, POLL_INTERVAL) {
            return Err(format!("the new binary ended during its trial ({status})"));
        }
        let mut beat = [0];
        if socket.read_exact(&mut beat).is_ok() {
            trial.receive(beat[0]);
        }
        match trial.verdict(monotonic()) {
            Verdict::Open => {}
            Verdict::Passed => return Ok(()),
            Verdict::TimedOut if trial.lacks_orders() => {
                return Err(format!(
                    "the new binary got no order of its site within {}s: its version has no sites, \
                     or it did not reach the server",
                    record.spec.timeout_seconds
                ));
            }
            Verdict::TimedOut => {
                return Err(format!(
                    "the new binary hung, or did not rejoin the swarm within {}s",
                    record.spec.timeout_seconds
                ));
            }
        }
    }
}

/// Waits for the child to end, for at most `timeout`.
fn wait(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        let status = child.try_wait().ok().flatten();
        if status.is_some() || Instant::now() >= deadline {
            return status;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
