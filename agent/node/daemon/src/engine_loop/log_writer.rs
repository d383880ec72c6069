//! The log writer thread, which makes the engine's writes durable.
//!
//! Invariant: batches are written in order, with one fsync per log, and `Stored` is sent only
//! afterwards. A disk error is reported to the waiting requests and the write is retried. The agent
//! keeps working meanwhile, because running containers do not depend on the write.

use crate::engine_handle::{EngineHandle, Message};
use crate::metrics::Metrics;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::storage::Log;
use skep_control::engine::{self, Input, OldLogPolicy, Write};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of queued batches. Each request or restart adds one, so a node with a full disk
/// keeps responding while users investigate.
const BATCHES_MAX: usize = 1024;
/// Delay between write attempts on a full or failing disk.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The outcome of a request whose write was the first to fail. Raft cannot take an entry back.
const QUEUED: &str =
    "The change stays queued, and may take effect once the disk can be written: check it then";

type Batch = (Vec<Write>, u64);

/// A handle to the log writer thread.
pub(crate) struct LogWriter {
    batches: Sender<Batch>,
    error: WriteError,
}

/// The current write error, or `None` while the logs are writable.
pub(crate) type WriteError = Arc<Mutex<Option<String>>>;

/// The engine's two logs.
pub(crate) struct Logs {
    pub(crate) consensus: Log,
    pub(crate) node: Log,
}

impl LogWriter {
    pub(crate) fn start(logs: Logs, engine: EngineHandle, metrics: Metrics) -> Result<Self> {
        let (tx, rx) = bounded(BATCHES_MAX);
        let error = WriteError::default();
        let shared = error.clone();
        std::thread::Builder::new()
            .name("keeper".into())
            .spawn(move || run(&rx, logs, &engine, &metrics, &shared))
            .map_err(|e| Error::internal(format!("cannot start a thread: {e}")))?;
        Ok(Self { batches: tx, error })
    }

    pub(crate) fn error(&self) -> WriteError {
        self.error.clone()
    }

    /// Returns the error for a new request, while writes fail.
    pub(super) fn refusal(&self) -> Option<Error> {
        let error = lock(&self.error);
        Some(for_client(error.as_ref()?, "Nothing was changed"))
    }

    pub(super) fn submit(&self, writes: Vec<Write>, stored: u64) {
        // The channel closes only when the thread has ended, and then the agent exits too.
        let _ = self.batches.send_blocking((writes, stored));
    }
}

/// Adds the host name, because the client may be connected to another node, and the outcome.
fn for_client(error: &str, outcome: &str) -> Error {
    let system = rustix::system::uname();
    Error::internal(format!("{error}. {outcome}")).context(system.nodename().to_string_lossy())
}

fn run(
    batches: &Receiver<Batch>,
    mut logs: Logs,
    engine: &EngineHandle,
    metrics: &Metrics,
    shared: &WriteError,
) {
    let set_error = |error| *lock(shared) = error;
    while let Ok((mut writes, mut stored)) = batches.recv_blocking() {
        // Add all other queued batches, so that they share one fsync.
        while let Ok((more, later)) = batches.try_recv() {
            writes.extend(more);
            stored = later;
        }
        let mut is_logged = false;
        while let Err(error) = logs.apply(&mut writes, metrics) {
            if !is_logged {
                log::error!("failed to save the swarm state: {error}; trying again");
                set_error(Some(error.message.clone()));
                is_logged = true;
            }
            let disk_error = Input::DiskError(Some(error.message.clone()));
            let error = for_client(&error.message, QUEUED);
            // Must not block: the engine loop may be waiting for this thread.
            engine.try_send(Message::Input(disk_error));
            engine.try_send(Message::WriteFailed(error));
            std::thread::sleep(RETRY_DELAY);
            if batches.is_closed() && batches.is_empty() {
                return;
            }
        }
        if is_logged {
            set_error(None);
            engine.send_blocking(Message::Input(Input::DiskError(None)));
            log::info!("the swarm state is being saved again");
        }
        engine.send_blocking(Message::Input(Input::Stored(stored)));
    }
}

impl Logs {
    /// Applies all writes in order and syncs both logs. It is safe to retry.
    fn apply(&mut self, writes: &mut [Write], metrics: &Metrics) -> Result<()> {
        for write in writes {
            let (log, bytes) = match write {
                Write::At { log, offset, bytes } => {
                    self.log(*log).write(*offset, bytes)?;
                    (log, bytes)
                }
                Write::Replace { log, bytes, older } => {
                    self.log(*log).replace(bytes, *older)?;
                    if let OldLogPolicy::Keep(_) = older {
                        // Otherwise a retry would rotate the new log into the older copies.
                        *older = OldLogPolicy::Stay;
                    }
                    (log, bytes)
                }
            };
            metrics.record_write(metric_name(*log), bytes.len());
        }
        self.consensus.sync()?;
        self.node.sync()?;
        metrics.record_sync();
        Ok(())
    }

    fn log(&mut self, which: engine::Log) -> &mut Log {
        match which {
            engine::Log::Consensus => &mut self.consensus,
            engine::Log::Node => &mut self.node,
        }
    }
}

/// Returns the log's name in metrics.
fn metric_name(log: engine::Log) -> &'static str {
    match log {
        engine::Log::Consensus => "consensus",
        engine::Log::Node => "node",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retrying_a_failed_write_keeps_the_older_logs() {
        let dir = std::env::temp_dir().join(format!("skep-keeper-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let open = |name| Log::open(&dir.join(name)).expect("opens").0;
        let mut logs = Logs {
            consensus: open("consensus"),
            node: open("node"),
        };
        let metrics = Metrics::default();
        let replace = |byte: u8| Write::Replace {
            log: engine::Log::Consensus,
            bytes: vec![byte],
            older: OldLogPolicy::Keep(3),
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
            let read = std::fs::read(dir.join(format!("consensus/log.{number}")));
            read.map_or(0, |bytes| bytes[0])
        });
        assert_eq!(older.collect::<Vec<u8>>(), [2, 1, 0]);
        let _ = std::fs::remove_dir_all(&dir);
    }
}
