//! Finds out what a backup has. For a file that takes all of it, because only a section's end shows whether
//! the backup has it.

use crate::source::{BackupFile, Source, label};
use skep_backup::images::JoinedImages;
use skep_backup::reader::{Locked, Opened};
use skep_backup::sections::Section;
use skep_backup::unpack::{self, Totals};
use skep_bundle::passphrase::Passphrase;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::text::printable;
use skep_control::state::Backup;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// What the sections of a backup hold.
#[derive(Default)]
pub struct Contents {
    /// By their numbers.
    pub volumes: BTreeMap<usize, Totals>,
    pub image_bytes: Option<u64>,
}

impl Contents {
    /// Writes the volumes that have a target there, and the images to `images`. With `reads_all`, it checks the rest.
    pub(crate) fn read(
        backup: &Opened,
        targets: &BTreeMap<usize, PathBuf>,
        images: Option<&Path>,
        reads_all: bool,
    ) -> Result<Self, String> {
        let index = &backup.index;
        let mut contents = Self::default();
        let mut joined = None;
        let image_error = |error: io::Error| format!("cannot unpack the images: {error}");
        while let Some(section) = backup.sections.next_section(index)? {
            let has_target = section
                .numbers()
                .iter()
                .any(|number| targets.contains_key(number))
                || section == Section::Images && images.is_some();
            if !has_target && !reads_all {
                continue;
            }
            let volumes = || {
                section
                    .numbers()
                    .iter()
                    .map(|number| (*number, &index.volumes[*number]))
            };
            let titles: Vec<String> = volumes().map(|(_, volume)| label(volume)).collect();
            let failed = |error: io::Error| format!("cannot unpack {}: {error}", titles.join(", "));
            let unlimited = |_: &Path, _| Ok(());
            match &section {
                Section::Images => {
                    let joined = match &mut joined {
                        Some(joined) => joined,
                        None => {
                            joined.insert(JoinedImages::new(create(images).map_err(image_error)?))
                        }
                    };
                    backup
                        .sections
                        .consume(|mut body| joined.add(&mut body).map_err(image_error))?;
                }
                Section::Tar(number) => {
                    let target = targets.get(number).map(PathBuf::as_path);
                    let totals = backup.sections.consume(|mut body| {
                        unpack::tar(&mut body, target, &unlimited).map_err(failed)
                    })?;
                    contents
                        .volumes
                        .extend(totals.map(|totals| (*number, totals)));
                }
                Section::Recording(_) => {
                    let named = volumes().filter_map(|(number, volume)| {
                        Some((volume.name.clone(), targets.get(&number)?.clone()))
                    });
                    let named = named.collect();
                    let all = backup.sections.consume(|mut body| {
                        unpack::recording(&mut body, &named, &unlimited).map_err(failed)
                    })?;
                    let all = all.unwrap_or_default();
                    contents
                        .volumes
                        .extend(volumes().filter_map(|(number, volume)| {
                            Some((number, *all.get(&volume.name)?))
                        }));
                }
            }
        }
        contents.image_bytes = joined
            .map(JoinedImages::finish)
            .transpose()
            .map_err(image_error)?;
        Ok(contents)
    }

    /// Names what the backup should have had, and lacks.
    pub fn gaps(&self, backup: &Opened) -> Vec<String> {
        let volumes = backup.index.volumes.iter().enumerate();
        let missing = volumes.filter(|(number, _)| !self.volumes.contains_key(number));
        let known = backup
            .index
            .gaps
            .iter()
            .map(|gap| printable(gap).to_string());
        missing
            .map(|(_, volume)| label(volume))
            .chain(known)
            .collect()
    }
}

fn create(path: Option<&Path>) -> io::Result<Box<dyn Write>> {
    Ok(match path {
        Some(path) => Box::new(std::fs::File::create_new(path)?),
        None => Box::new(io::sink()),
    })
}

pub fn incomplete(path: &str, gaps: &[String]) -> String {
    format!(
        "{path} is intact, but incomplete: it lacks {}",
        gaps.join(", ")
    )
}

pub fn decode(backup: &Opened) -> CliResult<Backup> {
    Backup::decode(&backup.state).map_err(|error| Exit::failure(error.message))
}

/// Without `verifies`, it reads the data only of a backup that has no list of it.
pub fn read(file: &BackupFile, verifies: bool) -> CliResult<(Opened, Contents)> {
    let (mut source, backup) = Source::open(file, || Ok(()))?;
    if let Some(snapshot) = source.snapshot().filter(|_| !verifies) {
        let volumes = snapshot.manifest.volumes.iter();
        let contents = Contents {
            volumes: volumes
                .map(|(number, volume)| (*number, volume.totals))
                .collect(),
            image_bytes: snapshot
                .manifest
                .images
                .values()
                .copied()
                .reduce(u64::saturating_add),
        };
        return Ok((backup, contents));
    }
    source.meter.set("Reading the backup", 0, 0);
    let contents = Contents::read(&backup, &BTreeMap::new(), None, true);
    source.meter.finish();
    Ok((backup, contents?))
}

/// Reads all of the backup that goes onto a card, because its board could only report damage later.
pub fn check_whole(path: &Path, passphrase: &str) -> CliResult {
    let locked = Locked::read("it", Box::new(std::fs::File::open(path)?))?;
    let backup = locked.open(&Passphrase::new(passphrase.as_bytes()))?;
    let gaps = Contents::read(&backup, &BTreeMap::new(), None, true)?.gaps(&backup);
    if !gaps.is_empty() {
        notices::warn(incomplete(&path.display().to_string(), &gaps));
    }
    Ok(())
}
