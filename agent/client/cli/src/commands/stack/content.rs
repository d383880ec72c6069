//! Reads the content of a stack's secrets and configs.

use crate::files;
use crate::output::exit::{CliResult, Exit};
use skep_control::compose::NewFile;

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
