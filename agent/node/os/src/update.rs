//! Takes this board through an OS release: it checks all of it, and when the leader allows, changes
//! the network, the packages and `config.txt`, and reboots. The leader repeats its order, and each
//! response states how far the board is.
//!
//! Invariants:
//! - The record names a stage before that stage changes anything, so the next agent goes on with it.
//! - The record has no password.

use crate::installation::Installation;
use crate::network_trial::{self, Proof};
use crate::program::run;
use crate::{config_txt, inventory, packages, reach};
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use skep_base::mutex::lock;
use skep_model::os::{Loss, OsInventory, OsOrder, OsRelease};
use skep_model::{ReleaseArchive, UpgradeReport};
use skep_uplink::keyfile::StoredProfile;
use skep_uplink::{Reach, Server};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const RECORD_FILE: &str = "record";
/// How long the network may take after a reboot. A board may first have to fall back to another profile.
const REACH_TIMEOUT: Duration = Duration::from_secs(240);

/// What an update needs of the agent. Its methods block.
pub trait Agent: Send + Sync {
    /// Returns the verified archive.
    ///
    /// # Errors
    /// No manager has it.
    fn fetch(&self, archive: &ReleaseArchive) -> Result<Box<dyn Read>, String>;
    /// Returns how the board proves that it still reaches those whom it reaches now.
    fn proof(&self, is_from_network: bool) -> Option<Proof>;
    /// Returns the servers that the agent uses, the most important first.
    fn servers(&self) -> Vec<Server>;
    /// Returns whether another board of the fleet is up.
    fn has_fleet(&self) -> bool;
    /// # Errors
    /// The reboot has not started.
    fn reboot(&self) -> Result<(), String>;
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    job: Option<Job>,
    /// Of the last job that has ended.
    outcome: Option<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<Lost>,
    /// The name and the notes of the last release that is complete.
    release: String,
    notes: Vec<String>,
    /// When the last release with packages was complete, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    patched_at: Option<i64>,
}

/// What a release's packages have cost the board. A second try installs nothing, and must not pass
/// for that.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Lost {
    before: Reach,
    reason: String,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Outcome {
    order: String,
    report: UpgradeReport,
}

/// A release that the board has begun.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Job {
    order: String,
    release: String,
    stage: Stage,
    has_profiles: bool,
    /// The versions of the packages to install, by their names.
    packages: BTreeMap<String, String>,
    renews_initramfs: bool,
    /// Earlier packages wait for a reboot, as those of an installation that has failed.
    is_reboot_due: bool,
    config_txt: Option<String>,
    /// What must still work after the packages and `config.txt`.
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<Reach>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    accepted_losses: BTreeSet<Loss>,
    notes: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
enum Stage {
    #[default]
    Network,
    Packages,
    Rebooting {
        boot_id: String,
    },
}

/// A release that has passed its checks.
struct Plan {
    job: Job,
    profiles: Vec<StoredProfile>,
}

enum Preparation {
    Running,
    Ready(Plan),
    Ended(Outcome),
}

struct State {
    record: Record,
    preparation: Option<Preparation>,
}

/// This board's part in OS updates.
pub struct Updater {
    dir: PathBuf,
    installation: Installation,
    state: Mutex<State>,
}

impl Job {
    fn needs_reboot(&self) -> bool {
        self.is_reboot_due
            || !self.packages.is_empty()
            || self.renews_initramfs
            || self.config_txt.is_some()
    }
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

impl Updater {
    /// `dir` is the directory of this crate's files.
    pub fn open(dir: &Path) -> Arc<Self> {
        let record = disk::read_record(&dir.join(RECORD_FILE)).unwrap_or_else(|error| {
            log::warn!("this board has forgotten its last OS release: {error}");
            None
        });
        Arc::new(Self {
            dir: dir.to_owned(),
            installation: Installation::new(dir),
            state: Mutex::new(State {
                record: record.unwrap_or_default(),
                preparation: None,
            }),
        })
    }

    pub fn inventory(&self) -> OsInventory {
        let Record {
            release,
            mut notes,
            patched_at,
            ..
        } = lock(&self.state).record.clone();
        if self.installation.initramfs_flag().exists() {
            notes.push(
                "the initramfs is not renewed: boot files change only with --no-fallback"
                    .to_owned(),
            );
        }
        OsInventory {
            release,
            notes,
            patched_at,
            ..inventory::read()
        }
    }

    /// Goes on with the job that the last agent has left, and returns when that has ended.
    pub fn resume(&self, agent: &dyn Agent) {
        let job = lock(&self.state).record.job.clone();
        let Some(job) = job else {
            return self.remove_unused_packages();
        };
        let result =
            if job.stage == Stage::Network {
                network_trial::undo_abandoned();
                Err("the board lost power or its agent ended during the trial of the profiles, and \
                 those that had not passed are gone"
                .to_owned())
            } else {
                self.change_system(agent, job.clone())
            };
        self.end(job, result);
    }

    fn remove_unused_packages(&self) {
        let state = lock(&self.state);
        if state.preparation.is_none() && state.record.job.is_none() {
            self.installation.remove();
        }
    }

    /// Takes the next step that `order` allows, and returns without waiting for it.
    pub fn obey(self: &Arc<Self>, agent: Arc<dyn Agent>, order: OsOrder) -> UpgradeReport {
        let mut state = lock(&self.state);
        match (&state.record.job, &state.record.outcome) {
            (Some(job), _) if job.order == order.id => return UpgradeReport::Trying,
            (Some(_), _) => return UpgradeReport::Fetching,
            (None, Some(outcome)) if outcome.order == order.id => return outcome.report.clone(),
            _ => {}
        }
        match &state.preparation {
            Some(Preparation::Running) => return UpgradeReport::Fetching,
            Some(Preparation::Ended(outcome)) if outcome.order == order.id => {
                return outcome.report.clone();
            }
            Some(Preparation::Ready(plan)) if plan.job.order == order.id && !order.may_begin => {
                return UpgradeReport::Ready;
            }
            _ => {}
        }
        let updater = self.clone();
        let thread = std::thread::Builder::new().name("os".to_owned());
        let (started, report) = match state.preparation.take() {
            Some(Preparation::Ready(plan)) if plan.job.order == order.id => {
                let job = plan.job.clone();
                let is_from_network = order.release.is_from_network;
                let started =
                    thread.spawn(move || updater.carry_out(&*agent, plan, is_from_network));
                state.record.job = started.is_ok().then_some(job);
                (started, UpgradeReport::Trying)
            }
            _ => {
                let started = thread.spawn(move || updater.prepare(&*agent, order));
                state.preparation = started.is_ok().then_some(Preparation::Running);
                (started, UpgradeReport::Fetching)
            }
        };
        started.map_or_else(
            |error| UpgradeReport::Failed(format!("no thread starts: {error}")),
            |_| report,
        )
    }

    fn prepare(&self, agent: &dyn Agent, order: OsOrder) {
        let name = format!("the check of the OS release {}", order.release.name);
        let _job = smol::future::block_on(skep_base::boot_loop::begin(&name));
        let preparation = match self.plan(agent, &order.release) {
            Ok(mut plan) => {
                plan.job.order = order.id;
                if plan.job.has_profiles || plan.job.needs_reboot() {
                    Some(Preparation::Ready(plan))
                } else {
                    let result = self.check_reach(agent, &plan.job, Duration::ZERO);
                    self.end(plan.job, result);
                    None
                }
            }
            Err(reason) => {
                self.installation.remove();
                log::error!("this board refuses {}: {reason}", order.release.name);
                Some(Preparation::Ended(Outcome {
                    order: order.id,
                    report: UpgradeReport::Failed(format!("nothing was changed: {reason}")),
                }))
            }
        };
        lock(&self.state).preparation = preparation;
    }

    fn plan(&self, agent: &dyn Agent, release: &OsRelease) -> Result<Plan, String> {
        let profiles = network_trial::prepare(&release.profiles)?;
        let mut job = Job {
            release: release.name.clone(),
            has_profiles: network_trial::is_needed(&profiles),
            accepted_losses: release.accepted_losses.clone(),
            renews_initramfs: release.changes_boot_files
                && self.installation.initramfs_flag().exists(),
            ..Job::default()
        };
        if !job.has_profiles {
            job.notes = network_trial::notes_of_leftovers(&profiles);
        }
        if release.may_reboot() {
            job.before = lock(&self.state)
                .record
                .lost
                .clone()
                .map(|lost| lost.before);
        }
        if let Some(lines) = &release.config_txt
            && config_txt::prepare(lines)?.is_some()
        {
            if release.changes_boot_files {
                job.config_txt = Some(lines.clone());
            } else {
                job.notes.push(
                    "config.txt is not changed: boot files change only with --no-fallback"
                        .to_owned(),
                );
            }
        }
        if let Some(archive) = &release.packages {
            let dir = self.installation.create()?;
            packages::check_room_for_archive(&self.dir, archive.size)?;
            packages::unpack(agent.fetch(archive)?, &dir)?;
            let choice = packages::choose(&dir, release.changes_boot_files)?;
            self.installation
                .plan(&choice.files, release.changes_boot_files)?;
            job.packages = choice.versions;
            job.is_reboot_due = Path::new(inventory::REBOOT_FLAG).exists();
            job.notes.extend(choice.notes);
        }
        Ok(Plan { job, profiles })
    }

    fn carry_out(&self, agent: &dyn Agent, plan: Plan, is_from_network: bool) {
        let Plan { mut job, profiles } = plan;
        let mut steps = || {
            if job.has_profiles {
                self.store_job(&job)?;
                let proof = agent.proof(is_from_network);
                let notes = network_trial::apply(&profiles, agent, proof, &job.accepted_losses)?;
                job.notes.extend(notes);
                job.notes
                    .extend(network_trial::notes_of_leftovers(&profiles));
            }
            if job.needs_reboot() && job.before.is_none() {
                job.before = Some(reach::before_change(agent));
            }
            job.stage = Stage::Packages;
            self.store_job(&job)?;
            self.change_system(agent, job.clone())
        };
        let result = steps();
        self.end(job, result);
    }

    /// Does all that follows the network. It does not return if it starts a reboot.
    fn change_system(&self, agent: &dyn Agent, mut job: Job) -> Result<(), String> {
        let has_rebooted =
            matches!(&job.stage, Stage::Rebooting { boot_id: old } if *old != boot_id());
        if has_rebooted || !job.needs_reboot() {
            return self.check_reach(agent, &job, REACH_TIMEOUT);
        }
        // Also the part of an installation that fails takes effect only with a reboot.
        let _ = fs::write(inventory::REBOOT_FLAG, "*** System restart required ***\n");
        if job.stage == Stage::Packages {
            let remark = if job.has_profiles {
                "the new profiles stay, and "
            } else {
                ""
            };
            self.install(&job)
                .map_err(|reason| format!("{remark}{reason}"))?;
        }
        job.stage = Stage::Rebooting { boot_id: boot_id() };
        self.store_job(&job)
            .and_then(|()| agent.reboot())
            .map_err(|reason| {
                format!("the whole release stays, but the board has not rebooted: {reason}")
            })?;
        loop {
            std::thread::park();
        }
    }

    /// Checks that all works that did before the job's packages. [`Self::end`] stores the verdict.
    fn check_reach(&self, agent: &dyn Agent, job: &Job, timeout: Duration) -> Result<(), String> {
        let Some(before) = &job.before else {
            return Ok(());
        };
        let verdict = reach::check(
            agent,
            before,
            &job.accepted_losses,
            Instant::now() + timeout,
        );
        lock(&self.state).record.lost = verdict.clone().err().map(|reason| Lost {
            // The fleet may shrink meanwhile, and it names a board that it has lost by itself.
            before: Reach {
                has_fleet: false,
                ..before.clone()
            },
            reason,
        });
        verdict.map_err(|reason| format!("the whole release stays, but since its reboot {reason}"))
    }

    /// Returns what an OS release has cost the board, for as long as that is so.
    pub fn warning(&self) -> Option<String> {
        let state = lock(&self.state);
        let reason = &state.record.lost.as_ref()?.reason;
        Some(format!(
            "since the reboot for an OS release, {reason}: correct the package or config.txt, and apply the release again"
        ))
    }

    /// Ends [`Self::warning`] if its cause is gone.
    pub fn look_for_lost(&self, agent: &dyn Agent) {
        let Some(lost) = lock(&self.state).record.lost.clone() else {
            return;
        };
        if reach::check(agent, &lost.before, &BTreeSet::new(), Instant::now()).is_err() {
            return;
        }
        let mut state = lock(&self.state);
        if state.record.job.is_none() {
            state.record.lost = None;
            if let Err(reason) = self.store(&state.record) {
                log::warn!("the end of a network fault is not stored: {reason}");
            }
        }
    }

    fn install(&self, job: &Job) -> Result<(), String> {
        let mut remark = "";
        if !job.packages.is_empty() {
            log::info!(
                "installing {} packages of {}",
                job.packages.len(),
                job.release
            );
            self.installation.run(&job.packages)?;
            remark = "the packages stay, but ";
        }
        if job.renews_initramfs {
            self.installation
                .count_initramfs_run()
                .and_then(|()| run("update-initramfs", ["-u", "-k", "all"]))
                .map_err(|reason| format!("{remark}update-initramfs has failed: {reason}"))?;
            rustix::fs::sync();
            let _ = fs::remove_file(self.installation.initramfs_flag());
        }
        let written = job.config_txt.as_deref().map_or(Ok(()), config_txt::write);
        written.map_err(|reason| format!("{remark}config.txt is unchanged: {reason}"))
    }

    fn store_job(&self, job: &Job) -> Result<(), String> {
        let mut record = lock(&self.state).record.clone();
        record.job = Some(job.clone());
        self.store(&record)
    }

    fn store(&self, record: &Record) -> Result<(), String> {
        skep_base::files::create_private_dir(&self.dir)
            .map_err(crate::failed("create", &self.dir))?;
        let written = disk::write_record(&self.dir.join(RECORD_FILE), record, Durability::Synced);
        written.map_err(|error| error.message)
    }

    fn end(&self, job: Job, result: Result<(), String>) {
        let mut record = lock(&self.state).record.clone();
        let report = match result {
            Ok(()) => {
                log::info!("this board has the OS release {}", job.release);
                // The packages that a failed release has left take effect with this one's reboot.
                if !job.packages.is_empty() || job.is_reboot_due {
                    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
                    record.patched_at = Some(now.as_secs().cast_signed());
                }
                record.release = job.release;
                record.notes = job.notes;
                UpgradeReport::Upgraded
            }
            Err(reason) => {
                log::error!("the OS release {} has failed: {reason}", job.release);
                UpgradeReport::Failed(reason)
            }
        };
        record.job = None;
        record.outcome = Some(Outcome {
            order: job.order,
            report,
        });
        // The packages go only after the record, which would otherwise name files that are gone.
        match self.store(&record) {
            Ok(()) => self.installation.remove(),
            Err(reason) => log::error!("the end of the OS update is not stored: {reason}"),
        }
        lock(&self.state).record = record;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_release_with_packages_is_a_patch() {
        for (has_packages, result, is_patch) in [
            (true, Ok(()), true),
            (true, Err("dpkg has failed".to_owned()), false),
            (false, Ok(()), false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut job = Job::default();
            job.packages
                .extend(has_packages.then(|| ("demo".to_owned(), "2".to_owned())));
            Updater::open(dir.path()).end(job, result);
            let inventory = Updater::open(dir.path()).inventory();
            assert_eq!(inventory.patched_at.is_some(), is_patch);
        }
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Record>("os-record");
    }
}
