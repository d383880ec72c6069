//! Lets the holder of a manager's card into a swarm whose admin keys are lost. That holder can read
//! the CA's key anyway.
//!
//! A manager keeps the CA's certificate on its card, from which `access recover` makes a key. The
//! manager enrols that key when it starts with a changed `admin-key` in `skep.toml`.
//!
//! Invariants: a key is enrolled once, so a revoked one does not return. A worker's card enrols none,
//! also if autopilot promotes it later.

use super::problems::Topic;
use super::record::Record;
use super::{Agent, Shared};
use skep_base::disk::{self, Durability};
use skep_base::provision::{CA_FILE, SETTINGS_FILE};
use skep_base::threads::unblock;
use skep_provision::settings::{self, Settings};
use smol::Timer;
use std::time::Duration;

/// The pause between two attempts while the swarm has no leader.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Notes an `admin-key` that differs from that of the last start.
pub(super) fn note(record: &mut Record, current: &Settings) {
    let (before, _) = settings::parse(&record.settings);
    // At a first boot the card is new, and not a manager's. The founder enrols its key by itself.
    if !record.settings.is_empty() && before.admin_key != current.admin_key {
        record.new_admin_key.clone_from(&current.admin_key);
    }
}

/// Never returns.
pub(super) async fn run(shared: &Shared, agent: &Agent) {
    smol::future::zip(enrol(shared, agent), publish_certificate(shared, agent)).await;
}

async fn enrol(shared: &Shared, agent: &Agent) {
    let Some(id) = shared.progress.get().new_admin_key else {
        return;
    };
    let is_manager = || {
        let enrolment = agent.swarm.enrolment();
        enrolment.is_some_and(|enrolment| enrolment.is_manager)
    };
    loop {
        if !is_manager() {
            let message = format!(
                "the new admin-key in {SETTINGS_FILE} is not enrolled, because this node is no \
                 manager: run \"skep access recover\" on a manager's card"
            );
            shared.problems.set(Topic::AdminKey, message).await;
            break;
        }
        let Err(error) = (agent.enrol_admin_key)(id.clone()).await else {
            shared.problems.clear(Topic::AdminKey).await;
            break;
        };
        let message = format!("the new admin-key in {SETTINGS_FILE} is not enrolled yet: {error}");
        shared.problems.set(Topic::AdminKey, message).await;
        Timer::after(RETRY_PAUSE).await;
    }
    let forget = |record: &mut Record| record.new_admin_key = None;
    if let Err(error) = shared.progress.update(forget).await {
        log::warn!("this node will enrol the admin-key again at its next start: {error}");
    }
}

/// Keeps the CA's certificate on the card for as long as this node is a manager.
async fn publish_certificate(shared: &Shared, agent: &Agent) {
    let mut known: Option<String> = None;
    loop {
        let before = known.clone();
        let changed = agent.engine.wait_for(move |view| {
            let certificate = match view.managed() {
                Ok(cluster) => cluster.ca_cert_pem.as_str(),
                // A manager that starts, or is locked, has no state either.
                Err(_) if view.is_connected() => "",
                Err(_) => return None,
            };
            (before.as_deref() != Some(certificate)).then(|| certificate.to_owned())
        });
        let certificate = changed.await;
        known = Some(certificate.clone());
        let path = shared.dir.join(CA_FILE);
        let written = unblock(move || match std::fs::read_to_string(&path) {
            Ok(old) if old == certificate => Ok(()),
            Ok(_) if certificate.is_empty() => Ok(std::fs::remove_file(&path)?),
            Err(_) if certificate.is_empty() => Ok(()),
            _ => disk::write(&path, certificate.as_bytes(), Durability::Synced),
        });
        if let Err(error) = written.await {
            log::debug!("the card has no current {CA_FILE}: {error}");
        }
    }
}
