//! The restores that the leader begins by itself. They bring only data, because the services come from a site's
//! order or from a project's history.

use super::placement::Placement;
use super::present::{self, Choice};
use super::transfer::Transfer;
use super::{destinations, handover};
use crate::contents::decode;
use crate::nightly::stored::Stored;
use crate::source::Source;
use skep_backup::reader::Opened;
use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_model::NodeId;
use skep_model::backup::SavedVolume;
use skep_model::data_restore::{Handover, RestorePart};
use skep_model::replication::Places;
use skep_types::backup::Replacement;
use skep_types::volume_transfer::Holder;
use std::collections::BTreeMap;
use std::io;

/// A file takes up to this much more room than its size.
const BLOCK_BYTES: u64 = 4096;

/// Restores each volume and path of which the boards have no files. So a second call completes a first.
pub(crate) fn fill_card(client: &Client, source: &Source, backup: Opened) -> CliResult {
    let state = decode(&backup)?;
    let nodes = skep_deploy::swarm::nodes(client)?;
    handover::wait_for_earlier_restore(client)?;
    let applications = state.applications().into_values();
    let placement = Placement {
        specs: applications
            .flat_map(|application| application.services)
            .collect(),
        backup: state.state(),
        nodes: &nodes,
    };
    let volumes = backup.index.identified_volumes().into_iter().enumerate();
    let places = client.data_places()?;
    let destinations = destinations::choose(
        client,
        &placement,
        &places,
        &BTreeMap::new(),
        volumes.collect(),
    )?;
    if let Some((service, _)) = placement.stranded(&destinations).pop_first() {
        return Err(format!("no board that service {service} may run on has joined yet").into());
    }
    let sent = present::sort(client, &destinations, Choice::Keep, &|_| false)?.sent;
    let replacements = sent.into_iter().map(|destination| {
        let replacement = Replacement {
            volumes: destination.volumes,
            keeps_files: true,
            ..Replacement::default()
        };
        (destination.holder, replacement)
    });
    let mut transfer = Transfer::begin(client, replacements.collect())?;
    transfer.send(source, backup, false)?;
    destinations::pass_on_labels(client, &nodes, state.state(), &destinations)?;
    let restore = Handover {
        parts: transfer.parts(),
        ..handover::of_data()
    };
    transfer.hold();
    handover::run(client, &restore, Some(transfer)).map(drop)
}

/// What must return of a restore point that is a night.
pub(crate) struct NightPoint {
    source: Source,
    backup: Opened,
    replacements: Vec<(Holder, Replacement)>,
}

fn number_of(volumes: &[SavedVolume], node: &NodeId, title: &str) -> Option<usize> {
    let mut all = volumes.iter();
    all.position(|saved| saved.node == *node && saved.title() == title)
}

impl NightPoint {
    /// Chooses those of the `places` that the `displaced` backup, which has their present state, shows as changed.
    /// So a failed migration of a database does not cost the download of all photos.
    pub(crate) fn compare(
        source: Source,
        backup: Opened,
        displaced: &Stored,
        places: &Places,
    ) -> CliResult<Self> {
        let (point, present) = source
            .snapshot()
            .zip(displaced.snapshot.as_ref())
            .ok_or_else(|| Exit::failure("an older skep has written the backup"))?;
        let present_volumes = present.manifest.index.identified_volumes();
        let mut replacements = Vec::new();
        for (node, places) in places {
            let mut replacement = Replacement {
                replaces_files: true,
                keeps_files: true,
                ..Replacement::default()
            };
            for title in places.iter().map(SavedVolume::title) {
                let lacking = |backup: &str| Exit::failure(format!("{backup} lacks {title}"));
                let number = number_of(&backup.index.volumes, node, title)
                    .ok_or_else(|| lacking(&source.path))?;
                let stored = point
                    .manifest
                    .volumes
                    .get(&number)
                    .ok_or_else(|| lacking(&source.path))?;
                let now = number_of(&present_volumes, node, title)
                    .ok_or_else(|| lacking(&displaced.title))?;
                if point.has_same_files(number, present, now)? {
                    continue;
                }
                // With its present identity, the data goes on from the displaced backup, and has not parted from it.
                let saved = present_volumes[now].clone();
                replacement.saved_until = Some(saved.current_at);
                replacement.needed_bytes += stored.totals.bytes + stored.totals.files * BLOCK_BYTES;
                replacement.volumes.insert(number, saved);
            }
            if let Some(saved) = replacement.volumes.values().next() {
                let holder = Holder {
                    node_id: node.to_string(),
                    hostname: saved.hostname.clone(),
                    ..Holder::default()
                };
                replacements.push((holder, replacement));
            }
        }
        Ok(Self {
            source,
            backup,
            replacements,
        })
    }

    /// Reads all that must return, so that no node deletes files for a backup that is damaged.
    pub(crate) fn check(&self) -> CliResult {
        let is_wanted = |number: &usize| {
            let mut all = self.replacements.iter();
            all.any(|(_, replacement)| replacement.volumes.contains_key(number))
        };
        let sections = &self.backup.sections;
        while let Some(section) = sections.next_section(&self.backup.index)? {
            if section.numbers().iter().any(is_wanted) {
                sections.consume(|mut body| {
                    io::copy(&mut body, &mut io::sink()).map_err(|error| error.to_string())
                })?;
            }
        }
        Ok(())
    }

    /// Sends it to the nodes, where it waits for the leader.
    pub(crate) fn stage(self, client: &Client) -> CliResult<Vec<RestorePart>> {
        let mut transfer = Transfer::begin(client, self.replacements)?;
        transfer.send(&self.source, self.backup, false)?;
        transfer.hold();
        let parts = transfer.parts();
        transfer.leave_to_leader();
        Ok(parts)
    }
}
