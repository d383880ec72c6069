//! Refuses a change if only a directory's name says which project is meant, and the fleet's record
//! contradicts that name.

use crate::look::if_supported;
use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_console::text::printable;
use skep_model::origin::{ProjectOrigin, ProjectServices};
use skep_project::{Project, project_name};
use std::path::Path;

/// Precedes each change of a project. The node must be in a swarm.
pub fn check(client: &Client, project: &Project) -> CliResult {
    let Some(name) = project
        .name
        .as_ref()
        .filter(|_| project.is_named_by_directory)
    else {
        return Ok(());
    };
    let mut services = ProjectServices::default();
    for (key, service) in &project.loaded.stack.services {
        services.add(name, key, &service.image);
    }
    let origins = if_supported(client.project_origins(name))?.unwrap_or_default();
    match origins
        .iter()
        .find_map(|origin| refusal(name, &project.dir, &services, origin))
    {
        Some(text) => Err(Exit::failure(printable(&text))),
        None => Ok(()),
    }
}

fn refusal(
    name: &str,
    dir: &Path,
    services: &ProjectServices,
    origin: &ProjectOrigin,
) -> Option<String> {
    let last = Path::new(&origin.directory);
    if origin.name == name {
        let is_other = match origin.directory.as_str() {
            // A bundle or `stack deploy` may well have come from here, before the images were changed.
            "" => !origin.services.shares_a_name_with(services),
            _ => last != dir && !origin.resembles(services),
        };
        let from = match origin.directory.as_str() {
            "" => String::new(),
            directory => format!(", from {directory}"),
        };
        return is_other.then(|| {
            format!(
                "the fleet's project {name} is another application{from}, so nothing was changed: write \
                 another `name` into this Compose file or, if you do mean that project, `name: {name}`"
            )
        });
    }
    let former = &origin.name;
    (has_been_renamed(last, former) && origin.resembles(services)).then(|| {
        format!(
            "the directory {} is gone, and this one has its services, so nothing was changed: write \
             `name: {former}` into the Compose file to keep that project and its data, or \
             `name: {name}` for a new one",
            origin.directory
        )
    })
}

/// Returns true if `dir` has named a project, and is gone. If its parent is missing too, it has been
/// on another computer.
fn has_been_renamed(dir: &Path, project: &str) -> bool {
    let named = dir
        .file_name()
        .and_then(|name| project_name(name.to_str()?));
    named.as_deref() == Some(project)
        && dir.parent().is_some_and(Path::is_dir)
        && matches!(dir.try_exists(), Ok(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namesake_and_a_renamed_directory_are_refused() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("blog")).unwrap();
        let only = |service: &str| {
            let mut services = ProjectServices::default();
            services.add("", service, service);
            services
        };
        for (recorded, last, service, remedy) in [
            ("shop", "elsewhere/shop", "toy", Some("`name: shop`")),
            ("shop", "elsewhere/shop", "db", None),
            ("shop", "shop", "toy", None),
            ("store", "store", "db", Some("`name: store`")),
            ("store", "store", "toy", None),
            ("store", "other-computer/store", "db", None),
            ("store", "release-1", "db", None),
            ("blog", "blog", "db", None),
        ] {
            let origin = ProjectOrigin {
                name: recorded.into(),
                directory: root.path().join(last).display().to_string(),
                services: only("db"),
                is_partial: false,
            };
            let refusal = refusal("shop", &root.path().join("shop"), &only(service), &origin);
            let case = format!("{last} with {service}: {refusal:?}");
            assert_eq!(refusal.is_some(), remedy.is_some(), "{case}");
            assert!(case.contains(remedy.unwrap_or_default()), "{case}");
        }
    }
}
