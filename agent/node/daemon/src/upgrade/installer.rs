//! Carries out the leader's order on this node: fetches and verifies the binary, and ends the agent
//! for the trial. The leader repeats its order, and each response says how far the node is.

use super::binaries::{Binaries, Installed, Record, SELF_EXE, TrialRecord, digest_of};
use super::launcher::{Stage, is_on_trial};
use super::{Upgrader, archives, client, heartbeat};
use crate::site::OrderSource;
use backon::{ConstantBuilder, Retryable as _};
use skep_base::error::{Error, Kind, Result};
use skep_base::threads::{Task, spawn, unblock};
use skep_control::engine::Engine;
use skep_images::Digest;
use skep_images::release::OWN_ARCHITECTURE;
use skep_model::{ReleaseArchive, UpgradeOrder, UpgradeReport, UpgradeSpec};
use skep_provision::flags::Flags;
use smol::channel::{Receiver, Sender, bounded};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The pauses between the six attempts to fetch the release. The managers that have it may be
/// restarting.
const FETCH_RETRIES: ConstantBuilder = ConstantBuilder::new()
    .with_delay(Duration::from_secs(5))
    .with_max_times(5);

/// This node's part in upgrades.
pub(crate) struct Installer {
    pub(super) binaries: Binaries,
    state: smol::lock::Mutex<State>,
    exit: (Sender<()>, Receiver<()>),
}

struct State {
    record: Record,
    /// The preparation for an order, and that order's ID.
    job: Option<(String, Job)>,
}

enum Job {
    Running(Task<Self>),
    Ready(Staged),
    Ended(UpgradeReport),
}

/// A binary that is verified and stored, and what its trial needs to know of the running one.
#[derive(Clone)]
struct Staged {
    binary: Digest,
    installed: Installed,
    order_source: Option<OrderSource>,
}

impl Installer {
    /// Brings the record up to date with the binary that runs, and tells `engine` about a trial.
    /// The caller must have locked the data directory.
    pub(crate) fn open(flags: &Flags, engine: &mut Engine) -> Self {
        let binaries = Binaries::new(&flags.data_dir);
        let stored = binaries.read();
        let mut record = stored.clone();
        if let Some(trial) = stored.trial.as_ref().filter(|_| is_on_trial()) {
            engine.begin_trial(trial.log_version);
        } else {
            let reason = "the node lost power or the agent was stopped during the trial";
            record.end_trial(Err(reason.to_owned()));
            // The launcher has preferred the installed binary.
            record.current = record.current.filter(|_| Stage::own().is_some());
            let stored = if record == stored {
                Ok(())
            } else {
                binaries.write(&record)
            };
            match stored {
                Ok(()) => binaries.prune(&record),
                Err(error) => log::error!("{error}"),
            }
            client::publish(&flags.run_dir, &binaries, &record);
        }
        Self {
            binaries,
            state: smol::lock::Mutex::new(State { record, job: None }),
            exit: bounded(1),
        }
    }

    /// Takes the next step that `order` allows.
    pub(super) async fn obey(
        &self,
        upgrader: &Arc<Upgrader>,
        order: UpgradeOrder,
    ) -> UpgradeReport {
        let mut state = self.state.lock().await;
        match (&state.record.trial, &state.record.outcome) {
            (Some(_), _) => return UpgradeReport::Trying,
            (None, Some((id, report))) if *id == order.id => return report.clone(),
            _ => {}
        }
        let (id, job) = match state.job.take() {
            Some((id, Job::Running(task))) if task.is_finished() => (id, task.await),
            // The job of an earlier order ends first, because both write the same files.
            Some((id, job)) if id == order.id || matches!(job, Job::Running(_)) => (id, job),
            _ => {
                let task = spawn(prepare(
                    upgrader.clone(),
                    order.spec.clone(),
                    state.record.clone(),
                ));
                (order.id.clone(), Job::Running(task))
            }
        };
        let staged = match &state.job.insert((id, job)) {
            (id, _) if *id != order.id => return UpgradeReport::Fetching,
            (_, Job::Running(_)) => return UpgradeReport::Fetching,
            (_, Job::Ended(report)) => return report.clone(),
            (_, Job::Ready(..)) if !order.may_restart => return UpgradeReport::Ready,
            (_, Job::Ready(staged)) => staged.clone(),
        };
        let record = Record {
            installed: Some(staged.installed),
            trial: Some(TrialRecord {
                order: order.id.clone(),
                spec: order.spec,
                binary: staged.binary,
                log_version: skep_control::state::VERSION,
                had_peers: upgrader.engine.view(heartbeat::has_peers).await,
                order_source: staged.order_source,
            }),
            ..state.record.clone()
        };
        let binaries = self.binaries.clone();
        let written = record.clone();
        if let Err(error) = unblock(move || binaries.write(&written)).await {
            let report = UpgradeReport::Failed(error.message);
            state.job = Some((order.id, Job::Ended(report.clone())));
            return report;
        }
        state.record = record;
        log::info!("restarting to try the binary {}", staged.binary.short());
        self.request_exit();
        UpgradeReport::Trying
    }

    pub(super) async fn trial(&self) -> Option<TrialRecord> {
        self.state.lock().await.record.trial.clone()
    }

    pub(super) fn request_exit(&self) {
        let _ = self.exit.0.try_send(());
    }

    /// Resolves when the agent must stop, with its containers running on, to begin or end a trial.
    pub(crate) async fn exit_requested(&self) {
        let _ = self.exit.1.recv().await;
    }

    /// Continues after that stop: an agent on trial exits, and any other becomes the supervisor.
    ///
    /// # Errors
    /// This binary cannot be run again.
    pub(crate) fn hand_over() -> Result<()> {
        if is_on_trial() {
            Ok(())
        } else {
            Err(Stage::Supervisor.exec(Path::new(SELF_EXE)))
        }
    }
}

/// Gets the binary for this node's architecture ready.
async fn prepare(upgrader: Arc<Upgrader>, spec: UpgradeSpec, record: Record) -> Job {
    let mut archives = spec.archives.iter();
    let Some(archive) = archives.find(|it| it.architecture == OWN_ARCHITECTURE) else {
        let reason = format!("no archive for {OWN_ARCHITECTURE} was given");
        return Job::Ended(UpgradeReport::Unsupported(reason));
    };
    let _job = skep_base::boot_loop::begin(&format!("the upgrade to {}", archive.name)).await;
    let staged = (|| stage(&upgrader, &spec, archive, record.clone()))
        .retry(FETCH_RETRIES)
        .sleep(smol::Timer::after)
        .when(|error| error.kind == Kind::Unavailable)
        .notify(|error, _| log::warn!("fetching {}: {error}; trying again", archive.name));
    staged.await.unwrap_or_else(|error| {
        log::error!("the upgrade to {} failed: {error}", archive.name);
        Job::Ended(UpgradeReport::Failed(error.message))
    })
}

async fn stage(
    upgrader: &Upgrader,
    spec: &UpgradeSpec,
    archive: &ReleaseArchive,
    record: Record,
) -> Result<Job> {
    skep_api::verify_release(&upgrader.peers, spec).await?;
    let digest = archive.digest.parse()?;
    let blob = archives::fetch(upgrader, archive).await?;
    let binaries = upgrader.installer.binaries.clone();
    let order_source = OrderSource::find(&upgrader.engine).await;
    unblock(move || {
        binaries.prune(&record);
        let added = binaries.add(blob.open()?, digest);
        let binary = added.inspect_err(|_| binaries.prune(&record))?;
        if binary == digest_of(Path::new(SELF_EXE))? {
            binaries.prune(&record);
            return Ok(Job::Ended(UpgradeReport::Upgraded));
        }
        Ok(Job::Ready(Staged {
            binary,
            installed: installed(&record)?,
            order_source,
        }))
    })
    .await
}

/// Identifies the binary that the service manager would start now.
fn installed(record: &Record) -> Result<Installed> {
    let path = match (&record.installed, record.current) {
        (Some(installed), Some(_)) => installed.path.clone(),
        _ => {
            // A package may have replaced the file since this process started.
            let own = std::env::current_exe()?;
            let replaced = own.to_str().and_then(|it| it.strip_suffix(" (deleted)"));
            replaced.map_or(own.clone(), PathBuf::from)
        }
    };
    let digest = digest_of(&path).map_err(|e: Error| e.context("the installed binary"))?;
    Ok(Installed { path, digest })
}
