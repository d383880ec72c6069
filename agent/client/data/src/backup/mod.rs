//! Writes a backup of the swarm.

pub(crate) mod images;
mod superseded;
pub(crate) mod volumes;

pub(crate) use volumes::down_stacks;

use skep_backup::file as backup_file;
use skep_backup::sections::SectionWriter;
use skep_backup::stream::Frames;
use skep_bundle::passphrase::Passphrase;
use skep_client::Client;
use skep_client::routes::backups::StateDownload;
use skep_console::draft::{self, Draft};
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::prompt;
use skep_model::backup::CompleteBackup;
use skep_project::PassphraseSource;
use skep_types::backup::Inventory;
use std::io::{self, IsTerminal as _, Read as _, Write};
use std::path::Path;

pub struct BackupOptions {
    /// A file, or `-` for standard output.
    pub output: String,
    pub passphrase: PassphraseSource,
    pub with_images: bool,
    pub with_volumes: bool,
    /// The longest pause of the containers that write to a volume.
    pub max_pause_ms: i64,
}

impl BackupOptions {
    /// Prints a line on standard output, unless the backup goes there.
    pub fn report(&self, line: &str) -> CliResult {
        if self.output == "-" {
            notices::note(line);
            return Ok(());
        }
        notices::result(line)
    }
}

/// What a backup has beside the swarm's state.
#[derive(Clone, Copy)]
pub(crate) struct Scope {
    pub(crate) with_images: bool,
    pub(crate) with_volumes: bool,
}

/// What a backup should have, and lacks.
pub(crate) struct Gaps {
    volumes: Vec<String>,
    pub(crate) images: Vec<String>,
}

impl Gaps {
    /// Returns those that are known before any volume is read, and warns of them.
    pub(crate) fn of(images: &images::Gathered, inventory: Option<&Inventory>) -> Self {
        let services: Vec<&str> = images.incomplete.iter().map(String::as_str).collect();
        let of_services = (!services.is_empty())
            .then(|| format!("the images of these services: {}", services.join(", ")));
        Self {
            volumes: inventory.map(volumes::doubts).unwrap_or_default(),
            images: of_services.into_iter().collect(),
        }
    }

    /// Returns `None` if the backup is complete.
    pub(crate) fn describe(&self) -> Option<String> {
        let mut gaps = Vec::new();
        if !self.volumes.is_empty() {
            gaps.push(format!(
                "these volumes: {}: see the reasons above",
                self.volumes.join(", ")
            ));
        }
        gaps.extend(
            self.images
                .iter()
                .map(|gap| format!("{gap}: load or prefetch them")),
        );
        (!gaps.is_empty()).then(|| gaps.join("; and "))
    }
}

/// Returns the swarm's state, and whether a leader has confirmed it.
pub(crate) fn download_state(client: &Client) -> CliResult<(Vec<u8>, bool)> {
    let StateDownload { body, is_confirmed } = client.download_swarm_state()?;
    let mut state = Vec::new();
    let mut body = body.take(backup_file::BYTES_MAX);
    body.read_to_end(&mut state)?;
    if body.limit() == 0 {
        return Err(Exit::failure("the daemon's backup is too large to restore"));
    }
    if !is_confirmed {
        notices::warn("no leader confirmed that this manager has the latest changes");
    }
    Ok((state, is_confirmed))
}

/// Fails unless the backup is complete.
pub fn create(client: &Client, options: &BackupOptions) -> CliResult {
    let output = options.output.as_str();
    let scope = Scope {
        with_images: options.with_images,
        with_volumes: options.with_volumes,
    };
    let (state, is_confirmed) = download_state(client)?;
    let needed = images::list(client, scope, &state)?;
    let passphrase = new_passphrase(&options.passphrase)?;
    let file = backup_file::seal(state, &passphrase)?;
    let images = images::gather(client, scope, &needed);
    let inventory = options
        .with_volumes
        .then(|| volumes::list(client))
        .transpose()?;
    let unwritable = |error| volumes::write_error(output, &error);
    let copy_failed = |error: io::Error| {
        Exit::failure(format!(
            "failed to copy the images, so {output} was not written: {error}: see \"skep doctor\""
        ))
    };
    let draft = (output != "-").then(|| Draft::create(Path::new(output), draft::PRIVATE));
    let draft = draft.transpose().map_err(unwritable)?;
    let sink = draft.as_ref().map_or_else(
        || skep_console::sys::unbuffered(io::stdout()),
        |draft| draft.file.try_clone(),
    );
    let to = &mut sink.map_err(unwritable)?;
    let has_images = !images.digests.is_empty();
    let mut gaps = Gaps::of(&images, inventory.as_ref());
    if let Some(inventory) = &inventory {
        let frames = Frames::create_for_sections(to, &file, &passphrase).map_err(unwritable)?;
        let index = volumes::index(inventory, &images, &gaps);
        crate::omissions::print(&index, None);
        let mut sections = SectionWriter::new(frames.writer(to), &index).map_err(unwritable)?;
        let max_pause_ms = options.max_pause_ms;
        volumes::save(inventory, &mut gaps, &mut |part, meter| {
            volumes::write_part(client, part, max_pause_ms, &mut sections, meter)
        })
        .map_err(unwritable)?;
        if has_images {
            let mut archive = client.download_backup_images(&images.digests)?;
            volumes::write_images(&mut archive, &mut sections).map_err(copy_failed)?;
        }
        sections.finish().map_err(unwritable)?;
    } else if has_images {
        let frames = Frames::create(to, &file, &passphrase).map_err(unwritable)?;
        let mut archive = client.download_backup_images(&images.digests)?;
        frames.encrypt(&mut archive, to).map_err(copy_failed)?;
    } else {
        to.write_all(&file).map_err(unwritable)?;
    }
    if let Some(lack) = gaps.describe() {
        return Err(keep_incomplete(draft, output, &lack));
    }
    let mut target = String::new();
    if let Some(draft) = draft {
        superseded::keep(output, &draft.file, &Passphrase::new(passphrase.as_bytes()))
            .map_err(unwritable)?;
        draft.publish().map_err(unwritable)?;
        target = std::path::absolute(output)
            .unwrap_or_default()
            .display()
            .to_string();
    }
    // Without a leader, the request would only wait and fail.
    if is_confirmed {
        let data = inventory.as_ref().map(Inventory::saved_data);
        record_backup(client, &CompleteBackup { target, data });
    }
    Ok(())
}

/// Gives the file another name, because the earlier backup may be the only copy of what this one lacks.
fn keep_incomplete(draft: Option<Draft>, output: &str, gaps: &str) -> Exit {
    match draft.map(Draft::publish_incomplete) {
        None => format!("the backup is incomplete: it lacks {gaps}, and back up again").into(),
        Some(Ok(kept)) => Exit::failure(format!(
            "the backup is incomplete, so {output} is untouched. {} was written, but lacks {gaps}, and back up again",
            kept.display()
        )),
        Some(Err(error)) => volumes::write_error(output, &error),
    }
}

/// Records a complete backup in the swarm, so that `doctor` can report its age.
pub(crate) fn record_backup(client: &Client, backup: &CompleteBackup) {
    if let Err(error) = client.record_backup(backup) {
        notices::warn(format!(
            "the backup is complete, but \"doctor\" will not know of it: {error}"
        ));
    }
}

/// Reads the passphrase. A person types it twice, because a typo would make the backup useless.
pub(crate) fn new_passphrase(source: &PassphraseSource) -> CliResult<String> {
    let passphrase = source.read_new("Passphrase for the backup: ")?;
    let is_typed = source.file.is_none() && io::stdin().is_terminal();
    if is_typed && prompt::read_secret("Repeat the passphrase: ")? != passphrase {
        return Err(Exit::failure("the passphrases differ: nothing was written"));
    }
    Ok(passphrase)
}
