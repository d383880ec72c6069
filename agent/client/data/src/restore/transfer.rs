//! Sends a tar, or a backup's volumes, to their nodes, where they wait beside the present ones.

use crate::source::{Source, label};
use skep_backup::reader::Opened;
use skep_backup::restore::load_images;
use skep_backup::sections::Section;
use skep_client::routes::backups::StageOptions;
use skep_client::wait::{self, Wait};
use skep_client::{Client, RequestError};
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_model::backup::SavedVolume;
use skep_model::data_restore::RestorePart;
use skep_types::backup::{Replacement, RestoreSession};
use skep_types::volume_transfer::Holder;
use std::io::Read;
use std::time::Duration;

/// How long, and at which interval, a restore waits for a container that is being stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_INTERVAL: Duration = Duration::from_millis(200);

/// One node's part. `session.wanted` has the volumes that it has yet to get.
struct Part {
    holder: Holder,
    /// Its requests go to that node.
    client: Client,
    session: RestoreSession,
    volumes: Vec<SavedVolume>,
}

/// Dropping it deletes what the nodes have not put in place.
pub(super) struct Transfer<'a> {
    client: &'a Client,
    parts: Vec<Part>,
}

pub(super) fn on_node(holder: &Holder, error: RequestError) -> Exit {
    Exit::failure(format!("on {}: {error}", holder.hostname))
}

impl<'a> Transfer<'a> {
    /// Has each node check its part.
    pub(super) fn begin(
        client: &'a Client,
        replacements: Vec<(Holder, Replacement)>,
    ) -> CliResult<Self> {
        let mut transfer = Self {
            client,
            parts: Vec::new(),
        };
        for (holder, replacement) in replacements {
            let node = Some(holder.node_id.as_str()).filter(|id| !id.is_empty());
            let client = client.on_node(node);
            let begun = client.begin_replacement(&replacement);
            transfer.parts.push(Part {
                session: begun.map_err(|error| on_node(&holder, error))?,
                volumes: replacement.volumes.into_values().collect(),
                holder,
                client,
            });
        }
        Ok(transfer)
    }

    /// Sends the data, and with `loads_images` the images.
    pub(super) fn send(
        &mut self,
        source: &Source,
        backup: Opened,
        loads_images: bool,
    ) -> CliResult {
        let sent = self.send_all(source, backup, loads_images);
        source.meter.clone().finish();
        sent.map_err(|Exit { message, .. }| format!("nothing was restored: {message}").into())
    }

    fn send_all(
        &mut self,
        source: &Source,
        mut backup: Opened,
        mut loads_images: bool,
    ) -> CliResult {
        loop {
            let before = self.pending().len();
            self.send_once(source, &backup, loads_images)?;
            let pending = self.pending();
            if pending.is_empty() {
                return Ok(());
            }
            if pending.len() == before {
                let labels: Vec<String> = pending
                    .iter()
                    .map(|number| label(&backup.index.volumes[*number]))
                    .collect();
                return Err(format!(
                    "{} is incomplete, and lacks {}: use another backup, or name a project that does not need that",
                    source.path,
                    labels.join(", ")
                )
                .into());
            }
            // One section can have the volumes of several nodes.
            backup = source.reopen()?;
            loads_images = false;
        }
    }

    fn pending(&self) -> Vec<usize> {
        self.parts
            .iter()
            .flat_map(|part| part.session.wanted.clone())
            .collect()
    }

    fn send_once(&mut self, source: &Source, backup: &Opened, loads_images: bool) -> CliResult {
        let client = self.client;
        let index = &backup.index;
        let show = |status: &str| source.meter.clone().set(status, source.meter.bytes(), 0);
        let mut has_damaged_image = false;
        while loads_images || !self.pending().is_empty() {
            let section = match backup.sections.next_section(index) {
                // The images come last, and a file cannot be read beyond their damage.
                Err(_) if has_damaged_image => break,
                Ok(None) => break,
                Ok(Some(section)) => section,
                Err(reason) => return Err(reason.into()),
            };
            if section == Section::Images && loads_images {
                show("Loading the backup's images");
                let loaded = backup.sections.consume(|body| load_images(client, body));
                match loaded {
                    // An image can be had elsewhere, and the data cannot.
                    Err(reason) if backup.sections.is_damaged() => {
                        has_damaged_image = true;
                        notices::warn(format!(
                            "an image is left out, so the boards must have it or reach its registry, and `skep status` names one that they lack: {reason}"
                        ));
                    }
                    loaded => {
                        _ = loaded
                            .map_err(|reason| format!("failed to load the images: {reason}"))?
                    }
                }
            }
            let is_taker = |part: &&mut Part| {
                section
                    .numbers()
                    .iter()
                    .any(|number| part.session.wanted.contains(number))
            };
            let Some(part) = self.parts.iter_mut().find(is_taker) else {
                continue;
            };
            let numbers = section
                .numbers()
                .iter()
                .filter(|number| part.session.wanted.contains(number));
            let labels: Vec<String> = numbers
                .clone()
                .map(|number| label(&index.volumes[*number]))
                .collect();
            show(&format!(
                "Sending {} to {}",
                labels.join(", "),
                part.holder.hostname
            ));
            let options = StageOptions {
                session: &part.session.id,
                is_tar: matches!(section, Section::Tar(_)),
                volumes: numbers
                    .map(|number| (*number, index.volumes[*number].name.as_str()))
                    .collect(),
            };
            let sent = backup.sections.consume(|body| {
                part.client
                    .stage_replacement(&options, body)
                    .map_err(|error| on_node(&part.holder, error).message)
            })?;
            if sent.is_some() {
                part.session
                    .wanted
                    .retain(|number| !section.numbers().contains(number));
            }
        }
        Ok(())
    }

    /// Describes the staged data for the leader.
    pub(super) fn parts(&self) -> Vec<RestorePart> {
        // The leader only looks for the services that mount the data, so the name and the path suffice.
        let place = |saved: &SavedVolume| SavedVolume {
            name: saved.name.clone(),
            bound: saved.bound.clone(),
            ..SavedVolume::default()
        };
        let parts = self.parts.iter().map(|part| RestorePart {
            node: part.holder.node_id.as_str().into(),
            hostname: part.holder.hostname.clone(),
            session: part.session.id.clone(),
            volumes: part.volumes.iter().map(place).collect(),
            ..RestorePart::default()
        });
        parts.collect()
    }

    /// Has every node keep its data through a power cut, which may come before the leader's first step.
    pub(super) fn hold(&self) {
        for part in &self.parts {
            // The check fails while the services run. The leader repeats the request, and judges that.
            let _ = part.client.hold_replacement(&part.session.id);
        }
    }

    pub(super) fn leave_to_leader(mut self) {
        self.parts.clear();
    }

    /// Sends a user's tar for the only volume.
    pub(super) fn send_archive(&self, moved: &str, archive: Box<dyn Read + Send>) -> CliResult {
        let part = &self.parts[0];
        let sent = part.client.stage_archive(&part.session.id, moved, archive);
        sent.map_err(|error| on_node(&part.holder, error))
    }

    /// Has the only node put its files in place. That is one rename, so it needs no leader. Returns false if the
    /// tasks of a service must stop first.
    pub(super) fn finish_if_unused(&mut self) -> CliResult<bool> {
        let part = &self.parts[0];
        let deadline = wait::now() + STOP_TIMEOUT;
        let is_finished = Wait::every(STOP_INTERVAL).until_done(|wait| {
            match part.client.finish_replacement(&part.session.id) {
                Ok(_) => Ok(Some(true)),
                Err(error) if error.status == Some(409) && !part.holder.node_id.is_empty() => {
                    Ok(Some(false))
                }
                Err(error) if error.status == Some(503) && wait::now() < deadline => {
                    wait.explain(&format!("Waiting: {error}"));
                    Ok(None)
                }
                Err(error) => Err(on_node(&part.holder, error)),
            }
        })?;
        if is_finished {
            self.parts.clear();
        }
        Ok(is_finished)
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        for part in &self.parts {
            // If this fails too, the node frees the space after a time.
            let _ = part.client.cancel_replacement(&part.session.id);
        }
    }
}
