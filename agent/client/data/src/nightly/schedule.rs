//! Sets, shows and ends the schedule of the nightly backup.

use super::board::{self, BoardFiles};
use super::server::Server;
use skep_client::Client;
use skep_client::wait::{self, Wait};
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_control::state::Backup;
use skep_model::nightly::{Night, NightlyBackup, Schedule, Settings, is_url};
use skep_project::PassphraseSource;
use skep_types::nightly::{ScheduleChange, ScheduleStatus};

pub fn show(client: &Client) -> CliResult<ScheduleStatus> {
    Ok(client.backup_schedule()?)
}

/// Returns where the backups went, if there was a schedule.
pub fn end(client: &Client) -> CliResult<Option<String>> {
    let before = show(client)?;
    client.change_backup_schedule(&ScheduleChange::Off)?;
    Ok(before.location)
}

/// Returns the location and the first backup, which may be incomplete.
pub fn set(
    client: &Client,
    destination: &str,
    settings: Settings,
    passphrase: &PassphraseSource,
) -> CliResult<(String, Night)> {
    let before = show(client)?;
    if !settings.is_default() {
        check_leader(&before)?;
    }
    let mut schedule = locate(client, destination)?;
    schedule.settings = settings;
    schedule.passphrase = crate::backup::new_passphrase(passphrase)?;
    let location = schedule.location();
    let night = ask(client, &ScheduleChange::Set(schedule), &location)?;
    if night.stored.is_some() {
        return Ok((location, night));
    }
    let state = match before.location {
        Some(location) => format!("The nightly backup still goes to {location}."),
        None => "The fleet has no nightly backup yet.".to_owned(),
    };
    let failure = night.failure.unwrap_or_default();
    Err(format!("the first backup to {location} has failed: {failure}\n{state}").into())
}

/// A leader of 0.5.0 would ignore the settings.
fn check_leader(status: &ScheduleStatus) -> CliResult {
    let needed = || {
        Exit::failure("these options need a newer skep on the leader: run \"skep swarm upgrade\"")
    };
    status.settings.map(drop).ok_or_else(needed)
}

/// Changes the settings of the schedule, or accepts its risks.
pub fn change(client: &Client, change: &ScheduleChange) -> CliResult {
    check_leader(&show(client)?)?;
    client.change_backup_schedule(change)?;
    Ok(())
}

/// Makes a backup by the schedule, and returns its location and its result.
pub fn back_up_now(client: &Client) -> CliResult<(String, Night)> {
    let location = show(client)?.location.unwrap_or_default();
    let night = ask(client, &ScheduleChange::Now, &location)?;
    Ok((location, night))
}

/// Fails unless a site could take this as its destination.
pub fn check(destination: &str) -> Result<(), String> {
    if is_url(destination) {
        return Server::new(destination, "").map(drop);
    }
    if destination.starts_with('/') {
        return Ok(());
    }
    Err("give a URL, or the absolute path of a directory on a board's disk".to_owned())
}

fn locate(client: &Client, destination: &str) -> CliResult<Schedule> {
    let Some((board, path)) = board::split(destination).filter(|_| !is_url(destination)) else {
        check(destination).map_err(|reason| format!("invalid destination: {reason}"))?;
        return Ok(Schedule {
            destination: destination.to_owned(),
            ..Schedule::default()
        });
    };
    let BoardFiles {
        board, directory, ..
    } = BoardFiles::find(client, board, path, |directory| directory.refusal.clone())?;
    if let Some(warning) = directory.warning {
        notices::warn(warning);
    }
    Ok(Schedule {
        destination: directory.path,
        board,
        disk: directory.disk,
        ..Schedule::default()
    })
}

/// Has the leader make a backup, and waits for its end.
fn ask(client: &Client, change: &ScheduleChange, location: &str) -> CliResult<Night> {
    let asked = client.change_backup_schedule(change)?.asked;
    notices::note(format!(
        "Backing up to {location}. The fleet goes on with that if you interrupt this command."
    ));
    let mut answered = wait::now();
    let night = Wait::begin().until_done(|wait| {
        let status = match client.backup_schedule() {
            Ok(status) => status,
            Err(error) if crate::leader::may_return(client, &error, answered) => {
                wait.explain(&format!("Waiting for the leader: {}", error.message));
                return Ok(None);
            }
            Err(error) => {
                return Err(format!(
                    "{error}\n`skep backup schedule` shows how the backup has ended."
                )
                .into());
            }
        };
        answered = wait::now();
        if status.asked != asked {
            return Err(Exit::failure(
                "another command has changed the schedule meanwhile: see `skep backup schedule`",
            ));
        }
        if let minutes @ 1.. = wait.elapsed().as_secs() / 60 {
            wait.explain(&format!("Still backing up, after {minutes} min"));
        }
        Ok(status.answer)
    })?;
    for line in night.output.lines() {
        notices::note(line);
    }
    Ok(night)
}

/// Returns the request that offers a fleet the schedule in a backup's state.
pub(crate) fn in_backup(backup: &Backup) -> Option<ScheduleChange> {
    let record: NightlyBackup = backup.state().record("")?;
    Some(ScheduleChange::Adopt {
        // A site's order brings its schedule.
        schedule: record.next().filter(|own| !own.is_ordered)?.clone(),
        fleet: backup.state().cluster()?.id.to_string(),
    })
}

/// Gives a fleet without a schedule that of its backup, which then waits for the owner.
pub(crate) fn bring_back(client: &Client, offer: &ScheduleChange) {
    match client.change_backup_schedule(offer).map_err(Exit::from) {
        Ok(ScheduleStatus {
            is_waiting: true,
            location: Some(location),
            ..
        }) => notices::note(format!(
            "The nightly backup to {} is paused. Unless this is a drill, run `skep backup schedule --now`, which \
             uses the passphrase that the schedule had at the time of this backup.",
            location
        )),
        Ok(_) => {}
        Err(Exit { message, .. }) => notices::warn(format!(
            "the nightly backup is not restored: {message}: set it with `skep backup schedule DEST`"
        )),
    }
}
