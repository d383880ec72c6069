//! Reads a nightly backup for the leader: to restore a reinstalled site, or a restore point that is such a backup.

use super::night::Destination;
use super::stored::Stored;
use crate::leader_job;
use crate::restore::unattended::{self, NightPoint};
use crate::source::Source;
use skep_backup::destination::{Found, Series, choice};
use skep_bundle::passphrase::Passphrase;
use skep_client::Client;
use skep_client::host::Host;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_model::data_restore::RestorePart;
use skep_model::nightly::Schedule;
use skep_types::nightly::FetchJob;

/// Reads its job from standard input, and prints the result.
pub fn run() -> CliResult {
    leader_job::serve(|job: FetchJob| fetch(&job).map_err(|exit| exit.message))
}

fn passphrase(schedule: &Schedule) -> Passphrase {
    Passphrase::new(schedule.passphrase.as_bytes())
}

fn fetch(job: &FetchJob) -> CliResult<Vec<RestorePart>> {
    let schedule = &job.night.schedule;
    let displaced = job.source.displaced.as_ref().ok_or_else(|| {
        Exit::failure(
            "the nightly backup has not saved the present data: see `skep backup schedule`",
        )
    })?;
    let client = Client::new(Host::Unix(job.night.socket.clone()));
    let destination = Destination::open(&client, schedule, &job.night.proxy)?;
    let found = Found::read(destination.files(), &passphrase(schedule))?;
    let find = |title: &String| {
        for series in &found.series {
            let mut versions = series.index().versions.iter();
            if let Some(version) =
                versions.find(|version| schedule.title_of(&series.name_of(version)) == *title)
            {
                return Stored::new(title.clone(), series, version);
            }
        }
        Err(format!("the nightly backups no longer have {title}").into())
    };
    let displaced = find(displaced)?;
    let (source, backup) = Source::of_stored(find(&job.source.point)?, passphrase(schedule), true)?;
    let point = NightPoint::compare(source, backup, &displaced, &job.source.places)?;
    if job.is_check {
        point.check().map(|()| Vec::new())
    } else {
        point.stage(&client)
    }
}

/// Restores the data of a reinstalled site from its last backup. Returns false if the site has none.
pub(super) fn fill_card(client: &Client, schedule: &Schedule, found: &Found) -> CliResult<bool> {
    const CHOOSE: &str = "list the backups with `backup ls nightly`, and take one with `backup restore --force nightly#NAME`";
    let indexes: Vec<_> = found.series.iter().map(Series::index).collect();
    let Some((position, version)) = choice::last_with_data(&indexes) else {
        if found.closed.is_empty() {
            return Ok(false);
        }
        // A former colleague knows an earlier passphrase, and may have written such a backup.
        return Err(format!(
            "the site's backups have another passphrase: {CHOOSE}. To begin without them, move them away"
        )
        .into());
    };
    let series = &found.series[position];
    let name = series.name_of(version);
    if !version.is_complete {
        return Err(format!("the site's last backup, {name}, is incomplete: {CHOOSE}").into());
    }
    let stored = Stored::new(schedule.title_of(&name), series, version)?;
    let (source, backup) = Source::of_stored(stored, passphrase(schedule), true)?;
    unattended::fill_card(client, &source, backup)?;
    notices::note(format!("The data of backup {name} is restored."));
    Ok(true)
}
