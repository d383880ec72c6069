//! Makes one night's backup, in the process that the leader starts for it.

use super::board::BoardFiles;
use super::fetch;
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
use skep_model::{OwnFiles, SECOND, STACK_LABEL, WallTime};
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
pub(super) enum Destination {
    Server(Arc<Server>),
    Board(Arc<BoardFiles>),
}

impl Destination {
    pub(super) fn open(client: &Client, schedule: &Schedule, proxy: &str) -> CliResult<Self> {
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
        Ok(Self::Board(Arc::new(found.directly_if_local(client)?)))
    }

    pub(super) fn files(&self) -> Arc<dyn Files> {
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
    let unfilled = |exit: Exit| {
        if !job.fills_card {
            return exit;
        }
        Exit::failure(format!(
            "this new card has not got the site's data, so its release waits: {}",
            exit.message
        ))
    };
    let destination = Destination::open(&client, schedule, &job.proxy).map_err(unfilled)?;
    let found =
        Found::read(destination.files(), &passphrase).map_err(|error| unfilled(error.into()))?;
    if job.fills_card {
        let has_restored = fetch::fill_card(&client, schedule, &found).map_err(unfilled)?;
        night.has_filled_card = true;
        if has_restored {
            return Ok(());
        }
    }
    let series = found.series_of(&job.fleet, &schedule.former_fleet, &passphrase.text, ROUNDS)?;
    if !job.newest.is_empty() && !series.has_reached(&job.newest) {
        let is_taken = found
            .series
            .iter()
            .any(|other| other.has_reached(&job.newest));
        let cause = if is_taken {
            "now belongs to a fleet that was restored from it, and expires there: if that is a drill, end its schedule"
        } else {
            "is gone: the disk may be another one, or something has deleted its files"
        };
        night.risks.push(Risk::until_accepted(format!(
            "backup #{} {cause}",
            job.newest
        )));
    }
    if series.index().versions.is_empty() && found.series.len() + found.closed.len() > 0 {
        notices::note(
            "The backups of other fleets or passphrases at this destination stay as they are.",
        );
    }
    let own_prefix = schedule.title_of("");
    let points = job
        .points
        .iter()
        .filter_map(|title| title.strip_prefix(&own_prefix));
    let mut writer = Writer::open(
        series,
        schedule.settings.keep(),
        points.map(str::to_owned).collect(),
    )?;
    let stored = store_in_attempts(&client, job, &passphrase.text, &mut writer);
    if let given_up @ [_, ..] = &writer.findings().given_up[..] {
        night.risks.push(Risk::until_accepted(format!(
            "the destination was full, so #{} had to go: keep fewer backups with --keep, or give it more room",
            given_up.join(", #")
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
        complete.target = schedule.title_of(&name);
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
        risks.extend(series.risks_of(version));
    }
    if let count @ 1.. = writer.findings().damaged_files {
        let effect = match writer.damaged_backups()?.join(", #") {
            names if names.is_empty() => "all that they had is stored again".to_owned(),
            names => format!("#{names} now lack some data"),
        };
        risks.push(Risk::until_accepted(format!(
            "{count} of the files were damaged or gone, and {effect}: check the disk or the server"
        )));
    }
    if !job.is_urgent
        && let Err(error) = writer.tidy_up()
    {
        risks.push(Risk::while_it_holds(format!(
            "expired backups cannot be deleted, and still take room: {error}"
        )));
    }
    // If this fails, the next night reports them again.
    let _ = writer.forget_findings();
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

fn store_in_attempts(
    client: &Client,
    job: &NightJob,
    passphrase: &str,
    writer: &mut Writer,
) -> CliResult<Stored> {
    let mut data_bytes = 0;
    let mut attempts = 0;
    loop {
        attempts += 1;
        let mut attempt = || {
            writer.prepare(passphrase, now())?;
            if !job.is_urgent && attempts == 1 {
                writer.check_in_turn()?;
            }
            store(client, job, writer, &mut data_bytes)
        };
        let error = match attempt() {
            Ok(stored) => return Ok(stored),
            Err(error) => error,
        };
        if attempts < ATTEMPTS_MAX && writer.recover(&error, data_bytes)? {
            notices::note(format!(
                "The backup begins again, after this was dealt with: {error}"
            ));
        } else if error.kind() == io::ErrorKind::StorageFull {
            return Err(format!("{error}: the destination is full, and giving up older backups would not free enough: give it more room").into());
        } else {
            return Err(error.into());
        }
    }
}

fn failed(exit: impl Into<Exit>) -> io::Error {
    io::Error::other(exit.into().message)
}

/// Fails with `StorageFull` if the destination has no room. It sets `data_bytes` to what the boards have measured.
fn store(
    client: &Client,
    job: &NightJob,
    writer: &mut Writer,
    data_bytes: &mut u64,
) -> io::Result<Stored> {
    let schedule = &job.schedule;
    let accepted = writer.series().number_of(&job.accepted).unwrap_or(0);
    // A site gets its images from its channel.
    let scope = backup::Scope {
        with_images: !schedule.is_ordered,
        with_volumes: true,
    };
    let (state, is_confirmed) = backup::download_state(client).map_err(failed)?;
    let needed = images::list(client, scope, &state).map_err(failed)?;
    let images = images::gather(client, scope, &needed);
    let inventory = volumes::list(client).map_err(failed)?;
    let lasting = inventory
        .volumes
        .iter()
        .filter(|listed| OwnFiles::of(&listed.volume.name).is_none());
    *data_bytes = lasting.filter_map(|listed| Some(listed.size?.bytes)).sum();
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
            Err(error) => {
                let gap = format!("image {digest} ({error})");
                draft.add_gap(gap.clone());
                gaps.images.push(gap);
            }
            Ok(()) => {}
        }
    }
    let version = Version {
        time: now(),
        is_complete: gaps.describe().is_none(),
        accepted,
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
