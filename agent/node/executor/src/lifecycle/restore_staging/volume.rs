//! Puts staged files into a named volume. Calls block.
//!
//! Invariant: after a power cut, a second call finishes the first, and exchanges nothing twice.

use super::{RestoreStaging, Session, lost};
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_model::KEPT_INFIX;
use skep_model::backup::SavedVolume;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Stored before the first rename.
#[derive(Serialize, Deserialize)]
struct Intent {
    /// The directory with the backup's files keeps it through every rename.
    inode: u64,
    /// The volume that gets the replaced files.
    aside: Option<String>,
    has_ledger: bool,
}

impl Intent {
    fn is_at(&self, dir: &Path) -> bool {
        dir.metadata().is_ok_and(|found| found.ino() == self.inode)
    }
}

impl RestoreStaging {
    /// Returns the volume that has the replaced files, if there is one.
    pub(super) fn switch_volume(
        &self,
        session: &Session,
        number: usize,
        saved: &SavedVolume,
    ) -> Result<Option<String>> {
        let name = &saved.name;
        let volumes = self.volumes();
        let staged = session.dir.join(number.to_string());
        let earlier: Option<Intent> = disk::read_record(&session.intent_file(number))?;
        if let Some(intent) = &earlier {
            let unfinished = volumes.unfinished_path(intent.aside.as_ref().unwrap_or(name));
            if intent.is_at(&unfinished) {
                fs::rename(&unfinished, &staged)
                    .map_err(|error| disk::io_error("rename", &unfinished, &error))?;
            }
        }
        let intent = match earlier {
            Some(intent) if !intent.is_at(&staged) => intent,
            _ => self.move_staged(session, number, saved)?,
        };
        if let Some(aside) = intent.aside.as_ref().map(|aside| volumes.path(aside))
            && intent.is_at(&aside)
        {
            volumes.exchange(name, &aside)?;
        }
        if !intent.is_at(&volumes.path(name)) {
            return Err(lost());
        }
        let ledger = session.ledger(number);
        if !intent.has_ledger || ledger.exists() {
            volumes.replace_ledger(name, &ledger)?;
        }
        self.executor.inner.events.emit_volume_event(name, "import");
        Ok(intent.aside.map(|aside| format!("volume {aside}")))
    }

    fn move_staged(&self, session: &Session, number: usize, saved: &SavedVolume) -> Result<Intent> {
        let name = &saved.name;
        let primaries = self.executor.primaries();
        let staged = session.dir.join(number.to_string());
        let exists = primaries.exists(name);
        let keeps_files = exists && session.plan.keeps_files && self.has_files(saved)?;
        // The backup may have the kept files of an earlier restore, which would displace these.
        let planned = session.plan.volumes.values();
        let reserved: Vec<&str> = planned.map(|saved| saved.name.as_str()).collect();
        let intent = Intent {
            inode: staged.metadata().map_err(|_| lost())?.ino(),
            aside: keeps_files
                .then(|| primaries.free_name(&format!("{name}{KEPT_INFIX}"), &reserved)),
            has_ledger: session.ledger(number).exists(),
        };
        disk::write_record(&session.intent_file(number), &intent, Durability::Synced)?;
        let volumes = self.volumes();
        match &intent.aside {
            Some(aside) => volumes.exchange_keeping(&primaries, name, &staged, aside)?,
            None if exists => volumes.exchange(name, &staged)?,
            None => {
                primaries.install(name, None, &saved.labels, |data| fs::rename(&staged, data))?
            }
        }
        Ok(intent)
    }
}
