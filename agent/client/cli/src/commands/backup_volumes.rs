//! Moves the swarm's volumes into a backup, and a backup with volumes into a node.

use super::volume_transfer::receive;
use crate::args::command::Invocation;
use crate::client::{Query, RequestBody, percent_encode};
use crate::files;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::meter::Meter;
use crate::output::text::printable;
use hyper::Method;
use skep_backup::restore::{Event, Restore};
use skep_backup::sections::{Index, Section, SectionWriter};
use skep_backup::stream::Frames;
use skep_control::model::backup::SavedVolume;
use skep_types::backup::{INVENTORY_PATH, Inventory, RECORDING_PATH};
use skep_types::volume::LOCATIONS_PATH;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

/// The default and the maximum of `--max-pause`. A recording uses no longer pause.
const PAUSE_MS_DEFAULT: i64 = 5_000;
const PAUSE_MS_MAX: i64 = 90_000;
/// The most volumes in one recording. It has 64 places, and the node may need one.
const RECORDED_MAX: usize = 63;

/// One request for data, and its section.
struct Part<'a> {
    section: Section,
    uri: String,
    volumes: Vec<&'a SavedVolume>,
}

pub(super) fn max_pause_ms(inv: &Invocation) -> CliResult<i64> {
    let Some(nanos) = inv.flags.duration("max-pause") else {
        return Ok(PAUSE_MS_DEFAULT);
    };
    match nanos / 1_000_000 {
        _ if !inv.flags.bool("with-volumes") => {
            Err(Exit::failure("--max-pause needs --with-volumes"))
        }
        millis @ 1..=PAUSE_MS_MAX => Ok(millis),
        _ => Err(Exit::failure("--max-pause must be between 1ms and 90s")),
    }
}

pub(super) fn list(inv: &Invocation) -> CliResult<Inventory> {
    exit::warn("Listing the volumes of all nodes");
    let listed = inv.client.get_as(INVENTORY_PATH);
    listed.map_err(|error| {
        if error.is_not_found() {
            Exit::failure("the daemon does not support --with-volumes: it must be a newer skep")
        } else {
            error.into()
        }
    })
}

/// Lists the missing volumes too, so that a restore names them and gives their names to no other.
pub(super) fn index(inventory: &Inventory, has_images: bool) -> Index {
    let listed = inventory.volumes.iter().map(|listed| &listed.volume);
    let missing = inventory.missing.iter().map(|missing| &missing.volume);
    Index {
        volumes: listed.chain(missing).cloned().collect(),
        has_images,
    }
}

fn parts(inventory: &Inventory, max_pause_ms: i64) -> Vec<Part<'_>> {
    let query = |volume: &SavedVolume| {
        Query::new()
            .with("node", volume.node.as_str())
            .with("maxPauseMs", max_pause_ms.to_string())
    };
    let mut parts = Vec::new();
    let mut groups: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (number, listed) in inventory.volumes.iter().enumerate() {
        let volume = &listed.volume;
        if listed.is_replica {
            let name = percent_encode(&volume.name);
            parts.push(Part {
                section: Section::Tar(number),
                uri: query(volume).append_to(&format!("{LOCATIONS_PATH}/{name}/export")),
                volumes: vec![volume],
            });
        } else {
            let group = groups.entry((&listed.group, &volume.node)).or_default();
            group.push(number);
        }
    }
    for numbers in groups.values().flat_map(|group| group.chunks(RECORDED_MAX)) {
        let listed = numbers.iter().map(|number| &inventory.volumes[*number]);
        let volumes: Vec<_> = listed.map(|listed| &listed.volume).collect();
        let mut query = query(volumes[0]);
        for volume in &volumes {
            query = query.with("name", &volume.name);
        }
        parts.push(Part {
            section: Section::Recording(numbers.to_vec()),
            uri: query.append_to(RECORDING_PATH),
            volumes,
        });
    }
    parts
}

fn label(volume: &SavedVolume) -> String {
    printable(&format!("{} of {}", volume.name, volume.hostname)).to_string()
}

fn warn(text: &str) {
    exit::warn(&format!("WARNING: {}", printable(text)));
}

/// Writes the volumes, and returns those that it could not get. Fails only if the file does.
pub(super) fn write(
    inv: &Invocation,
    inventory: &Inventory,
    max_pause_ms: i64,
    sections: &mut SectionWriter<impl Write>,
) -> io::Result<Vec<String>> {
    for warning in &inventory.warnings {
        warn(warning);
    }
    let mut lacking = Vec::new();
    for missing in &inventory.missing {
        let label = label(&missing.volume);
        warn(&format!("failed to back up {label}: {}", missing.reason));
        lacking.push(label);
    }
    // A replica has the good file, but not at the instant of the group's other volumes.
    for listed in &inventory.volumes {
        if !listed.damaged.is_empty() {
            let label = label(&listed.volume);
            warn(&format!(
                "{label} has the damaged files {:?}, and the backup has them as they are: see \"skep doctor\" for the repair",
                listed.damaged
            ));
            lacking.push(format!("an intact copy of {label}"));
        }
    }
    for hostname in &inventory.unlisted {
        lacking.push(format!("any others of {}", printable(hostname)));
    }
    for part in parts(inventory, max_pause_ms) {
        let labels: Vec<_> = part.volumes.into_iter().map(label).collect();
        let subject = labels.join(", ");
        let mut meter = Meter::new(false);
        meter.set(&format!("Adding {subject}"), 0, 0);
        sections.begin(&part.section)?;
        let response = inv
            .client
            .request(Method::GET, &part.uri, RequestBody::Empty);
        let received = response
            .map_err(|error| error.to_string())
            .and_then(|mut response| receive(&mut response, sections, &mut meter));
        let size = meter.finish();
        match received {
            Ok(pause_ms) => {
                sections.end()?;
                exit::warn(&format!(
                    "Added {subject}: {size}, with a pause of {pause_ms} ms"
                ));
            }
            Err(reason) => {
                sections.abandon()?;
                warn(&format!("failed to back up {subject}: {reason}"));
                lacking.extend(labels);
            }
        }
    }
    Ok(lacking)
}

pub(super) fn write_images(
    archive: impl Read,
    sections: &mut SectionWriter<impl Write>,
) -> io::Result<()> {
    let mut meter = Meter::new(false);
    meter.set("Adding the images", 0, 0);
    let mut archive = Metered::new(archive, meter.clone());
    sections.begin(&Section::Images)?;
    let copied = io::copy(&mut archive, sections);
    meter.finish();
    copied.and_then(|_| sections.end())
}

pub(super) fn write_error(output: &str, error: &io::Error) -> Exit {
    let reason = files::error_text(error);
    Exit::failure(format!("failed to write {output}: {reason}"))
}

/// Restores the sections that remain in `from`, and returns the node's ID.
pub(super) fn restore(
    inv: &Invocation,
    init: &str,
    state: Vec<u8>,
    frames: Frames,
    from: impl Read + Send + 'static,
) -> CliResult<String> {
    let meter = Meter::new(false);
    let from = Metered::new(from, meter.clone());
    let show = |event| match event {
        Event::Step(text) => meter.clone().set(&printable(&text), meter.bytes(), 0),
        Event::Note(text) => {
            meter.clone().finish();
            exit::warn(&printable(&text));
        }
        Event::Warning(text) => {
            meter.clone().finish();
            warn(&text);
        }
    };
    let restore = Restore {
        node: &inv.client,
        path: inv.flags.str("restore"),
        init,
        skips_images: inv.flags.bool("skip-images"),
        skips_volumes: inv.flags.bool("skip-volumes"),
        show: &show,
    };
    let restored = restore.run(state, frames.reader(from));
    meter.finish();
    restored.map_err(Exit::failure)
}

/// Counts the bytes that pass.
struct Metered<R> {
    from: R,
    meter: Meter,
}

impl<R> Metered<R> {
    fn new(from: R, meter: Meter) -> Self {
        Self { from, meter }
    }
}

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.meter.advance(count as u64);
        Ok(count)
    }
}
