//! Finds the daemon that has a bundle's images, and reads them from a skep node.

use super::dockerd;
use crate::client::host::Host;
use crate::client::{Client, RequestBody, RequestError, RequestErrorKind};
use crate::output::exit::{self, CliResult, Exit};
use hyper::Method;
use skep_images::bundle::Source;
use skep_images::{Descriptor, Digest, Error, Platform, Reference, Result};
use skep_types::image::DistributionInspect;
use skep_types::system::Version;
use std::io::Read;

const OTHER_SOURCES: &str = "name Docker's socket or a node with -H (as in -H unix:///var/run/docker.sock), or use --from registry or --from docker-archive:FILE";

/// Returns the daemon at `host` as image sources. Docker stands in for a local agent that does not
/// run. Temporary files go next to `output`.
pub(super) fn sources<'a>(
    host: &Host,
    images: &[String],
    platforms: &[Platform],
    output: &str,
) -> CliResult<Vec<Box<dyn Source + 'a>>> {
    let mut tried = Vec::new();
    for host in std::iter::once(host.clone()).chain(host.docker_fallbacks()) {
        let client = Client::new(host.clone());
        let version = match client.get_as::<Version>("/version") {
            Ok(version) => version,
            Err(error) if error.kind == RequestErrorKind::Unreachable => {
                tried.push(host.to_string());
                continue;
            }
            Err(error) => {
                return Err(Exit::failure(format!(
                    "{error}\nFor another source of images, {OTHER_SOURCES}."
                )));
            }
        };
        if !tried.is_empty() {
            exit::warn(&format!("No agent runs here: using the images at {host}."));
        }
        if version.platform.name == "skep" {
            return Ok(vec![Box::new(NodeSource { client })]);
        }
        return dockerd::sources(&client, images, platforms, output);
    }
    Err(Exit::failure(format!(
        "cannot read the stack's images, because no daemon answers at {}: {OTHER_SOURCES}",
        tried.join(" or ")
    )))
}

struct NodeSource {
    client: Client,
}

impl Source for NodeSource {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let path = format!("/distribution/{name}/json?local=1");
        let found = not_found_to_none(self.client.get_as::<DistributionInspect>(&path))?;
        let invalid = || {
            Error::internal(format!(
                "invalid response from the node to {path}: no descriptor"
            ))
        };
        found
            .map(|image| image.descriptor.ok_or_else(invalid))
            .transpose()
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        let path = format!("/skep/v1/blobs/{blob}");
        let response =
            not_found_to_none(self.client.request(Method::GET, &path, RequestBody::Empty))?;
        Ok(response.map(|response| Box::new(response) as Box<dyn Read>))
    }

    fn has(&self, layer: &Digest) -> Result<bool> {
        // Request the blob, because the node may fetch it from another node.
        Ok(self.open(layer)?.is_some())
    }

    fn name(&self) -> String {
        format!("the node at {}", self.client.host())
    }
}

/// Maps a 404 response to `None`.
pub(super) fn not_found_to_none<T>(
    response: std::result::Result<T, RequestError>,
) -> Result<Option<T>> {
    match response {
        Ok(response) => Ok(Some(response)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(Error::internal(error.to_string())),
    }
}
