//! This node's history: the events that survive a restart. `journal` folds and queues them, `file`
//! stores them, and `dating` puts them on a reader's clock. `pstore` finds why the last boot ended.
//!
//! Invariants: recording never waits for the disk and never fails. Without a new event, nothing is
//! written and no timer runs.

mod dating;
mod file;
mod journal;
mod pstore;
#[cfg(test)]
mod tests;

use journal::Journal;
use skep_backend::{Event, EventKind, caller};
use skep_base::clock::{monotonic, with_timeout};
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::{spawn, unblock};
use skep_control::view::HistoryEvent;
use skep_types::history::{Entry, HistoryQuery, NodeHistory};
use smol::channel::{Receiver, Sender, bounded};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Entries are synced together after this many milliseconds, so a power cut loses that much.
const SYNC_DELAY_MS: i64 = 2_000;
/// Pause after a write that failed.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long a starting or stopping agent waits for a slow disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const FILE: &str = "history";
/// The type of the entries about the agent itself.
const AGENT: &str = "agent";

/// Clones share one history.
#[derive(Clone)]
pub(super) struct History {
    shared: Arc<Shared>,
}

struct Shared {
    /// Held during I/O, so only on the blocking pool. Locked before `journal`.
    path: Mutex<PathBuf>,
    journal: Mutex<Journal>,
    boot: u32,
    wake: Sender<()>,
}

impl History {
    /// Opens the history, and records the agent's start. The kernel's panics count only if this
    /// agent `is_the_machine`, and so has booted with it. Blocks.
    pub(super) fn start(
        data_dir: &Path,
        run_dir: &Path,
        hostname: &str,
        is_the_machine: bool,
    ) -> Self {
        let path = data_dir.join(FILE);
        let last = file::last(&path);
        let (boot, is_new_boot) = boot_number(run_dir);
        let (wake, woken) = bounded(1);
        let history = Self {
            shared: Arc::new(Shared {
                path: Mutex::new(path),
                journal: Mutex::default(),
                boot,
                wake,
            }),
        };
        let has_booted = is_new_boot && last.is_some();
        let mut start = history.entry(AGENT, if has_booted { "boot" } else { "start" }, hostname);
        start.set("version", skep_base::VERSION);
        if let Some(last) = last {
            start.set("laststop", if is_stop(&last) { "clean" } else { "unclean" });
        }
        if is_the_machine {
            // Every start takes the logs, so that no later boot is blamed on one of them.
            match pstore::take_new_panic(Path::new("/"), data_dir) {
                Ok(Some(panic)) if has_booted => {
                    start.set("reason", &format!("kernel panic: {}", panic.reason));
                    start.set("log", &panic.log.display().to_string());
                }
                Ok(_) => {}
                Err(error) => log::warn!("the history cannot tell of kernel panics: {error}"),
            }
        }
        history.push(start);
        spawn(history.clone().write_when_due(woken)).detach();
        history
    }

    /// Records a clean stop, which is the last entry.
    pub(super) async fn stop(&self, hostname: &str) {
        self.record(AGENT, "stop", hostname);
        self.sync().await;
    }

    /// Stores the entries now, unless the disk is too slow.
    pub(super) async fn sync(&self) {
        with_timeout(STOP_TIMEOUT, self.write(Durability::Synced)).await;
    }

    /// Records an action on the object `name`, with the caller who ordered it.
    pub(super) fn record(&self, kind: &str, action: &str, name: &str) {
        let mut entry = self.entry(kind, action, name);
        entry.set("by", &caller::current());
        self.push(entry);
    }

    /// Records that a condition of the object `name` began `age` ago, or without one that it has ended.
    pub(super) fn record_condition(
        &self,
        kind: &str,
        name: &str,
        summary: &str,
        age: Option<Duration>,
    ) {
        let mut entry = self.entry(
            "condition",
            if age.is_some() { "begin" } else { "end" },
            name,
        );
        // The outage began when the service stopped, and not when its alert was due.
        let nanoseconds = i64::try_from(age.unwrap_or_default().as_nanos());
        entry.time = entry.time.saturating_sub(nanoseconds.unwrap_or_default());
        entry.set("condition", kind);
        entry.set("message", summary);
        self.push(entry);
    }

    /// Records the result of a dropped bundle, without its error, which may quote the stack file.
    pub(super) fn record_bundle(&self, event: &Event) {
        if event.kind == EventKind::Bundle {
            let mut entry = self.entry(event.kind.as_str(), &event.action, &event.id);
            entry.time = event.time.0;
            entry.set("by", "bundle drop");
            self.push(entry);
        }
    }

    /// Records the engine's events.
    pub(super) fn record_all(&self, events: Vec<HistoryEvent>) {
        for HistoryEvent { event, witness, .. } in events {
            let mut entry = self.entry(event.kind, event.action, &event.id);
            entry.attributes = event.attributes;
            entry.witness = witness;
            entry.time = event.time.0;
            self.push(entry);
        }
    }

    /// Returns the stored entries and those that wait for the disk.
    pub(super) async fn read(&self, query: HistoryQuery) -> Result<NodeHistory> {
        let shared = self.shared.clone();
        let present = self.entry("", "", "");
        unblock(move || {
            let path = lock(&shared.path);
            let stored = file::read(&path)?;
            let unwritten = lock(&shared.journal).unwritten();
            drop(path);
            let newest_first = unwritten.into_iter().rev();
            let newest_first =
                newest_first.chain(file::newest_first(&stored).map(|(_, entry)| entry));
            Ok(dating::select(newest_first, &present, query))
        })
        .await
    }

    fn entry(&self, kind: &str, action: &str, name: &str) -> Entry {
        let clock = skep_executor::now().0;
        let mut entry = Entry {
            kind: kind.to_owned(),
            action: action.to_owned(),
            id: name.to_owned(),
            time: clock,
            clock,
            boot: self.shared.boot,
            uptime: uptime(),
            ..Entry::default()
        };
        entry.set("name", name);
        entry
    }

    fn push(&self, entry: Entry) {
        lock(&self.shared.journal).push(entry);
        let _ = self.shared.wake.try_send(());
    }

    async fn write_when_due(self, woken: Receiver<()>) {
        let mut sync_at: Option<i64> = None;
        let mut has_warned = false;
        loop {
            let now = uptime();
            let due = lock(&self.shared.journal).due();
            let durability = match due.into_iter().chain(sync_at).min() {
                None => {
                    let _ = woken.recv().await;
                    continue;
                }
                Some(next) if next > now => {
                    with_timeout(Duration::from_millis(next.abs_diff(now)), woken.recv()).await;
                    continue;
                }
                _ if sync_at.is_some_and(|at| at <= now) => {
                    sync_at = None;
                    Durability::Synced
                }
                _ => {
                    sync_at.get_or_insert(now + SYNC_DELAY_MS);
                    Durability::Cached
                }
            };
            if let Err(error) = self.write(durability).await {
                if !std::mem::replace(&mut has_warned, true) {
                    log::warn!("new history stays in memory until it can be stored: {error}");
                }
                smol::Timer::after(RETRY_DELAY).await;
            }
        }
    }

    async fn write(&self, durability: Durability) -> Result<()> {
        let shared = self.shared.clone();
        unblock(move || {
            let path = lock(&shared.path);
            let entries = lock(&shared.journal).take(uptime());
            let appended = file::append(&path, &entries, durability);
            appended.inspect_err(|_| lock(&shared.journal).put_back(entries))
        })
        .await
    }
}

/// Returns whether an agent has run here, and has not stopped in order. Blocks.
pub(super) fn lacks_stop(data_dir: &Path) -> bool {
    file::last(&data_dir.join(FILE)).is_some_and(|last| !is_stop(&last))
}

fn is_stop(entry: &Entry) -> bool {
    entry.kind == AGENT && entry.action == "stop"
}

fn uptime() -> i64 {
    monotonic().0.cast_signed()
}

/// Returns this boot's number, and whether it is new. A boot empties the run directory, and the
/// kernel's ID covers one that is on a disk.
fn boot_number(run_dir: &Path) -> (u32, bool) {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    let random = Path::new("/proc/sys/kernel/random");
    let marker = run_dir.join("boot");
    let kernel = read(&random.join("boot_id"));
    let mut text = read(&marker);
    let is_new = text.is_empty() || !text.starts_with(&kernel);
    if is_new {
        text = kernel + &read(&random.join("uuid"));
        // Without it, the next start counts as a boot.
        let _ = disk::write(&marker, text.as_bytes(), Durability::Cached);
    }
    (crc32c::crc32c(text.as_bytes()), is_new)
}
