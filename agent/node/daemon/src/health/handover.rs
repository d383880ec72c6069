//! Keeps the alerts that this manager has sent without a quorum in `DATA/sent-alerts`, and passes
//! them to the next leader.

use super::*;
use skep_base::disk::{self, Durability};
use skep_base::error::Error;
use skep_base::threads::unblock;
use skep_control::health::{Role, SentAlerts};
use std::path::Path;

const FILE: &str = "sent-alerts";

#[derive(Default)]
pub(super) struct Kept {
    file: smol::lock::Mutex<File>,
}

#[derive(Default)]
struct File {
    /// The notifier has got what the previous agent left.
    is_read: bool,
    content: Option<SentAlerts>,
}

pub(super) async fn run(health: Arc<Health>, is_manager: bool) {
    let notifier = &health.notifier;
    keep(&health, is_manager).await;
    let Some(sent) = lock(notifier).handover() else {
        return;
    };
    // After a failure the next interval tries again, and this node resolves what it can itself.
    match skep_api::hand_over_alerts(&health.peers, &sent).await {
        Ok(()) => lock(notifier).on_handed_over(&sent),
        Err(error) => log::debug!("the leader has not taken this node's alerts: {error}"),
    }
}

/// Makes the file match the notifier. The first call on a manager reads it.
pub(super) async fn keep(health: &Health, is_manager: bool) {
    let mut file = health.kept.file.lock().await;
    let path = Path::new(&health.data_dir).join(FILE);
    if !file.is_read {
        // Only a manager knows whether the file is of its swarm and its webhook.
        if !is_manager {
            return;
        }
        let read_from = path.clone();
        let read = unblock(move || disk::read_record::<SentAlerts>(&read_from)).await;
        let log_error = |error: &Error| log::warn!("earlier alerts may never be resolved: {error}");
        file.content = read.inspect_err(log_error).unwrap_or_default();
        file.is_read = true;
        if let Some(sent) = file.content.clone() {
            lock(&health.notifier).adopt(sent);
        }
    }
    let sent = lock(&health.notifier).sent_alerts();
    if sent == file.content {
        return;
    }
    // One attempt for each change, so that a bad disk is not tried every few seconds.
    file.content.clone_from(&sent);
    let written = unblock(move || match &sent {
        Some(sent) => disk::write_record(&path, sent, Durability::Synced),
        None => Ok(std::fs::remove_file(&path)?),
    });
    if let Err(error) = written.await {
        log::warn!("failed to note which alerts were sent: {error}");
    }
}

/// Takes another manager's alerts, on the leader.
pub(crate) async fn adopt(health: &Health, sent: SentAlerts) -> Result<()> {
    let request = {
        let mut notifier = lock(&health.notifier);
        if notifier.role() != Role::Leader {
            return Err(Error::unavailable("this leader sends no alerts yet"));
        }
        notifier.adopt(sent);
        notifier.unsaved()
    };
    if let Some(request) = request {
        let engine = &health.engine;
        engine.request(Request::Alerts(request)).await?;
    }
    Ok(())
}
