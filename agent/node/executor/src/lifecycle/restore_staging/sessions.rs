//! Keeps and deletes what restores have staged. Calls block.
//!
//! Invariant: only a *held* session, which is meant for the fleet's leader, outlasts the agent.

use super::{RestoreStaging, Session};
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_base::files::may_exist;
use std::fs::{self, File};
use std::time::SystemTime;

const HELD_FILE: &str = "held";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StagedSession {
    pub id: String,
    pub is_held: bool,
    /// It is a local restore point.
    pub is_point: bool,
    pub(super) titles: Vec<String>,
    /// It changes with each upload.
    changed: Option<SystemTime>,
}

impl Session {
    pub(super) fn is_held(&self) -> bool {
        may_exist(&self.dir.join(HELD_FILE))
    }
}

impl RestoreStaging {
    pub fn sessions(&self) -> Vec<StagedSession> {
        let volumes = self.volumes();
        if volumes.check_disk().is_err() {
            return Vec::new();
        }
        let entries = fs::read_dir(volumes.restore_dir()).into_iter().flatten();
        let sessions = entries.flatten().map(|entry| {
            let id = entry.file_name().to_string_lossy().into_owned();
            let plan = self
                .session(&id)
                .map(|session| session.plan)
                .unwrap_or_default();
            StagedSession {
                id,
                is_held: may_exist(&entry.path().join(HELD_FILE)),
                is_point: plan.is_point,
                titles: plan
                    .volumes
                    .values()
                    .map(|saved| saved.title().to_owned())
                    .collect(),
                changed: entry.metadata().and_then(|found| found.modified()).ok(),
            }
        });
        sessions.collect()
    }

    /// Lets a session outlast a power cut, and its own last step.
    pub fn hold(&self, id: &str) -> Result<()> {
        let session = self.session(id)?;
        if session.is_held() {
            return Ok(());
        }
        let dir = &session.dir;
        let synced = File::open(dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
        synced.map_err(|error| disk::io_error("sync", dir, &error))?;
        disk::write(&dir.join(HELD_FILE), b"", Durability::Synced)
    }

    /// Ends the session of a restore that has ended. A local point outlasts a restore that was undone.
    pub fn cancel(&self, id: &str) -> Result<()> {
        if self.session(id)?.plan.is_point {
            return Ok(());
        }
        self.remove(id)
    }

    /// Deletes what a session has staged.
    pub(super) fn remove(&self, id: &str) -> Result<()> {
        let session = self.session(id)?;
        let _lock = session.lock()?;
        for bound in session.plan.volumes.values().flat_map(|saved| &saved.bound) {
            // A disk that is gone must not keep the rest on the card.
            if let Err(error) = self
                .staged_target(&session, bound)
                .and_then(|target| target.discard())
            {
                log::warn!(
                    "a restore may have left files beside {}: {error}",
                    bound.path
                );
            }
        }
        self.remove_dir(id)
    }

    /// Like [`Self::remove`], also for a session that has lost its plan.
    pub fn discard(&self, session: &StagedSession) {
        let id = &session.id;
        if let Err(error) = self.remove(id).or_else(|_| self.remove_dir(id)) {
            log::warn!("a restore has left files behind: {error}");
        }
    }

    fn remove_dir(&self, id: &str) -> Result<()> {
        let root = self.volumes().restore_dir();
        let dir = root.join(id);
        if dir.exists() {
            disk::remove_tree(&dir).map_err(|error| disk::io_error("remove", &dir, &error))?;
        }
        // It stays if another session is in it.
        let _ = fs::remove_dir(root);
        Ok(())
    }
}
