//! A skep node or a dockerd as the image source for a bundle.

use crate::args::command::Invocation;
use crate::client::{Query, RequestBody, RequestError};
use crate::output::exit::{CliResult, Exit};
use hyper::Method;
use skep_images::bundle::{Archive, Source};
use skep_images::{Descriptor, Digest, Error, Reference, Result};
use skep_types::image::DistributionInspect;
use skep_types::system::Version;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;

/// Returns the daemon at the socket as an image source. dockerd cannot serve single blobs, so its
/// copies of `images` are first saved to an unlinked file next to `output`.
pub(super) fn source<'a>(
    inv: &'a Invocation,
    images: &[String],
    output: &str,
) -> CliResult<Box<dyn Source + 'a>> {
    if inv.client.get_as::<Version>("/version")?.platform.name == "skep" {
        return Ok(Box::new(NodeSource(inv)));
    }
    let name = format!("the Docker daemon at {}", inv.client.host());
    let mut present = Vec::new();
    for image in images {
        // Without a tag, dockerd would save every tag of the repository.
        let image = image.parse::<Reference>()?.tagged().familiar();
        if not_found_to_none(inv.client.get_text(&format!("/images/{image}/json")))?.is_some() {
            present.push(image);
        }
    }
    if present.is_empty() {
        return Ok(Box::new(DockerdArchive {
            name,
            archive: None,
        }));
    }
    let query = present
        .iter()
        .fold(Query::new(), |query, image| query.with("names", image));
    let mut saved = inv.client.request(
        Method::GET,
        &query.append_to("/images/get"),
        RequestBody::Empty,
    )?;
    let path = format!("{output}.{}.saved", std::process::id());
    let file = File::create_new(&path).and_then(|mut file| {
        fs::remove_file(&path)?;
        io::copy(&mut saved, &mut file).map(|_| file)
    });
    let file = file.map_err(|e| {
        Exit::failure(format!(
            "failed to write the image saved by {name} to a temporary file next to {output}: \
             {e}"
        ))
    })?;
    let archive = Archive::open(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref());
    let archive = Some(
        archive.map_err(|e| Exit::failure(format!("invalid image archive from {name}: {e}")))?,
    );
    Ok(Box::new(DockerdArchive { name, archive }))
}

/// An archive saved from dockerd.
struct DockerdArchive {
    name: String,
    /// `None` if dockerd has none of the images.
    archive: Option<Archive>,
}

impl Source for DockerdArchive {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        self.archive.as_ref().map_or(Ok(None), |it| it.find(name))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        self.archive.as_ref().map_or(Ok(None), |it| it.open(blob))
    }

    fn name(&self) -> String {
        self.name.clone()
    }
}

struct NodeSource<'a>(&'a Invocation);

impl Source for NodeSource<'_> {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let path = format!("/distribution/{name}/json?local=1");
        let found = not_found_to_none(self.0.client.get_as::<DistributionInspect>(&path))?;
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
        let response = not_found_to_none(self.0.client.request(
            Method::GET,
            &path,
            RequestBody::Empty,
        ))?;
        Ok(response.map(|response| Box::new(response) as Box<dyn Read>))
    }

    fn has(&self, layer: &Digest) -> Result<bool> {
        // Request the blob, because the node may fetch it from another node.
        Ok(self.open(layer)?.is_some())
    }

    fn name(&self) -> String {
        format!("the node at {}", self.0.client.host())
    }
}

/// Maps a 404 response to `None`.
fn not_found_to_none<T>(response: std::result::Result<T, RequestError>) -> Result<Option<T>> {
    match response {
        Ok(response) => Ok(Some(response)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(Error::internal(error.to_string())),
    }
}
