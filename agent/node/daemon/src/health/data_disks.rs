//! Watches the disks with services' data, apart from that of the data directory.
//!
//! Invariants: it asks the kernel only what that has in memory, so it writes nothing and wakes no disk.
//! A disk that hangs holds one thread, and delays no other disk's result for long.

use super::hung_disk::{HANG_LIMIT, WriteProbe};
use crate::engine_handle::{EngineHandle, Message};
use skep_base::clock::with_timeout;
use skep_base::reactor::Timer;
use skep_base::threads::{Task, spawn, unblock};
use skep_control::engine::Input;
use skep_executor::Executor;
use skep_model::data_report::DiskFault;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// It shares its wake-up with the sensors'.
const INTERVAL: Duration = Duration::from_secs(20);
/// A look that takes longer goes on in the background.
const PATIENCE: Duration = Duration::from_secs(1);

/// One disk that is mounted.
#[derive(Default)]
struct Watch {
    /// The look that is under way, and when it began. It has the probe meanwhile.
    looking: Option<(Instant, Task<Look>)>,
    probe: Option<WriteProbe>,
    fault: Option<DiskFault>,
}

struct Look {
    probe: WriteProbe,
    fault: Option<DiskFault>,
}

fn look(point: &Path, mut probe: WriteProbe) -> Look {
    let is_hanging = probe
        .look()
        .is_some_and(|since| since.elapsed() >= HANG_LIMIT);
    let fault = match skep_base::disk::check_writable(point) {
        Ok(()) => is_hanging.then_some(DiskFault::Hangs),
        Err(rustix::io::Errno::ROFS) => Some(DiskFault::ReadOnly),
        Err(_) => Some(DiskFault::Errors),
    };
    Look { probe, fault }
}

impl Watch {
    async fn update(&mut self, point: &Path) -> Option<DiskFault> {
        let (began, mut task) = self.looking.take().unwrap_or_else(|| {
            let point = point.to_owned();
            let probe = self.probe.take();
            let probe = probe.unwrap_or_else(|| WriteProbe::new(point.clone()));
            (Instant::now(), unblock(move || look(&point, probe)))
        });
        if let Some(Look { probe, fault }) = with_timeout(PATIENCE, &mut task).await {
            self.probe = Some(probe);
            self.fault = fault;
        } else {
            self.looking = Some((began, task));
            if began.elapsed() >= HANG_LIMIT {
                self.fault = Some(DiskFault::Hangs);
            }
        }
        self.fault
    }
}

/// Runs for the lifetime of the agent.
pub(crate) async fn watch_data_disks(engine: EngineHandle, executor: Executor) {
    let mut listing = None;
    let mut disks = BTreeMap::new();
    let mut watches: BTreeMap<PathBuf, Watch> = BTreeMap::new();
    let mut reported = BTreeMap::new();
    let mut restarts: Option<Task<()>> = None;
    loop {
        // A container takes its grace period to stop, and the disks are watched meanwhile.
        if restarts.as_ref().is_none_or(Task::is_finished) {
            let executor = executor.clone();
            let work = async move { executor.restart_on_returned_disks().await };
            restarts = Some(spawn(work));
        }
        let mut task = listing.take().unwrap_or_else(|| {
            let executor = executor.clone();
            unblock(move || executor.data_disks())
        });
        // A file server that hangs stops the listing too, and is among the disks of the last one.
        match with_timeout(PATIENCE, &mut task).await {
            Some(listed) => disks = listed,
            None => listing = Some(task),
        }
        watches.retain(|point, _| disks.get(point) == Some(&true));
        let mut failed = BTreeMap::new();
        for (point, is_mounted) in &disks {
            let fault = if *is_mounted {
                let watch = watches.entry(point.clone()).or_default();
                watch.update(point).await
            } else {
                Some(DiskFault::Unmounted)
            };
            failed.extend(fault.map(|fault| (point.display().to_string(), fault)));
        }
        if failed != reported {
            reported.clone_from(&failed);
            let input = Input::FailedDisks(failed);
            engine.send(Message::Input(input)).await;
        }
        Timer::next_tick(INTERVAL).await;
    }
}
