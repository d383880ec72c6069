//! The route that stores the files from which a project was deployed. Only a backup returns them.

use crate::http::request::{Call, JSON_BYTES_MAX};
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::SwarmRequests;
use skep_base::error::{Error, Result};
use skep_control::engine::Request;

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.post("/skep/v1/stacks/{name}/files", keep);
}

async fn keep<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let stack = call.param("name").to_owned();
    skep_bundle::stack_file::check_name(&stack).map_err(Error::invalid)?;
    // The usual decoder ignores the case of keys, and these keys are the names of files.
    let files = serde_json::from_slice(&call.bytes(JSON_BYTES_MAX).await?)
        .map_err(|_| Error::invalid(format!("the files of project {stack} are malformed")))?;
    let operation = Request::KeepProjectFiles {
        stack,
        files,
        replaces: call.query.flag("replace"),
    };
    call.node.request(operation).await?;
    Ok(response::no_content())
}
