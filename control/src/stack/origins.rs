//! Says where the projects have come from, for a client that has only a directory's name for its own.

use super::*;
use crate::volumes::data::ServiceData;
use skep_model::origin::{ProjectOrigin, ProjectServices};
use skep_model::project_files::ProjectFiles;

/// Returns the origin of `stack`. If the fleet has neither services nor data of that name, returns
/// those of the others, one of which may have been renamed.
pub fn origins(state: &State, stack: &str) -> Vec<ProjectOrigin> {
    if let Some(own) = origin(state, stack) {
        return vec![own];
    }
    let others = state.record_ids::<ProjectFiles>(String::new());
    others.filter_map(|name| origin(state, name)).collect()
}

fn origin(state: &State, stack: &str) -> Option<ProjectOrigin> {
    let files: ProjectFiles = state.record(stack).unwrap_or_default();
    let mut origin = ProjectOrigin {
        name: stack.to_owned(),
        directory: files.directory.path,
        services: state.project_services(stack),
        is_partial: false,
    };
    if origin.services.is_empty() {
        let with_data = removed_with_data(state, stack);
        if with_data.is_empty() {
            return None;
        }
        origin.is_partial = files.services.is_empty();
        origin.services = if origin.is_partial {
            with_data
        } else {
            files.services
        };
    }
    Some(origin)
}

fn removed_with_data(state: &State, stack: &str) -> ProjectServices {
    let mut services = ProjectServices::default();
    let prefix = format!("{stack}_");
    for name in state.services_with_data() {
        let data = ServiceData::of_removed(state, name).filter(|data| data.stack == stack);
        if let Some((key, data)) = name.strip_prefix(&prefix).zip(data) {
            services.add(stack, key, &data.image);
        }
    }
    services
}
