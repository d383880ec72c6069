//! `DATA/provision`: how far this node's provisioning has come.

use serde::{Deserialize, Serialize};
use skep_base::error::Result;
use skep_base::mirror;
use skep_base::mutex::lock;
use skep_model::ClusterId;
use skep_provision::hostname::BoardId;
use skep_provision::keys::Keys;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const FILE: &str = "provision";
/// The remedy that is reported if the record is corrupt.
const LOST_HINT: &str = "if this node is in no swarm, put its keys on its card again";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The last `skep.toml` that had no mistake.
    pub(super) settings: String,
    pub(super) board: Option<BoardId>,
    /// The hash of the last token that was taken from the card. It is not used again while it
    /// stays there.
    pub(super) token_hash: String,
    pub(super) stage: Stage,
    /// The swarm that this node founded.
    pub(super) founded: Option<Founded>,
    /// The ID of an admin key that has appeared in `skep.toml`, and is not enrolled yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) new_admin_key: Option<String>,
}

/// The next step. Secrets are kept only for as long as a step needs them.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Found the swarm or join it.
    Enrol(Keys),
    /// Deploy the bundles, except those with the file names in `handled`.
    Deploy {
        passphrase: Option<String>,
        handled: Vec<String>,
    },
    #[default]
    Done,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Founded {
    pub(super) cluster: ClusterId,
    /// The digest of the CA on the card.
    pub(super) ca_digest: String,
}

/// The record, in memory and on disk.
pub(super) struct Progress {
    path: PathBuf,
    record: Mutex<Record>,
    writing: smol::lock::Mutex<()>,
}

impl Progress {
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let record = mirror::read_or_report(&path, LOST_HINT);
        Self {
            path,
            record: Mutex::new(record.unwrap_or_default()),
            writing: smol::lock::Mutex::new(()),
        }
    }

    pub(super) fn get(&self) -> Record {
        lock(&self.record).clone()
    }

    /// Changes the record durably. Writes nothing if nothing changes.
    pub(super) async fn update(&self, change: impl FnOnce(&mut Record)) -> Result<()> {
        let _guard = self.writing.lock().await;
        let mut record = self.get();
        change(&mut record);
        if record == self.get() {
            return Ok(());
        }
        let path = self.path.clone();
        let stored = record.clone();
        let write = move || mirror::write(&path, &stored);
        skep_base::threads::unblock(write).await?;
        *lock(&self.record) = record;
        Ok(())
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Record>("provision-record");
    }
}
