//! Gives a restore to the leader once its data is staged, and follows it.
//!
//! Invariant: no staged data is deleted while the leader may have taken the restore over.

use super::RestoreOptions;
use super::applications::is_refusal;
use super::transfer::Transfer;
use skep_client::Client;
use skep_client::wait::{self, Wait};
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::text::printable;
use skep_control::request::saved_settings;
use skep_control::state::Backup;
use skep_model::data_restore::{DataRestore, Handover, RestoreStage, SavedSettings};
use skep_model::{FileKind, STACK_LABEL};
use std::time::{Duration, SystemTime};

/// How long the client outlasts the lack of a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn wait_for_earlier_restore(client: &Client) -> CliResult {
    Wait::begin().until_done(|wait| match client.latest_restore() {
        Ok(Some(earlier)) if earlier.excludes_others() => {
            let reason = format!("Waiting for an earlier restore. {}", earlier.obstacle);
            wait.explain(reason.trim_end());
            Ok(None)
        }
        Ok(_) => Ok(Some(())),
        Err(error) => Err(error.into()),
    })
}

/// Returns a handover that has nothing yet.
pub(super) fn of_data() -> Handover {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Handover {
        id: now.as_micros() as u64,
        ..Handover::default()
    }
}

/// Returns a handover that has only the backup's settings.
pub(super) fn of_settings(backup: &Backup, options: &RestoreOptions, is_partial: bool) -> Handover {
    let mut settings = SavedSettings {
        is_partial,
        returns_access_keys: options.with_access_keys,
        ..saved_settings(backup.state())
    };
    if !settings.is_partial {
        settings.listed.extend(unused_objects(backup));
    }
    Handover {
        settings: Some(settings),
        ..of_data()
    }
}

/// Names what the owner has created, and no service brings along.
fn unused_objects(backup: &Backup) -> Vec<String> {
    let state = backup.state();
    let applications: Vec<_> = backup.applications().into_values().collect();
    let mut names = Vec::new();
    for (kind, noun) in [(FileKind::Secret, "secret"), (FileKind::Config, "config")] {
        for file in state.files(kind).map(|file| &file.spec) {
            let is_used = applications.iter().any(|application| {
                application.secrets.contains_key(&file.name)
                    || application.configs.contains_key(&file.name)
            });
            let is_skeps = file.name.starts_with("skep.") || file.labels.contains_key(STACK_LABEL);
            if !is_used && !is_skeps {
                names.push(format!("the unused {noun} {}", file.name));
            }
        }
    }
    for network in state.networks().map(|network| &network.spec) {
        let mut users = applications.iter();
        if !network.ingress && !users.any(|user| user.networks.contains_key(&network.name)) {
            names.push(format!("the unused network {}", network.name));
        }
    }
    names
}

/// Returns the record of the restore once that has succeeded.
pub(super) fn run(
    client: &Client,
    handover: &Handover,
    transfer: Option<Transfer<'_>>,
) -> CliResult<DataRestore> {
    let sent = Wait::begin().until_done(|wait| match client.hand_over_restore(handover) {
        Err(error) if error.status == Some(423) => {
            wait.explain(&format!("Waiting: {error}"));
            Ok::<_, Exit>(None)
        }
        sent => Ok(Some(sent)),
    })?;
    match &sent {
        Ok(()) if handover.parts.is_empty() => {}
        Ok(()) => notices::note(
            "The fleet has the data, and finishes the restore even if this command ends.",
        ),
        Err(error) if is_refusal(error) => {
            return Err(format!("nothing was restored: {error}").into());
        }
        // The leader may have stored a request whose reply is lost.
        Err(_) => {}
    }
    let followed = follow(client, handover.id);
    if let Err(error) = &sent
        && matches!(followed, Ok(None))
    {
        return Err(format!("nothing was restored: {error}").into());
    }
    transfer.into_iter().for_each(Transfer::leave_to_leader);
    outcome(client, followed?)
}

/// Returns the record of the restore with this ID once that has succeeded.
pub(crate) fn wait_for_end(client: &Client, id: u64) -> CliResult<DataRestore> {
    outcome(client, follow(client, id)?)
}

fn outcome(client: &Client, ended: Option<DataRestore>) -> CliResult<DataRestore> {
    let restore =
        ended.ok_or_else(|| Exit::failure("another restore has taken the place of this one"))?;
    // Without this, a failure is a condition for a day.
    let _ = client.forget_restore(restore.id);
    match restore.failure() {
        Some(failure) if restore.stage == RestoreStage::Undone => {
            Err(printable(&failure).to_string().into())
        }
        Some(failure) => Err(format!(
            "{}\nRun this command again, with --force.",
            printable(&failure)
        )
        .into()),
        None => Ok(restore),
    }
}

/// Waits until the restore has ended. Returns `None` if the fleet has no record of it.
fn follow(client: &Client, id: u64) -> CliResult<Option<DataRestore>> {
    let mut answered = wait::now();
    let mut shown = 0;
    Wait::begin().until_done(|wait| {
        let restore = match client.latest_restore() {
            Ok(latest) => latest.filter(|restore| restore.id == id),
            Err(error) if wait::now() - answered > LEADER_TIMEOUT => {
                return Err(format!(
                    "lost the fleet, which finishes or undoes by itself a restore that it has got: \
                     see `skep status` once it is back: {error}"
                )
                .into());
            }
            Err(error) => {
                wait.explain(&format!("Waiting for the fleet: {error}"));
                return Ok(None);
            }
        };
        let Some(restore) = restore else {
            return Ok(Some(None));
        };
        answered = wait::now();
        for note in restore.notes.iter().skip(shown) {
            notices::notify(note.clone());
        }
        shown = restore.notes.len();
        if !restore.is_open() {
            return Ok(Some(Some(restore)));
        }
        match restore.stage {
            _ if !restore.obstacle.is_empty() => {
                wait.explain(&format!("Waiting: {}", restore.obstacle))
            }
            RestoreStage::Staging => wait.explain("Waiting: skep is fetching the restore point"),
            RestoreStage::Saving => wait.explain("Waiting: skep is saving the present state"),
            RestoreStage::Checking => wait.explain("Waiting: skep is checking the nightly backup"),
            RestoreStage::Fetching => wait.explain("Waiting: skep is fetching the nightly backup"),
            _ => {}
        }
        Ok(None)
    })
}
