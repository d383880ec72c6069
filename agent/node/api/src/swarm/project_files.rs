//! The route that stores the files from which a project was deployed. Only a backup returns them.

use super::read_state;
use crate::http::request::{Call, JSON_BYTES_MAX};
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::SwarmRequests;
use skep_base::error::{Error, Result};
use skep_control::engine::Request;
use skep_model::project_files::ProjectFiles;
use std::collections::BTreeSet;

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.post("/skep/v1/stacks/{name}/files", keep);
}

async fn keep<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let stack = call.param("name").to_owned();
    skep_bundle::stack_file::check_name(&stack).map_err(Error::invalid)?;
    // The usual decoder ignores the case of keys, and these keys are the names of files.
    let files: Box<ProjectFiles> = serde_json::from_slice(&call.bytes(JSON_BYTES_MAX).await?)
        .map_err(|_| Error::invalid(format!("the files of project {stack} are malformed")))?;
    let sent: BTreeSet<String> = files.files.keys().cloned().collect();
    let operation = Request::KeepProjectFiles {
        stack: stack.clone(),
        files,
        replaces: call.query.flag("replace"),
    };
    call.node.request(operation).await?;
    let stored: ProjectFiles = read_state(&call.node, move |view| {
        Ok(view.state().record(&stack).unwrap_or_default())
    })
    .await?;
    let lacking: Vec<&str> = sent
        .intersection(&stored.left_out)
        .map(String::as_str)
        .collect();
    if !lacking.is_empty() {
        return Err(Error::conflict(format!(
            "the fleet has no room for {} among the files of its projects: make some of them smaller",
            lacking.join(", ")
        )));
    }
    Ok(response::no_content())
}
