//! Moves the swarm's volumes, and the paths that its services bind, into a backup.

use super::Gaps;
use super::images::Gathered;
use crate::export::Export;
use crate::source::{Metered, label};
use skep_backup::sections::{Index, Section, SectionWriter};
use skep_client::routes::volume_transfers::ExportVolumeOptions;
use skep_client::{Client, RequestResult, Response};
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_console::meter::Meter;
use skep_console::notices;
use skep_console::text::printable;
use skep_console::units::human_size;
use skep_model::backup::{RecordingBasis, SavedVolume};
use skep_model::{STACK_LABEL, ServiceSpec};
use skep_types::backup::{Inventory, READ_ONLY_LABEL};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

/// The most volumes in one recording. It has 64 places, and the node may need one.
const RECORDED_MAX: usize = 63;

/// One request for data, and its section.
pub(crate) struct Part<'a> {
    pub(crate) section: Section,
    volumes: Vec<&'a SavedVolume>,
}

impl Part<'_> {
    /// A recording lacks what its `basis` has.
    pub(crate) fn request(
        &self,
        client: &Client,
        max_pause_ms: i64,
        basis: Option<RecordingBasis>,
    ) -> RequestResult<Response> {
        let SavedVolume { name, node, .. } = self.volumes[0];
        if matches!(self.section, Section::Recording(_)) {
            return client.record_volumes(node, &self.volumes, max_pause_ms, basis);
        }
        let options = ExportVolumeOptions {
            node: node.as_str(),
            max_pause_ms: Some(max_pause_ms),
            ..ExportVolumeOptions::default()
        };
        client.export_volume(name, options)
    }
}

pub(crate) fn list(client: &Client) -> CliResult<Inventory> {
    notices::progress("Listing the volumes of all boards");
    Ok(client.backup_inventory()?)
}

/// Returns the stacks that own one of the `volumes`, and have none of the `deployed` services.
pub(crate) fn down_stacks<'a, 'b>(
    volumes: impl Iterator<Item = &'a SavedVolume>,
    deployed: impl Iterator<Item = &'b ServiceSpec>,
) -> BTreeSet<&'a String> {
    let mut stacks: BTreeSet<&String> = volumes
        .filter_map(|volume| volume.labels.get(STACK_LABEL))
        .collect();
    for stack in deployed.filter_map(|spec| spec.labels.get(STACK_LABEL)) {
        stacks.remove(stack);
    }
    stacks
}

/// Lists the missing volumes too, so that a restore names them and gives their names to no other.
pub(crate) fn index(inventory: &Inventory, images: &Gathered, gaps: &Gaps) -> Index {
    let listed = inventory.volumes.iter().map(|listed| &listed.volume);
    let missing = inventory.missing.iter().map(|missing| &missing.volume);
    let numbered = inventory.volumes.iter().enumerate();
    let copies = numbered.filter_map(|(number, listed)| Some((number, listed.copy.clone()?)));
    Index {
        copies: copies.collect(),
        volumes: listed.chain(missing).cloned().collect(),
        has_images: !images.digests.is_empty(),
        has_only_project_files: images.has_only_project_files,
        has_paths: inventory.has_paths,
        omissions: crate::omissions::of(inventory),
        gaps: [&gaps.volumes[..], &gaps.images].concat(),
    }
}

fn parts(inventory: &Inventory) -> Vec<Part<'_>> {
    let mut parts = Vec::new();
    let mut groups: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (number, listed) in inventory.volumes.iter().enumerate() {
        let volume = &listed.volume;
        if listed.is_replica {
            parts.push(Part {
                section: Section::Tar(number),
                volumes: vec![volume],
            });
        } else {
            let group = groups.entry((&listed.group, &volume.node)).or_default();
            group.push(number);
        }
    }
    // Where one recording cannot take all, the data must still be one instant.
    for group in groups.values_mut() {
        group.sort_by_key(|number| {
            let labels = &inventory.volumes[*number].volume.labels;
            labels.contains_key(READ_ONLY_LABEL)
        });
    }
    for numbers in groups.values().flat_map(|group| group.chunks(RECORDED_MAX)) {
        let listed = numbers.iter().map(|number| &inventory.volumes[*number]);
        let volumes: Vec<_> = listed.map(|listed| &listed.volume).collect();
        parts.push(Part {
            section: Section::Recording(numbers.to_vec()),
            volumes,
        });
    }
    parts
}

/// Warns of what a backup cannot have although it gets each volume, and returns its names.
pub(super) fn doubts(inventory: &Inventory) -> Vec<String> {
    let mut lacking = Vec::new();
    // A replica has the good file, but not at the instant of the group's other volumes.
    for listed in &inventory.volumes {
        if !listed.damaged.is_empty() {
            let label = label(&listed.volume);
            notices::warn(format!(
                "{label} has the damaged files {:?}, and the backup has them as they are: see \"skep doctor\" for the repair",
                listed.damaged
            ));
            lacking.push(format!("an intact copy of {label}"));
        }
        for doubt in &listed.doubts {
            let label = label(&listed.volume);
            notices::warn(format!(
                "{label} may not have its service's data: {doubt}: see \"skep doctor\""
            ));
            lacking.push(format!("the data that {label} had before"));
        }
    }
    for hostname in &inventory.unlisted {
        lacking.push(format!("any others of {}", printable(hostname)));
    }
    lacking
}

/// Prints how much is to be copied, while the owner can still interrupt the backup.
fn state_sizes(inventory: &Inventory) {
    for sentence in &inventory.sizes {
        notices::note(sentence);
    }
    let sizes = inventory.volumes.iter().map(|listed| listed.size);
    let bytes: f64 = sizes.clone().flatten().map(|size| size.bytes as f64).sum();
    let is_whole = sizes
        .clone()
        .all(|size| size.is_some_and(|size| !size.is_partial));
    if bytes > 0.0 {
        let start = if is_whole { "" } else { "at least " };
        notices::progress(format!("Copying {start}{} of data", human_size(bytes)));
    }
}

/// Stores one part, and returns the pause of its containers in ms, or why its node has not given it. It fails only if
/// the backup cannot be written.
pub(crate) type SavePart<'a> =
    &'a mut dyn FnMut(&Part<'_>, &mut Meter) -> io::Result<Result<u64, String>>;

/// Has each part saved, and adds the volumes that it could not get to the `gaps`.
pub(crate) fn save(
    inventory: &Inventory,
    gaps: &mut Gaps,
    save_part: SavePart<'_>,
) -> io::Result<()> {
    state_sizes(inventory);
    let mut lacking = Vec::new();
    for missing in &inventory.missing {
        let label = label(&missing.volume);
        notices::warn(format!("failed to back up {label}: {}", missing.reason));
        lacking.push(label);
    }
    for part in parts(inventory) {
        let labels: Vec<_> = part.volumes.iter().copied().map(label).collect();
        let subject = labels.join(", ");
        let mut meter = Meter::new(false);
        meter.set(&format!("Adding {subject}"), 0, 0);
        let received = save_part(&part, &mut meter);
        let size = meter.finish();
        match received? {
            Ok(pause_ms) => {
                notices::note(format!(
                    "Added {subject}: {size}, with a pause of {pause_ms} ms"
                ));
            }
            Err(reason) => {
                notices::warn(format!("failed to back up {subject}: {reason}"));
                lacking.extend(labels);
            }
        }
    }
    // Named volumes come first: a gap such as "any others of n2" refers back to them.
    lacking.append(&mut gaps.volumes);
    gaps.volumes = lacking;
    Ok(())
}

/// Writes a part as a section of a backup's file.
pub(super) fn write_part(
    client: &Client,
    part: &Part<'_>,
    max_pause_ms: i64,
    sections: &mut SectionWriter<impl Write>,
    meter: &mut Meter,
) -> io::Result<Result<u64, String>> {
    sections.begin(&part.section)?;
    let response = part
        .request(client, max_pause_ms, None)
        .map_err(|error| error.to_string());
    let received =
        response.and_then(|mut response| Export::new(&mut response, meter).copy_to(sections));
    match received {
        Ok(_) => sections.end()?,
        Err(_) => sections.abandon()?,
    }
    Ok(received)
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
