//! API paths and registry credentials for service commands.

use crate::cli::command::Invocation;
use crate::cli::credentials;
use crate::cli::exit::CliResult;
use crate::cli::http::percent_encode;
use crate::cli::json::Value;

/// Returns the API path of a service's resource.
pub(super) fn path(name: &str, rest: &str) -> String {
    format!("/services/{}{rest}", percent_encode(name))
}

/// Returns the credentials for the service image's registry if `--with-registry-auth` is set.
pub(in crate::cli) fn registry_auth(inv: &Invocation, spec: &Value) -> CliResult<Option<String>> {
    match inv.flags.bool("with-registry-auth") {
        true => credentials::auth_header_for_image(spec.text("TaskTemplate.ContainerSpec.Image")),
        false => Ok(None),
    }
}
