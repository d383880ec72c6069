//! Gives the fleet the files from which a project was deployed, so that each backup has them.

use super::Target;
use crate::look::go_on_without;
use crate::project_files::node_sees;
use skep_console::exit::CliResult;
use skep_model::project_files::ProjectFiles;
use std::path::Path;

/// The leader has accepted the deploy, so a failure here is only a warning.
pub(super) fn send(target: &Target, files: ProjectFiles) {
    if let Err(error) = try_to_send(target, files) {
        let consequence = format!(
            "backups lack some of the Compose files of project {} until it is deployed again",
            target.stack
        );
        go_on_without(&consequence, &error.message);
    }
}

fn try_to_send(target: &Target, mut files: ProjectFiles) -> CliResult {
    let client = &target.client;
    if node_sees(client, Path::new(&files.directory.path))? {
        files.board = Some(match &target.nodes[..] {
            [only] => only.id.clone(),
            _ => client.info()?.swarm.node_id.as_str().into(),
        });
    }
    Ok(client.keep_project_files(&target.stack, &files, true)?)
}
