//! API paths and registry credentials for service commands.

use crate::args::command::Invocation;
use crate::client::{credentials, percent_encode};
use crate::json::Value;
use crate::output::exit::CliResult;

/// Returns the API path of a service's resource.
pub(super) fn path(name: &str, rest: &str) -> String {
    format!("/services/{}{rest}", percent_encode(name))
}

/// Returns the credentials for the service image's registry if `--with-registry-auth` is set.
pub(crate) fn registry_auth(inv: &Invocation, spec: &Value) -> CliResult<Option<String>> {
    match inv.flags.bool("with-registry-auth") {
        true => credentials::auth_header_for_image(spec.text("TaskTemplate.ContainerSpec.Image")),
        false => Ok(None),
    }
}
