//! The thread that makes the engine's writes durable.
//!
//! Invariant: batches are done in order, each with one sync a log, and only
//! then is `Stored` told. A disk that fails is told to those who wait, and
//! tried again: the agent keeps working meanwhile, since what runs does not
//! depend on it.

use super::spine::{Message, Spine};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::storage::Log;
use skep_control::engine::{self, Input, Older, Write};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Batches that wait for the disk: one a request or restart, so that a node
/// with a full disk still answers while users find out why.
const BATCHES_MAX: usize = 1024;
/// Between two tries of a disk that is full or failing.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

type Batch = (Vec<Write>, u64);

/// The way to the thread.
pub(super) struct Keeper(Sender<Batch>, WriteError);

/// Why the logs cannot be written, for as long as they cannot.
pub(super) type WriteError = Arc<Mutex<Option<String>>>;

/// The engine's two logs.
pub(super) struct Logs {
    pub(super) consensus: Log,
    pub(super) node: Log,
}

impl Keeper {
    pub(super) fn start(logs: Logs, spine: Spine, metrics: Metrics) -> Result<Self> {
        let (to, from) = bounded(BATCHES_MAX);
        let error = WriteError::default();
        let shared = error.clone();
        std::thread::Builder::new()
            .name("keeper".into())
            .spawn(move || keep(&from, logs, &spine, &metrics, &shared))
            .map_err(|e| Error::internal(format!("cannot start a thread: {e}")))?;
        Ok(Self(to, error))
    }

    pub(super) fn error(&self) -> WriteError {
        self.1.clone()
    }

    pub(super) fn keep(&self, writes: Vec<Write>, stored: u64) {
        // Closed only when its thread has ended, and then so does the agent.
        let _ = self.0.send_blocking((writes, stored));
    }
}

fn keep(
    batches: &Receiver<Batch>,
    mut logs: Logs,
    spine: &Spine,
    metrics: &Metrics,
    shared: &WriteError,
) {
    let set_error = |error| *shared.lock().unwrap_or_else(PoisonError::into_inner) = error;
    while let Ok((mut writes, mut stored)) = batches.recv_blocking() {
        // Whatever else waits goes with the same sync.
        while let Ok((more, later)) = batches.try_recv() {
            writes.extend(more);
            stored = later;
        }
        let mut told = false;
        while let Err(error) = logs.apply(&mut writes, metrics) {
            if !told {
                log::error!("the swarm's state cannot be stored: {error}; trying again");
                set_error(Some(error.message.clone()));
                told = true;
            }
            // Who asked may be at another node.
            let system = rustix::system::uname();
            let error = error.within(system.nodename().to_string_lossy());
            // Never waited for: the loop may itself wait for this thread.
            spine.try_send(Message::NotStored(error));
            std::thread::sleep(RETRY_PAUSE);
            if batches.is_closed() && batches.is_empty() {
                return;
            }
        }
        if told {
            set_error(None);
            log::info!("the swarm's state is stored again");
        }
        spine.send_blocking(Message::Input(Input::Stored(stored)));
    }
}

impl Logs {
    /// Does all writes, in order; trying them again does no harm.
    fn apply(&mut self, writes: &mut [Write], metrics: &Metrics) -> Result<()> {
        for write in writes {
            let (log, bytes) = match write {
                Write::At { log, offset, bytes } => {
                    self.log(*log).write(*offset, bytes)?;
                    (log, bytes)
                }
                Write::Replace { log, bytes, older } => {
                    self.log(*log).replace(bytes, *older)?;
                    if let Older::Keep(_) = older {
                        // Tried again it would take its own copies for older ones.
                        *older = Older::Stay;
                    }
                    (log, bytes)
                }
            };
            metrics.wrote(name(*log), bytes.len());
        }
        self.consensus.sync()?;
        self.node.sync()?;
        metrics.synced();
        Ok(())
    }

    fn log(&mut self, which: engine::Log) -> &mut Log {
        match which {
            engine::Log::Consensus => &mut self.consensus,
            engine::Log::Node => &mut self.node,
        }
    }
}

/// What the metrics call a log.
fn name(log: engine::Log) -> &'static str {
    match log {
        engine::Log::Consensus => "consensus",
        engine::Log::Node => "node",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_fails_costs_no_older_log() {
        let folder = std::env::temp_dir().join(format!("skep-keeper-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&folder);
        let open = |name| Log::open(&folder.join(name)).expect("opens").0;
        let mut logs = Logs {
            consensus: open("consensus"),
            node: open("node"),
        };
        let metrics = Metrics::default();
        let replace = |byte: u8| Write::Replace {
            log: engine::Log::Consensus,
            bytes: vec![byte],
            older: Older::Keep(3),
        };
        for byte in [1, 2] {
            let mut writes = [replace(byte)];
            logs.apply(&mut writes, &metrics).expect("writes");
        }
        let too_far = Write::At {
            log: engine::Log::Node,
            offset: u64::MAX,
            bytes: vec![1],
        };
        let mut writes = [replace(3), too_far];
        for _ in 0..3 {
            assert!(logs.apply(&mut writes, &metrics).is_err());
        }
        let older = (1..=3).map(|number| {
            let read = std::fs::read(folder.join(format!("consensus/log.{number}")));
            read.map_or(0, |bytes| bytes[0])
        });
        assert_eq!(older.collect::<Vec<u8>>(), [2, 1, 0]);
        let _ = std::fs::remove_dir_all(&folder);
    }
}
