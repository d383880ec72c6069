//! Reports what is wrong with the provisioning: in the log, in `info`, and in a file on the card,
//! which is all that the owner of a board without a network can read.
//!
//! Invariant: the file is written only when its content changes, and is absent when all is well.

use skep_base::disk::{self, Durability};
use skep_base::mutex::lock;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const FILE: &str = "skep-errors.txt";

/// What a problem concerns. A new report replaces the previous one of its topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Settings,
    FileNames,
    Hostname,
    BoardSettings,
    Keys,
    Enrol,
    SecondFounder,
    Stranded,
    AdminKey,
    Deploy,
    Site,
}

pub(super) struct Problems {
    path: PathBuf,
    current: Mutex<BTreeMap<Topic, Vec<String>>>,
    writing: smol::lock::Mutex<()>,
}

impl Problems {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            path: dir.join(FILE),
            current: Mutex::default(),
            writing: smol::lock::Mutex::new(()),
        }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        lock(&self.current).values().flatten().cloned().collect()
    }

    pub(super) async fn set(&self, topic: Topic, message: impl Into<String>) {
        self.set_all(topic, vec![message.into()]).await;
    }

    pub(super) async fn clear(&self, topic: Topic) {
        self.set_all(topic, Vec::new()).await;
    }

    pub(super) async fn set_all(&self, topic: Topic, lines: Vec<String>) {
        let before = lock(&self.current).insert(topic, lines.clone());
        if before.unwrap_or_default() != lines {
            lines.iter().for_each(|line| log::warn!("{line}"));
            self.publish().await;
        }
    }

    /// Makes the file match the current problems.
    pub(super) async fn publish(&self) {
        let _guard = self.writing.lock().await;
        let path = self.path.clone();
        let lines = self.lines();
        skep_base::threads::unblock(move || {
            if lines.is_empty() {
                let _ = std::fs::remove_file(&path);
                return;
            }
            // Every editor shows CRLF.
            let text = lines.join("\r\n") + "\r\n";
            if !super::read_text(&path).is_ok_and(|old| old.lines().eq(text.lines()))
                && let Err(error) = disk::write(&path, text.as_bytes(), Durability::Synced)
            {
                log::debug!("{error}");
            }
        })
        .await;
    }
}
