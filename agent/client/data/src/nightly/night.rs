//! Makes one night's backup, in the process that the leader starts for it.

use super::board::BoardFiles;
use super::server::Server;
use crate::backup::volumes::{self, Part};
use crate::backup::{self, Gaps, images};
use crate::export::Export;
use crate::leader_job;
use skep_backup::destination::{Data, Draft, Files, Found, Version, Writer};
use skep_backup::sections::Section;
use skep_bundle::passphrase::{Passphrase, ROUNDS};
use skep_client::Client;
use skep_client::filters::Filters;
use skep_client::host::Host;
use skep_console::exit::{CliResult, Exit};
use skep_console::meter::Meter;
use skep_console::units::human_size;
use skep_console::{notices, time};
use skep_model::backup::CompleteBackup;
use skep_model::identity::DataCopy;
use skep_model::nightly::{Night, Risk, Schedule, is_url};
use skep_model::{SECOND, STACK_LABEL, WallTime};
use skep_types::nightly::NightJob;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;

/// A night on a full destination begins again this often, each time with more room.
const ATTEMPTS_MAX: usize = 32;
/// A disk is filling up once less than this share of it is free.
const FREE_PERCENT_MIN: u64 = 10;

/// Reads its job from standard input, and prints the result.
pub fn run() -> CliResult {
    leader_job::serve(|job: NightJob| {
        let mut night = Night::default();
        night.failure = back_up(&job, &mut night).err().map(|exit| exit.message);
        night
            .risks
            .iter()
            .for_each(|risk| notices::warn(&risk.summary));
        night
    })
}

/// The files at a schedule's destination.
enum Destination {
    Server(Arc<Server>),
    Board(Arc<BoardFiles>),
}

impl Destination {
    fn open(client: &Client, schedule: &Schedule, proxy: &str) -> CliResult<Self> {
        if is_url(&schedule.destination) {
            return Ok(Self::Server(Arc::new(Server::new(
                &schedule.destination,
                proxy,
            )?)));
        }
        let disk = &schedule.disk;
        let found = BoardFiles::find(
            client,
            &schedule.board,
            &schedule.destination,
            |directory| {
                if !disk.is_empty() && directory.disk != *disk {
                    return Some(format!(
                        "no disk is mounted at {disk}: plug it in, and mount it"
                    ));
                }
                let upgrade = || {
                    "the nightly backup needs a newer skep on this board: run \"skep swarm upgrade\"".to_owned()
                };
                directory
                    .refusal
                    .clone()
                    .or_else(|| (!directory.takes_repositories).then(upgrade))
            },
        )?;
        Ok(Self::Board(Arc::new(found)))
    }

    fn files(&self) -> Arc<dyn Files> {
        match self {
            Self::Server(server) => server.clone(),
            Self::Board(board) => board.clone(),
        }
    }

    /// Adds the risks of the destination's storage to `risks`.
    fn report(&self, risks: &mut Vec<Risk>) -> io::Result<()> {
        match self {
            Self::Server(server) if server.keeps_versions() => notices::warn(
                "the bucket keeps versions, so expired backups still take room: give it a lifecycle rule that expires noncurrent versions",
            ),
            Self::Server(_) => {}
            Self::Board(board) => {
                let now = board.describe()?;
                if now.free_bytes * 100 < now.disk_bytes * FREE_PERCENT_MIN {
                    risks.push(Risk::while_it_holds(format!(
                        "the disk has only {} of {} left: free some, keep fewer backups with --keep, or use a larger disk",
                        human_size(now.free_bytes as f64),
                        human_size(now.disk_bytes as f64)
                    )));
                }
            }
        }
        Ok(())
    }
}

fn back_up(job: &NightJob, night: &mut Night) -> CliResult {
    let schedule = &job.schedule;
    let client = Client::new(Host::Unix(job.socket.clone()));
    let passphrase = Passphrase::new(schedule.passphrase.as_bytes());
    let destination = Destination::open(&client, schedule, &job.proxy)?;
    let found = Found::read(destination.files(), &passphrase)?;
    if !job.newest.is_empty()
        && !found
            .series
            .iter()
            .any(|series| series.has_reached(&job.newest))
    {
        night.risks.push(Risk::until_accepted(format!(
            "backup #{} is gone: the disk may be another one, or something has deleted its files",
            job.newest
        )));
    }
    let series = found.series_of(&job.fleet, &schedule.former_fleet, &passphrase.text, ROUNDS)?;
    if series.index().versions.is_empty() && found.series.len() + found.closed.len() > 0 {
        notices::note(
            "The backups of other fleets or passphrases at this destination stay as they are.",
        );
    }
    let mut writer = Writer::open(series, schedule.settings.keep())?;
    let stored = store_with_room(&client, schedule, &passphrase.text, &mut writer);
    if !writer.given_up().is_empty() {
        night.risks.push(Risk::until_accepted(format!(
            "the destination was full, so #{} had to go: keep fewer backups with --keep, or give it more room",
            writer.given_up().join(", #")
        )));
    }
    let Stored {
        name,
        gaps,
        mut complete,
    } = stored?;
    night.stored = Some(name.clone());
    review(job, &mut writer, &mut night.risks)?;
    destination.report(&mut night.risks)?;
    if let Some(lack) = gaps.describe() {
        return Err(format!("it is incomplete, and lacks {lack}").into());
    }
    if let Some(complete) = &mut complete {
        complete.target = format!("{}#{name}", schedule.location());
        backup::record_backup(&client, complete);
    }
    Ok(())
}

/// Finds the risks of the backup that was just stored, and frees what has expired.
fn review(job: &NightJob, writer: &mut Writer, risks: &mut Vec<Risk>) -> io::Result<()> {
    let series = writer.series();
    if let Some(version) = series.index().versions.last() {
        notices::note(format!(
            "The destination has got {}.",
            human_size(version.added_bytes() as f64)
        ));
        risks.extend(series.risks_of(version, &job.accepted));
    }
    let (count, lacking) = writer.damage()?;
    if count > 0 {
        let effect = match lacking.join(", #") {
            names if names.is_empty() => "all that they had is stored again".to_owned(),
            names => format!("#{names} now lack some data"),
        };
        risks.push(Risk::until_accepted(format!(
            "{count} of the files were damaged or gone, and {effect}: check the disk or the server"
        )));
    }
    if let Err(error) = writer.tidy_up() {
        risks.push(Risk::while_it_holds(format!(
            "expired backups cannot be deleted, and still take room: {error}"
        )));
    }
    Ok(())
}

/// A backup that the destination has.
struct Stored {
    name: String,
    gaps: Gaps,
    /// What the fleet is to record of it. `None` without a leader.
    complete: Option<CompleteBackup>,
}

fn now() -> WallTime {
    WallTime(time::own_now().seconds.saturating_mul(SECOND))
}

fn store_with_room(
    client: &Client,
    schedule: &Schedule,
    passphrase: &str,
    writer: &mut Writer,
) -> CliResult<Stored> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let error = match writer
            .prepare(passphrase, now())
            .and_then(|()| store(client, schedule, writer))
        {
            Ok(stored) => return Ok(stored),
            Err(error) => error,
        };
        if error.kind() != io::ErrorKind::StorageFull {
            // If this fails too, the next attempt removes the files since the last checkpoint.
            let _ = writer.save_progress();
            return Err(error.into());
        }
        if attempts == ATTEMPTS_MAX || !writer.make_room()? {
            return Err(format!("{error}: the destination is full, and has no backup that it could do without: give it more room").into());
        }
        notices::note("The destination was full. It has room now, so the backup begins again.");
    }
}

fn failed(exit: impl Into<Exit>) -> io::Error {
    io::Error::other(exit.into().message)
}

/// Fails with `StorageFull` if the destination has no room.
fn store(client: &Client, schedule: &Schedule, writer: &mut Writer) -> io::Result<Stored> {
    // A site gets its images from its channel.
    let scope = backup::Scope {
        with_images: !schedule.is_ordered,
        with_volumes: true,
    };
    let (state, is_confirmed) = backup::download_state(client).map_err(failed)?;
    let needed = images::list(client, scope, &state).map_err(failed)?;
    let images = images::gather(client, scope, &needed);
    let inventory = volumes::list(client).map_err(failed)?;
    let mut gaps = Gaps::of(&images, Some(&inventory));
    let index = volumes::index(&inventory, &images, &gaps);
    crate::omissions::print(&index, None);
    let mut draft = Draft::new(writer, index);
    let max_pause_ms = schedule.settings.max_pause_ms().into();
    volumes::save(&inventory, &mut gaps, &mut |part, meter| {
        add_part(client, part, max_pause_ms, &mut draft, meter)
    })?;
    for digest in &images.digests {
        match add_image(client, digest, &mut draft) {
            Err(error) if draft.has_failed() => return Err(error),
            // One damaged image must not leave the volumes without a backup.
            Err(error) => gaps.images.push(format!("image {digest} ({error})")),
            Ok(()) => {}
        }
    }
    let version = Version {
        time: now(),
        is_complete: gaps.describe().is_none(),
        data: projects(client)?,
        ..Version::default()
    };
    Ok(Stored {
        name: draft.commit(&state, version)?,
        gaps,
        complete: is_confirmed.then(|| CompleteBackup {
            target: String::new(),
            data: Some(inventory.saved_data()),
        }),
    })
}

/// Fails only if the destination does.
fn add_part(
    client: &Client,
    part: &Part<'_>,
    max_pause_ms: i64,
    draft: &mut Draft<'_>,
    meter: &mut Meter,
) -> io::Result<Result<u64, String>> {
    let numbers = part.section.numbers();
    let is_recording = matches!(part.section, Section::Recording(_));
    let parent = is_recording.then(|| draft.parent_of(numbers)).transpose()?;
    let requested = part.request(
        client,
        max_pause_ms,
        parent.as_ref().map(|parent| parent.basis()),
    );
    let mut response = match requested {
        Ok(response) => response,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let mut export = Export::new(&mut response, meter);
    let added = match &parent {
        Some(parent) => draft.add_recording(numbers, parent, &mut export),
        None => draft.add_tar(numbers[0], &mut export),
    };
    match added {
        Err(error) if draft.has_failed() => Err(error),
        added => Ok(export.finish(added.map_err(|error| error.to_string()))),
    }
}

fn add_image(client: &Client, digest: &str, draft: &mut Draft<'_>) -> io::Result<()> {
    let outline = client.outline_backup_image(digest).map_err(failed)?;
    let download = || {
        let archive = client.download_backup_images(&BTreeSet::from([digest.to_owned()]));
        Ok(Box::new(archive.map_err(failed)?) as Box<dyn Read>)
    };
    let blobs = outline.blobs.into_iter().collect::<Vec<_>>().join(" ");
    draft.add_image(&blobs, &outline.manifests, &download)
}

/// After `down`, only earlier backups have a project's services and images, so the retention keeps their last copy too.
fn projects(client: &Client) -> io::Result<Vec<Data>> {
    let services = client.services(&Filters::none()).map_err(failed)?;
    let names: BTreeSet<_> = services
        .iter()
        .filter_map(|service| service.spec.labels.get(STACK_LABEL))
        .collect();
    let data = names.into_iter().map(|project| Data {
        title: format!("project {project}"),
        copy: DataCopy {
            has_files: true,
            identity: None,
        },
        ..Data::default()
    });
    Ok(data.collect())
}
