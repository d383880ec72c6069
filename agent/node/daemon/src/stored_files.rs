//! Stores the secrets and configs that the engine names in `DATA/files`, for a boot without a
//! manager. The service catalogue's listing is stored beside them.
//!
//! Invariants: a file is wiped when no task of this node needs it. Nothing is stored on a node whose
//! keys autolock protects. Nothing is written that is already there.

use super::engine_handle::EngineHandle;
use super::secrets::SecretTransfer;
use super::swarm::Swarm;
use skep_base::backoff::Backoff;
use skep_base::clock::with_timeout;
use skep_base::damage;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_executor::FetchedFile;
use skep_model::FileId;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The name of the catalogue's listing. It is never the ID of a secret or config.
pub(super) const LISTING: &str = "listing";
/// Delay before a file that could not be stored is tried again. It doubles up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Held from asking what to store until the directory has been changed.
static CHANGING: smol::lock::Mutex<()> = smol::lock::Mutex::new(());

pub(super) struct StoredFiles {
    dir: PathBuf,
    engine: EngineHandle,
    swarm: Swarm,
    transfer: SecretTransfer,
}

impl StoredFiles {
    pub(super) fn new(
        data_dir: &Path,
        engine: EngineHandle,
        swarm: Swarm,
        transfer: SecretTransfer,
    ) -> Self {
        Self {
            dir: data_dir.join("files"),
            engine,
            swarm,
            transfer,
        }
    }

    /// Returns the names of the files that the directory may hold.
    async fn allowed(&self) -> BTreeSet<String> {
        if self.swarm.has_autolock() {
            return BTreeSet::new();
        }
        let files = self.engine.view(|view| view.stored_files().clone()).await;
        let listing = (!files.is_empty()).then(|| LISTING.to_owned());
        files.into_iter().map(|it| it.0).chain(listing).collect()
    }

    /// Returns a file that a task of this node uses, from the disk or else from a manager.
    pub(super) async fn fetch(&self, file: &FileId) -> Result<FetchedFile> {
        let stored = self.read(file.as_str()).await;
        if let Some(stored) = stored.and_then(|bytes| FetchedFile::decode(&bytes).ok()) {
            return Ok(stored);
        }
        let fetched = self.transfer.fetch_file(file).await?;
        if !fetched.lacks_driver()
            && let Ok(bytes) = postcard::to_vec(&fetched)
        {
            self.write(file.as_str(), bytes).await;
        }
        Ok(fetched)
    }

    /// Returns a stored file, unless it is damaged.
    pub(super) async fn read(&self, name: &str) -> Option<Vec<u8>> {
        let path = self.dir.join(name);
        unblock(move || read_checked(&path)).await
    }

    /// Stores a file if that is allowed. A failure keeps no task from starting now.
    pub(super) async fn write(&self, name: &str, body: Vec<u8>) {
        let _changing = CHANGING.lock().await;
        // After a failed trial, the previous binary may not know that it has to remove the file.
        if super::upgrade::is_on_trial() || !self.allowed().await.contains(name) {
            return;
        }
        let dir = self.dir.clone();
        let path = dir.join(name);
        let written = unblock(move || {
            if read_checked(&path).as_ref() == Some(&body) {
                return Ok(());
            }
            if !dir.exists() {
                let created = fs::create_dir(&dir).and_then(|()| disk::sync_dir(&dir.join("..")));
                created.map_err(|e| disk::io_error("mkdir", &dir, &e))?;
            }
            disk::write(&path, &disk::with_header(&body), Durability::Synced)?;
            damage::resolve(&path, "a manager has sent it again");
            Ok::<_, Error>(())
        });
        if let Err(error) = written.await {
            log::warn!("{error}; after a boot, its tasks wait for a manager");
        }
    }

    /// Wipes the files that are no longer allowed. Returns false if one remains.
    async fn prune(&self) -> bool {
        let _changing = CHANGING.lock().await;
        let dir = self.dir.clone();
        let allowed = self.allowed().await;
        unblock(move || {
            let mut is_done = true;
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if allowed.contains(&*entry.file_name().to_string_lossy()) {
                    continue;
                }
                match disk::wipe(&entry.path()) {
                    Ok(()) => damage::forget(&entry.path()),
                    Err(error) => {
                        log::warn!("{error}");
                        is_done = false;
                    }
                }
            }
            is_done
        })
        .await
    }

    /// Keeps exactly the files that the engine names, also for tasks that run already. Never returns.
    pub(super) async fn keep(self: Arc<Self>) {
        let engine = &self.engine;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            let delay = backoff.next_pause();
            let wanted = engine.view(|view| view.stored_files().clone()).await;
            let mut is_done = self.prune().await;
            let mut can_fetch = !self.swarm.has_autolock();
            for file in &wanted {
                if self.read(file.as_str()).await.is_none() {
                    is_done = false;
                    // A task that is being prepared fetches its files itself, so leave it the first turn.
                    if can_fetch && delay > RETRY_DELAY_MIN {
                        can_fetch = self.fetch(file).await.is_ok();
                    }
                }
            }
            let changed =
                engine.wait_for(move |view| (*view.stored_files() != wanted).then_some(()));
            if is_done {
                changed.await;
            } else if with_timeout(delay, changed).await.is_none() {
                continue;
            }
            backoff.reset();
        }
    }
}

fn read_checked(path: &Path) -> Option<Vec<u8>> {
    let bytes = match fs::read(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return None,
        read => read.unwrap_or_default(),
    };
    let body = disk::checked_body(&bytes).ok();
    if body.is_none() {
        damage::report(
            path,
            "tasks that need it wait until a manager sends it again",
        );
    }
    body.map(<[u8]>::to_vec)
}
