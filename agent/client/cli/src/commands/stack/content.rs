//! Reads the content of a stack's secrets and configs, and encodes it for the API.

use crate::files;
use crate::output::exit::{CliResult, Exit};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_control::compose::NewFile;
use skep_types::secret;

/// Returns the content of a secret or config.
pub(crate) fn read_content(file: &NewFile) -> CliResult<Vec<u8>> {
    let Some(path) = &file.path else {
        return Ok(file.spec.data.clone());
    };
    let noun = file.kind.noun();
    let name = &file.spec.name;
    // Read one byte past the limit, so that oversized content is detected.
    files::read(path, file.kind.bytes_max() as u64 + 1)
        .map_err(|exit| Exit::failure(format!("{noun} {name}: {}", exit.message)))
}

pub(crate) fn file_body(file: &NewFile) -> secret::Spec {
    secret::Spec {
        data: Some(STANDARD.encode(&file.spec.data)),
        driver: None,
        labels: file.spec.labels.clone(),
        name: file.spec.name.clone(),
        templating: file.spec.templating.clone(),
    }
}
