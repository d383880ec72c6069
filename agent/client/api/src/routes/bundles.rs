//! The routes of bundles. [`skep_bundle::route`] calls the one that deploys them, through
//! [`Transport`].

use crate::{Client, Query, RequestBody, RequestError, RequestResult, Response};
use hyper::Method;
use skep_bundle::route::{Transport, cause_of};
use skep_images::Digest;
use skep_types::bundle::{Failure, LOADS_PATH, LatestLoad};
use skep_types::stack::MARKER_PATH;
use std::io::Read;

impl Client {
    /// Returns what these names of images mean in the swarm, for those that were ever loaded.
    pub fn latest_loads(&self, images: &[&String]) -> RequestResult<Vec<LatestLoad>> {
        self.post_as(LOADS_PATH, &images)
    }

    /// Loads the images of the bundle `id`, and deploys nothing. The response streams progress.
    pub fn load_bundle(
        &self,
        id: &Digest,
        bundle: impl Read + Send + 'static,
        is_quiet: bool,
    ) -> RequestResult<Response> {
        let query = Query::new()
            .flag("quiet", is_quiet)
            .with("id", id.to_string());
        let body = RequestBody::Tar(Box::new(bundle));
        self.request(Method::POST, &query.append_to("/skep/v1/bundles"), body)
    }

    /// Returns whether the swarm has the marker of a bundle that it has deployed.
    pub fn has_marker(&self, name: &str) -> RequestResult<bool> {
        self.get_as(&Query::new().with("name", name).append_to(MARKER_PATH))
    }
}

impl Transport for Client {
    fn post(
        &self,
        path: &str,
        body: Box<dyn Read + Send>,
    ) -> Result<Box<dyn Read + Send>, Failure> {
        match self.request(Method::POST, path, RequestBody::Tar(body)) {
            Ok(response) => Ok(Box::new(response)),
            Err(error) if self.is_in_agent => Err(error.into()),
            Err(error) => Err(Failure::new(cause_of(error.status), error.to_string())),
        }
    }
}

/// Keeps the daemon's own words, for the agent's log and its result files.
impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self::new(cause_of(error.status), error.message)
    }
}
