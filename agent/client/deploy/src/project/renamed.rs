//! Notices a new project that may be an earlier one whose directory has been renamed. The project's
//! name is part of each volume's name, so it would start without its data.

use crate::swarm::all_volumes;
use skep_client::Client;
use skep_console::exit::{self, CliResult};
use skep_console::text::printable;
use skep_model::ServiceSpec;
use skep_project::project_name;
use skep_types::volume::Location;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Warns if a volume of the project in `dir` is new, and another differs only in its project's
/// name. Two projects may well name their volumes alike, so this refuses nothing.
pub(super) fn warn_of_former_name(
    client: &Client,
    stack: &str,
    dir: &Path,
    specs: &[&ServiceSpec],
) -> CliResult {
    let mounts = specs
        .iter()
        .flat_map(|spec| &spec.task_template.container_spec.mounts);
    let written = mounts.filter(|mount| mount.kind == "volume" && !mount.read_only);
    let suffixes: BTreeSet<&str> = written
        .filter_map(|mount| mount.source.strip_prefix(stack))
        .filter(|suffix| suffix.starts_with('_'))
        .collect();
    if suffixes.is_empty() {
        return Ok(());
    }
    let volumes = all_volumes(client)?;
    let neighbours = neighbours_of(dir);
    let names = specs
        .iter()
        .filter_map(|spec| spec.name.strip_prefix(stack));
    let services: BTreeSet<&str> = names.collect();
    for suffix in suffixes {
        let own = format!("{stack}{suffix}");
        if volumes.iter().any(|volume| volume.name == own) {
            continue;
        }
        if let Some(former) = former_name(&volumes, suffix, &services, &neighbours) {
            exit::warn(&printable(&format!(
                "WARNING: volume {own} is new, and has none of the data in {former}{suffix}. That is as \
                 it should be if {former} is another project. Only if you have renamed {former} to \
                 {stack}, run `skep compose down` at once, write `name: {former}` into the Compose \
                 file, and deploy again"
            )));
        }
    }
    Ok(())
}

/// Returns the project of a volume with this `suffix` that is unused, or used only by namesakes of the
/// new `services`, unless that project's directory still exists. Those names lack their project's.
fn former_name<'a>(
    volumes: &'a [Location],
    suffix: &str,
    services: &BTreeSet<&str>,
    neighbours: &BTreeSet<String>,
) -> Option<&'a str> {
    // A renamed project has left no directory of its former name.
    volumes.iter().find_map(|volume| {
        let former = volume.name.strip_suffix(suffix)?;
        let has_namesake = |user: &String| {
            let name = user.strip_prefix(former);
            name.is_some_and(|name| services.contains(name))
        };
        (volume.services.iter().all(has_namesake) && !neighbours.contains(former)).then_some(former)
    })
}

/// Returns the names that the other directories beside `dir` would give their projects.
fn neighbours_of(dir: &Path) -> BTreeSet<String> {
    // A directory that cannot be read shows no neighbour, so the warning stays.
    let entries = dir.parent().and_then(|parent| fs::read_dir(parent).ok());
    entries
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.path() != dir && entry.path().is_dir())
        .filter_map(|entry| project_name(&entry.file_name().to_string_lossy()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_whose_directory_still_exists_has_not_been_renamed() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("shop");
        let is_former = |users: &[&str]| {
            let volumes = [Location {
                name: "blog_data".to_owned(),
                services: users.iter().map(ToString::to_string).collect(),
                ..Location::default()
            }];
            former_name(&volumes, "_data", &["_web"].into(), &neighbours_of(&dir)) == Some("blog")
        };
        fs::create_dir(root.path().join("Blog")).unwrap();
        assert!(!is_former(&[]));
        fs::rename(root.path().join("Blog"), &dir).unwrap();
        assert!(is_former(&[]));
        assert!(is_former(&["blog_web"]));
        assert!(!is_former(&["blog_web", "blog_db"]));
    }
}
