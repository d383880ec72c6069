//! API paths, registry credentials and requests that the service and stack commands share.

use crate::args::command::Invocation;
use crate::client::{RequestBody, RequestResult, credentials, percent_encode};
use crate::output::exit::CliResult;
use hyper::Method;
use serde::{Serialize, de::DeserializeOwned};
use skep_control::model::ServiceSpec;

/// Returns the API path of a service's resource.
pub(crate) fn path(name: &str, rest: &str) -> String {
    format!("/services/{}{rest}", percent_encode(name))
}

/// Returns the credentials for the service image's registry if `--with-registry-auth` is set.
pub(crate) fn registry_auth(inv: &Invocation, spec: &ServiceSpec) -> CliResult<Option<String>> {
    match inv.flags.bool("with-registry-auth") {
        true => credentials::auth_header_for_image(&spec.task_template.container_spec.image),
        false => Ok(None),
    }
}

/// Posts a spec with the registry credentials `auth`, and decodes the response.
pub(crate) fn post_spec<T: DeserializeOwned + Default>(
    inv: &Invocation,
    auth: Option<&str>,
    path: &str,
    spec: &impl Serialize,
) -> RequestResult<T> {
    let body = RequestBody::json(spec)?;
    let response = inv
        .client
        .request_with_auth(auth, Method::POST, path, body)?;
    response.decode()
}
