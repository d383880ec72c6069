//! Writes a backup's volumes, paths and projects as plain directories.
//!
//! Invariant: it writes only into a directory that was empty, and leaves it empty if it fails.

use crate::contents::{Contents, decode};
use crate::nightly::files::path_in;
use crate::projects::{self, ExtractedProject};
use crate::source::{
    BackupFile, Extracted, IMAGES_FILE, LISTING_FILE, STATE_FILE, Source, TreeSize, label,
};
use skep_backup::reader::Opened;
use skep_backup::sections::file_name;
use skep_backup::unpack::Totals;
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_console::notices;
use skep_control::state::State;
use skep_images::bundle::Archive;
use skep_model::backup::SavedVolume;
use skep_model::project_files::ProjectFiles;
use skep_units::shell_word;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

pub struct Extraction {
    pub volumes: Vec<ExtractedVolume>,
    pub projects: Vec<ExtractedProject>,
    /// The backup was made with volumes.
    pub has_volumes: bool,
    /// What was asked for, and is not in the backup.
    pub gaps: Vec<String>,
}

pub struct ExtractedVolume {
    pub label: String,
    pub directory: PathBuf,
    pub totals: Totals,
}

/// Writes the volumes, paths and projects with these `names`, or without any the whole backup, into `output`.
pub fn run(file: &BackupFile, names: &[String], output: &str) -> CliResult<Extraction> {
    let dir = Path::new(output);
    let was_there = dir.exists();
    let (mut source, mut backup) = Source::open(file, || {
        let is_empty = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
        if was_there && !is_empty {
            return Err(format!(
                "{output} exists, and is no empty directory: name another with -o"
            )
            .into());
        }
        Ok(())
    })?;
    // A client that cannot read a later version's state can still write the data.
    let state = decode(&backup).map(|decoded| decoded.state().clone());
    let state = state.unwrap_or_else(|error| {
        notices::warn(format!(
            "the projects' files are left out: {}",
            error.message
        ));
        State::default()
    });
    let mut wanted: BTreeMap<&str, ProjectFiles> = state.project_files().collect();
    let chosen = choose(&source, &backup.index.volumes, &wanted, names, &file.path)?;
    let mut directories: BTreeMap<usize, String> =
        backup.index.directories().into_iter().enumerate().collect();
    directories.retain(|number, _| chosen.contains_key(number));
    if let Some(stored) = source
        .stored
        .as_ref()
        .filter(|stored| stored.snapshot.is_some())
    {
        backup = stored.open(&source.passphrase, &chosen, &source.meter)?;
    }
    let is_whole = names.is_empty();
    wanted.retain(|project, _| is_whole || names.iter().any(|name| name == project));
    let mut packed = wanted.keys().map(|name| projects::packed(&state, name));
    let needs_images = packed.any(|images| !images.is_empty());
    source.meter.set("Extracting", 0, 0);
    let written = write(
        &backup,
        &source.passphrase.text,
        dir,
        &directories,
        is_whole,
        needs_images,
    )
    .and_then(|contents| {
        let images =
            (needs_images && contents.image_bytes.is_some()).then(|| dir.join(IMAGES_FILE));
        let projects = write_projects(&state, &wanted, images.as_deref(), dir)?;
        if let Some(images) = images.filter(|_| !is_whole) {
            fs::remove_file(images)?;
        }
        // The owner may copy these files over the real ones, so a power cut must not empty them.
        files::sync_tree(dir)?;
        Ok((contents, projects))
    });
    source.meter.finish();
    let (contents, projects) = written.inspect_err(|_| {
        // The directory may be a mount point, or the user's own.
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let _ = fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()));
        }
        if !was_there {
            let _ = fs::remove_dir(dir);
        }
    })?;
    let mut gaps = Vec::new();
    let mut volumes = Vec::new();
    for (number, relative) in &directories {
        let title = label(&backup.index.volumes[*number]);
        let Some(totals) = contents.volumes.get(number) else {
            gaps.push(title);
            continue;
        };
        volumes.push(ExtractedVolume {
            label: title,
            directory: match &chosen[number][..] {
                [path] if !path.is_empty() => dir.join(relative).join(path),
                _ => dir.join(relative),
            },
            totals: *totals,
        });
    }
    if names.is_empty() {
        gaps = contents.gaps(&backup);
    }
    Ok(Extraction {
        volumes,
        projects,
        has_volumes: backup.has_volumes,
        gaps,
    })
}

fn write_projects(
    state: &State,
    wanted: &BTreeMap<&str, ProjectFiles>,
    images: Option<&Path>,
    dir: &Path,
) -> CliResult<Vec<ExtractedProject>> {
    let images = images.map(Archive::open).transpose()?;
    let parent = dir.join("projects");
    let mut written = Vec::new();
    for (name, files) in wanted {
        let top = parent.join(file_name(name));
        let project = fs::create_dir_all(&parent)
            .and_then(|()| projects::extract(state, name, files, images.as_ref(), &top));
        written.push(project.map_err(|error| {
            format!(
                "failed to write {}: {}",
                top.display(),
                files::error_text(&error)
            )
        })?);
    }
    Ok(written)
}

/// Returns the wanted paths of each wanted volume, by its number. An empty path is all of it, and without `names` all
/// volumes are wanted.
fn choose(
    source: &Source,
    volumes: &[SavedVolume],
    projects: &BTreeMap<&str, ProjectFiles>,
    names: &[String],
    file: &str,
) -> CliResult<BTreeMap<usize, Vec<String>>> {
    if names.is_empty() {
        return Ok((0..volumes.len())
            .map(|number| (number, vec![String::new()]))
            .collect());
    }
    let mut chosen: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for name in names {
        let numbered = volumes.iter().enumerate();
        let mut places: Vec<_> = numbered
            .filter_map(|(number, volume)| Some((number, path_in(volume.title(), name)?)))
            .collect();
        if places.is_empty() && !projects.contains_key(name.as_str()) {
            return Err(format!(
                "{file} has no volume or path {name}: see `skep backup ls {file}`"
            )
            .into());
        }
        if places.iter().any(|(_, path)| path.is_empty()) {
            places.retain(|(_, path)| path.is_empty());
        } else if !places.is_empty() {
            places = having(source, places, name, file)?;
        }
        for (number, path) in places {
            chosen.entry(number).or_default().push(path.to_owned());
        }
    }
    Ok(chosen)
}

/// Returns those of the `places` that have the file or directory `name`, and fails if none has.
fn having<'a>(
    source: &Source,
    places: Vec<(usize, &'a str)>,
    name: &str,
    file: &str,
) -> CliResult<Vec<(usize, &'a str)>> {
    let snapshot = source.snapshot().ok_or_else(|| {
        format!(
            "{} has no list of its files: name the whole volume or path in place of {name}",
            source.path
        )
    })?;
    let mut found = Vec::new();
    for (number, path) in places {
        found.extend(snapshot.has(number, path)?.then_some((number, path)));
    }
    if found.is_empty() {
        let destination = file
            .rsplit_once('#')
            .map_or(file, |(destination, _)| destination);
        let name = shell_word(name);
        return Err(format!("{} has no {name}: `skep backup ls {destination} {name}` shows the backups that have it", source.path).into());
    }
    Ok(found)
}

/// With `is_whole`, it adds what `backup restore` needs to take the directory for the backup.
fn write(
    backup: &Opened,
    passphrase: &str,
    dir: &Path,
    directories: &BTreeMap<usize, String>,
    is_whole: bool,
    needs_images: bool,
) -> CliResult<Contents> {
    let unwritable = |error: io::Error| {
        Exit::failure(format!(
            "failed to write to {}: {}",
            dir.display(),
            files::error_text(&error)
        ))
    };
    // The files are no longer encrypted, and some have modes that let everyone read them.
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(dir).map_err(unwritable)?;
    let mut targets = BTreeMap::new();
    for (number, relative) in directories {
        let target = dir.join(relative);
        builder
            .create(target.parent().unwrap_or(dir))
            .map_err(unwritable)?;
        targets.insert(*number, target);
    }
    let images = (is_whole || needs_images).then(|| dir.join(IMAGES_FILE));
    let contents = Contents::read(backup, &targets, images.as_deref(), is_whole)?;
    if is_whole {
        let mut directories = directories.clone();
        directories.retain(|number, _| contents.volumes.contains_key(number));
        // A user who is not root may be unable to read a directory that has its saved mode.
        let sizes = directories.iter().filter_map(|(number, relative)| {
            Some((*number, TreeSize::of(&dir.join(relative)).ok()?))
        });
        let extracted = Extracted {
            sizes: sizes.collect(),
            has_volumes: backup.has_volumes,
            index: backup.index.clone(),
            directories,
        };
        let listing = serde_json::to_vec_pretty(&extracted).map_err(|error| error.to_string())?;
        let state = skep_backup::file::seal(backup.state.clone(), passphrase)?;
        fs::write(dir.join(STATE_FILE), state).map_err(unwritable)?;
        fs::write(dir.join(LISTING_FILE), listing).map_err(unwritable)?;
    }
    Ok(contents)
}
