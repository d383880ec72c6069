//! Holds the files of a backup, a tar or a restore point until all have arrived, and then exchanges them for
//! those of volumes and paths. Calls block.
//!
//! Invariants: a restore that fails before its last step changes nothing. A restore replaces files
//! only if its request allows that. `room` has the one exception.

mod archive;
mod local_point;
mod path;
mod room;
mod sessions;
mod users;
mod volume;

pub(super) use path::POINTS;
pub use sessions::StagedSession;

use super::Executor;
use crate::volumes::transfer::check_room;
use crate::volumes::{Volumes, check_name};
use path::PathTarget;
use skep_backend::{Finish, UploadFormat, VolumeUpload};
use skep_backup::unpack::{self, LEDGERS};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_model::KEPT_INFIX;
use skep_model::backup::{BoundPath, SavedVolume};
use skep_model::identity::DataCopy;
use skep_types::backup::Replacement;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// In a session's directory: its [`Replacement`].
const PLAN_FILE: &str = "plan";
/// How long a request waits for an earlier one on the same session.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// A directory for each restore. That has a volume's files under its number, and an empty
/// file `NUMBER.done` once they are complete. A path's files wait on its own disk.
#[derive(Clone)]
pub struct RestoreStaging {
    executor: Executor,
}

struct Session {
    id: String,
    dir: PathBuf,
    plan: Replacement,
}

impl Session {
    fn volume(&self, number: usize) -> Result<&SavedVolume> {
        let saved = self.plan.volumes.get(&number);
        saved.ok_or_else(|| Error::invalid(format!("the restore has no volume {number}")))
    }

    /// It exists if the disk has refused some extended attributes of that volume.
    fn bare_file(&self, number: usize) -> PathBuf {
        self.dir.join(format!("{number}.bare"))
    }

    fn done_file(&self, number: usize) -> PathBuf {
        self.dir.join(format!("{number}.done"))
    }

    fn ledger(&self, number: usize) -> PathBuf {
        self.dir.join(format!("{number}.ledger"))
    }

    /// It exists once the files with this number have begun to move.
    fn intent_file(&self, number: usize) -> PathBuf {
        self.dir.join(format!("{number}.intent"))
    }

    /// A new leader may repeat a request that is still at work.
    fn lock(&self) -> Result<File> {
        let dir = File::open(&self.dir).map_err(|_| lost())?;
        skep_tree::lock_file(&dir, LOCK_TIMEOUT)
            .map_err(|_| Error::unavailable("an earlier step of the restore is still at work"))?;
        Ok(dir)
    }
}

fn lost() -> Error {
    Error::not_found(
        "the restore has lost its volumes, because the agent restarted or another restore began: restore again",
    )
}

impl Executor {
    /// Returns the place where a restore turns recordings into volumes.
    pub fn restore_staging(&self) -> RestoreStaging {
        RestoreStaging {
            executor: self.clone(),
        }
    }
}

impl RestoreStaging {
    fn volumes(&self) -> &Volumes {
        &self.executor.inner.mounts.volumes
    }

    fn session_dir(&self, id: &str) -> Result<PathBuf> {
        let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id
            .then(|| self.volumes().restore_dir().join(id))
            .ok_or_else(lost)
    }

    fn session(&self, id: &str) -> Result<Session> {
        let dir = self.session_dir(id)?;
        let Some(plan) = disk::read_record(&dir.join(PLAN_FILE))? else {
            // The session may be on a disk that is mounted late.
            let disk = self.volumes().check_disk();
            return Err(disk.map_or_else(|error| Error::unavailable(error.message), |()| lost()));
        };
        Ok(Session {
            id: id.to_owned(),
            dir,
            plan,
        })
    }

    fn target(&self, bound: &BoundPath) -> Result<PathTarget> {
        let resolved = self.executor.resolve_data_path(&bound.path)?;
        let no_data = || {
            Error::invalid(format!(
                "{} is no place for an application's data",
                bound.path
            ))
        };
        let resolved = resolved.ok_or_else(no_data)?;
        crate::disks::check_former_disk(&resolved, bound.disk.as_ref())?;
        Ok(PathTarget::new(resolved, bound))
    }

    fn staged_target(&self, session: &Session, bound: &BoundPath) -> Result<PathTarget> {
        let target = self.target(bound)?;
        Ok(if session.plan.is_point {
            target.of_point(&session.dir)
        } else {
            target
        })
    }

    /// Returns true if the node has files at the place of this volume or path.
    pub fn has_files(&self, volume: &SavedVolume) -> Result<bool> {
        match &volume.bound {
            Some(bound) => Ok(self.target(bound)?.has_files()),
            None => Ok(!crate::disks::is_empty(&self.volumes().path(&volume.name))
                || self.executor.has_own_files(&volume.name)),
        }
    }

    /// Describes what the node has at the place of this volume or path.
    ///
    /// # Errors
    /// The backup has found it on a disk, and that is neither mounted nor given up.
    pub fn look(&self, saved: &SavedVolume) -> Result<DataCopy> {
        self.check_disk(saved)?;
        let dir = match &saved.bound {
            Some(bound) => self.target(bound)?.path().to_owned(),
            None => check_name(&saved.name).map(|()| self.volumes().path(&saved.name))?,
        };
        Ok(DataCopy {
            has_files: self.has_files(saved)?,
            identity: crate::identity::read(&dir),
        })
    }

    fn check_disk(&self, saved: &SavedVolume) -> Result<()> {
        let volumes = self.volumes();
        if volumes.reopen_if_remounted() || self.executor.has_disk_returned() {
            return Err(Error::unavailable(
                "the agent starts again, to read the disk that has been mounted for its volumes: try again in a moment",
            ));
        }
        volumes.check_disk()?;
        if saved.is_on_own_disk {
            crate::disks::check_former_volumes_disk(self.executor.inner.paths.data_dir())?;
        }
        Ok(())
    }

    /// Refuses a swarm's restore that would overwrite a volume of this node, which is in no swarm.
    pub fn check_free(&self, volumes: &BTreeMap<usize, SavedVolume>) -> Result<()> {
        let mut taken = Vec::new();
        for saved in volumes.values().filter(|saved| saved.bound.is_none()) {
            let name = &saved.name;
            check_name(name)?;
            let known = self.volumes().get(name).ok();
            let is_plain =
                known.is_none_or(|volume| volume.options.is_empty() && volume.primary.is_none());
            if !is_plain || self.has_files(saved)? || self.executor.primaries().has_users(name) {
                taken.push(name.as_str());
            }
        }
        if taken.is_empty() {
            return Ok(());
        }
        Err(Error::conflict(format!(
            "this node has volumes with files or containers that the backup would overwrite, so nothing was restored: {}: remove them with `skep volume rm`, or keep them and add --skip-volumes",
            taken.join(", ")
        )))
    }

    /// With `awaits_primary`, the leader has yet to give a replicated volume to this node.
    fn check(&self, saved: &SavedVolume, may_have_files: bool, awaits_primary: bool) -> Result<()> {
        let volumes = self.volumes();
        self.check_disk(saved)?;
        let Some(bound) = &saved.bound else {
            check_name(&saved.name)?;
            volumes.wait_until_prepared(&saved.name);
            if !awaits_primary {
                volumes.check_open(&saved.name, false)?;
            }
            return volumes.check_replaceable(&saved.name, may_have_files);
        };
        let target = self.target(bound)?;
        target.check_replaceable()?;
        if target.has_files() && !may_have_files {
            return Err(Error::conflict(format!(
                "{} has files, which the backup's would replace: add --force",
                bound.path
            )));
        }
        Ok(())
    }

    /// Checks that the plan can be carried out, ends the earlier sessions for its data, and returns a new one.
    pub fn begin(&self, plan: &Replacement) -> Result<String> {
        let id = crate::id::random_id()?;
        self.begin_as(&id, plan).map(|()| id)
    }

    /// Like [`Self::begin`], for a session that the leader has named.
    pub fn begin_as(&self, id: &str, plan: &Replacement) -> Result<()> {
        self.volumes().check_disk()?;
        for saved in plan.volumes.values() {
            self.check(
                saved,
                plan.replaces_files,
                plan.without_primary.contains(&saved.name),
            )?;
            if !plan.is_point {
                self.check_standalone_users(saved)?;
            }
        }
        let titles: BTreeSet<&str> = plan.volumes.values().map(SavedVolume::title).collect();
        for earlier in self.sessions().iter().filter(|_| !plan.is_point) {
            // The client of a restore has waited for the fleet's last one, and that of an import has not.
            let is_abandoned = !earlier.is_point && (!earlier.is_held || plan.keeps_files);
            if is_abandoned
                && earlier
                    .titles
                    .iter()
                    .any(|title| titles.contains(title.as_str()))
            {
                self.discard(earlier);
            }
        }
        self.make_room(plan)?;
        let dir = self.session_dir(id)?;
        let created = DirBuilder::new().mode(0o700).recursive(true).create(&dir);
        created.map_err(|error| disk::io_error("mkdir", &dir, &error))?;
        disk::write_record(&dir.join(PLAN_FILE), plan, Durability::Synced)
    }

    /// Makes the volumes of an upload durable.
    pub fn stage(&self, id: &str, mut upload: VolumeUpload) -> Result<()> {
        let session = self.session(id)?;
        if let UploadFormat::Archive { moved } = &mut upload.format {
            return self.stage_archive(&session, 0, &mut upload.data, moved.take());
        }
        let mut targets = BTreeMap::new();
        let mut titles = Vec::new();
        for (number, name) in &upload.names {
            let saved = session.volume(*number)?;
            let target = match &saved.bound {
                Some(bound) => self.target(bound)?.prepare()?,
                None => session.dir.join(number.to_string()),
            };
            targets.insert(name.clone(), target);
            titles.push(saved.title());
        }
        if let Err(error) = unpack_upload(&session, &mut upload, targets.clone()) {
            // The backup may have abandoned this section, and the restore then goes on.
            for target in targets.values() {
                let _ = disk::remove_tree(target);
            }
            let remedy = match error.kind() {
                io::ErrorKind::StorageFull => {
                    ": the node needs room for the backup's files beside its own: free space, or use a larger disk"
                }
                _ => "",
            };
            let titles = titles.join(", ");
            return Err(Error::internal(format!(
                "failed to restore volume {titles}: {error}{remedy}"
            )));
        }
        Ok(())
    }

    /// Returns the numbers of the staged volumes.
    pub fn numbers(&self, id: &str) -> Result<BTreeSet<usize>> {
        let session = self.session(id)?;
        let numbers = session.plan.volumes.keys().copied();
        Ok(numbers
            .filter(|number| session.done_file(*number).exists())
            .collect())
    }

    /// Creates the staged volumes of a swarm's restore under these names, and ends the session.
    pub fn install(&self, id: &str, volumes: BTreeMap<usize, SavedVolume>) -> Result<()> {
        self.check_free(&volumes)?;
        let mut session = self.session(id)?;
        session.plan.volumes = volumes;
        for saved in session
            .plan
            .volumes
            .values()
            .filter(|saved| saved.bound.is_none())
        {
            if self.executor.primaries().exists(&saved.name) {
                // It is empty, and would keep its own labels.
                self.volumes().remove(&saved.name)?;
            }
        }
        self.switch(&session, Finish::Exchange)?;
        self.remove(id)
    }

    /// Puts all of a session's files in place, and ends it unless it is held.
    pub fn replace(&self, id: &str, finish: Finish) -> Result<Replaced> {
        let mut session = self.session(id)?;
        session.plan.keeps_files |= finish == Finish::ExchangeAndKeep;
        let mut all = session.plan.volumes.iter();
        if let Some((_, saved)) = all.find(|(number, _)| !session.done_file(**number).exists()) {
            return Err(Error::conflict(format!(
                "the node has not received {}: restore again",
                saved.title()
            )));
        }
        let notes = self.switch(&session, finish)?;
        if finish == Finish::Check {
            return Ok(Replaced::default());
        }
        if !session.is_held()
            && let Err(error) = self.remove(id)
        {
            log::warn!("the restore has left files behind: {error}");
        }
        let volumes = session
            .plan
            .volumes
            .into_values()
            .map(|saved| saved.name)
            .collect();
        Ok(Replaced { volumes, notes })
    }

    fn switch(&self, session: &Session, finish: Finish) -> Result<Vec<String>> {
        let _lock = session.lock()?;
        let plan = &session.plan;
        for (number, saved) in &plan.volumes {
            let has_begun = session.intent_file(*number).exists();
            let awaits_primary =
                finish == Finish::Check && plan.without_primary.contains(&saved.name);
            self.check(saved, plan.replaces_files || has_begun, awaits_primary)?;
            // One exclusive write would end the watch of a path below it, so each is taken again in its turn.
            self.watch_unused(saved)?;
        }
        if finish == Finish::Check {
            return Ok(Vec::new());
        }
        let mut ordered: Vec<_> = session.plan.volumes.iter().collect();
        ordered.sort_by_key(|(_, saved)| saved.title());
        let mut notes = Vec::new();
        for (number, saved) in ordered {
            let title = saved.title();
            let _writing = self
                .watch_unused(saved)?
                .into_exclusive("a restore is replacing its files")
                .ok_or_else(|| {
                    Error::conflict(format!(
                        "a container has started with {title}: stop it, and restore again"
                    ))
                })?;
            if self.executor.has_own_files(&saved.name) {
                notes.push(format!(
                    "The container's present own files will be kept as volume {title}{KEPT_INFIX}N."
                ));
            }
            let kept = match &saved.bound {
                Some(bound) => self
                    .staged_target(session, bound)?
                    .switch(KEPT_INFIX, &session.intent_file(*number)),
                None => self.switch_volume(session, *number, saved),
            };
            let kept = kept.map_err(|error| error.context(format!("failed to restore {title}")))?;
            self.executor.note_placed(title);
            if session.bare_file(*number).exists() {
                notes.push(format!("The files of {title} lack the extended attributes or ACLs that this disk cannot store."));
            }
            notes
                .extend(kept.map(|kept| format!("The files that {title} had are kept as {kept}.")));
        }
        Ok(notes)
    }
}

/// What a session has put in place.
#[derive(Default)]
pub struct Replaced {
    pub volumes: Vec<String>,
    pub notes: Vec<String>,
}

/// `targets` has the directory for each volume, by its name in the backup.
fn unpack_upload(
    session: &Session,
    upload: &mut VolumeUpload,
    mut targets: BTreeMap<String, PathBuf>,
) -> io::Result<()> {
    // These are opened first, because `syncfs` reports the write errors since then.
    let parents = targets.values().filter_map(|target| target.parent());
    let disks: Vec<File> = parents.map(File::open).collect::<io::Result<_>>()?;
    let ledgers = session.dir.join(LEDGERS);
    let totals = if matches!(upload.format, UploadFormat::Tar) {
        let target = targets.values().next().map(PathBuf::as_path);
        let totals = unpack::tar(&mut upload.data, target, &check_room)?;
        targets.keys().map(|name| (name.clone(), totals)).collect()
    } else {
        targets.insert(LEDGERS.to_owned(), ledgers.clone());
        unpack::recording(&mut upload.data, &targets, &check_room)?
    };
    for (number, name) in &upload.names {
        if totals
            .get(name)
            .is_some_and(|totals| totals.without_attributes > 0)
        {
            File::create(session.bare_file(*number))?;
        }
        let saved = session.plan.volumes.get(number);
        let identity = saved.and_then(|saved| saved.identity.as_ref());
        if let Some((dir, identity)) = targets.get(name).zip(identity) {
            // An extracted directory has lost it. A disk that cannot store it blocks nothing.
            let _ = crate::identity::write(dir, identity);
        }
        if check_name(name).is_ok() && ledgers.join(name).exists() {
            fs::rename(ledgers.join(name), session.ledger(*number))?;
        }
    }
    if ledgers.exists() {
        disk::remove_tree(&ledgers)?;
    }
    for disk in disks {
        rustix::fs::syncfs(disk)?;
    }
    let mut numbers = upload.names.keys();
    numbers.try_for_each(|number| File::create(session.done_file(*number)).map(drop))
}
