//! What cron runs: moves the rollout on, and sends the alerts.

use crate::directory::Directory;
use crate::plan::{Orders, Plan};
use crate::reports;
use crate::sharing::{OnConflict, change};
use crate::waves::RolloutStatus;
use skep_console::exit::{CliResult, Exit};
use skep_control::health::Message;
use skep_http::{Verdict, Webhook};
use skep_site_control::{Notice, command_line};
use std::path::Path;
use std::time::Duration;

const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// A step whose roster is stored.
pub struct Stepped {
    pub rollout: RolloutStatus,
    /// What changes for the sites that have confirmed a halt.
    pub plan: Plan,
    pub alerts_sent: usize,
    /// Another step has claimed alerts, and has not sent them yet.
    pub has_held_alerts: bool,
    /// One of the reports that this step has refused.
    pub refused_report: Option<RefusedReport>,
    /// What has failed all the same: an alert, the reading of the reports, or the server's files.
    pub failure: Option<Exit>,
}

pub struct RefusedReport {
    pub site: String,
    pub reason: String,
}

/// The alerts that this step has claimed in the roster, so that no other step sends them.
struct Alerts {
    webhook: String,
    /// Names the sites in the messages.
    fleet: String,
    notices: Vec<Notice>,
}

/// Like [`change`], for work that cron repeats and that is no decision of a user.
fn step_change<T>(
    dir: &Path,
    mut work: impl FnMut(&mut Directory) -> CliResult<T>,
) -> CliResult<T> {
    change(dir, OnConflict::Merge, |directory| {
        directory.resends_blobs = false;
        if let Some(shared) = &mut directory.shared {
            shared.is_stepping = true;
        }
        work(directory)
    })
}

/// The command that began a rollout has shown what its waves change.
fn plan_for_held_sites(directory: &Directory) -> Plan {
    let sites = &directory.roster.sites;
    let is_held = |name: &String| sites[name].release.as_ref().is_some_and(|job| job.is_held);
    if !sites.keys().any(is_held) {
        return Plan::default();
    }
    let mut after = Orders::next(directory);
    after.sites.retain(|name, _| is_held(name));
    Plan::between(directory, &Orders::present(&directory.roster), &after, None)
}

/// Reads the reports, opens the next wave or halts, and sends the alerts.
pub fn step(dir: &Path) -> CliResult<Stepped> {
    let (mut stepped, alerts) = step_change(dir, |directory| {
        let read = reports::read(directory, None);
        // A receiver knows an alert by this name, so it must be the same in each colleague's directory.
        let fleet = match directory.roster.alerts.fleet.as_str() {
            "" => directory.last_component()?,
            name => name.to_owned(),
        };
        // The reports that could not be read may contain a failure, and their sites are not silent.
        if read.is_ok() {
            directory.roster.step(directory.now);
            directory
                .roster
                .note_alerts(&command_line(&[&fleet]), directory.now);
        }
        let notices = directory.roster.alerts.claim(directory.now);
        let plan = plan_for_held_sites(directory);
        directory.publish()?;
        let stepped = Stepped {
            plan,
            rollout: RolloutStatus::of(directory),
            alerts_sent: 0,
            has_held_alerts: notices.is_empty() && directory.roster.alerts.has_unsent(),
            refused_report: refused_report(directory).filter(|_| read.is_ok()),
            failure: read.and_then(|()| check_channel(directory)).err(),
        };
        let alerts = Alerts {
            webhook: directory.roster.alerts.webhook.clone(),
            fleet,
            notices,
        };
        Ok((stepped, alerts))
    })?;
    if !alerts.notices.is_empty()
        && let Err(failure) = send_alerts(dir, &alerts, &mut stepped)
    {
        stepped.failure = Some(failure);
    }
    Ok(stepped)
}

fn refused_report(directory: &Directory) -> Option<RefusedReport> {
    let mut sites = directory.roster.sites.iter();
    // A bucket answers 403 for each site that has never reported.
    let (name, member) =
        sites.find(|(_, member)| member.heard.is_some() && !member.report_problem.is_empty())?;
    Some(RefusedReport {
        site: name.clone(),
        reason: member.report_problem.clone(),
    })
}

fn check_channel(directory: &Directory) -> CliResult {
    directory.roster.check_current(|_| true)?;
    if directory.has_lost_blobs {
        return Err(Exit::failure(
            "the server has lost files that a new card or a rollback needs: see the warnings above",
        ));
    }
    Ok(())
}

fn send(webhook: &str, json: String) -> Result<(), String> {
    let webhook = Webhook::parse(webhook).map_err(|error| error.message)?;
    let failure = match webhook.post_alert(json, WEBHOOK_TIMEOUT) {
        Ok(Verdict::Accepted) => return Ok(()),
        Ok(Verdict::Refused(reason) | Verdict::Busy(reason)) => reason,
        Err(error) => error.message,
    };
    Err(format!(
        "the webhook at {} has not taken an alert: {failure}: the next step sends it again",
        webhook.origin()
    ))
}

fn send_alerts(dir: &Path, alerts: &Alerts, stepped: &mut Stepped) -> CliResult {
    let mut count = 0;
    let sent = alerts.notices.iter().try_for_each(|notice| {
        let message = Message::of_sites(
            &alerts.fleet,
            &notice.conditions,
            notice.is_firing,
            notice.at,
        );
        send(&alerts.webhook, message.to_json().to_string())?;
        count += 1;
        Ok::<(), String>(())
    });
    step_change(dir, |directory| {
        directory.roster.alerts.conclude(&alerts.notices[..count]);
        directory.publish()
    })?;
    stepped.alerts_sent = count;
    Ok(sent?)
}
