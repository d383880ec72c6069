//! Moves the swarm's images into a backup, and from a backup into a node.

use crate::args::command::Invocation;
use crate::client::{RequestBody, Response, WholeTar};
use crate::files;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::progress;
use hyper::Method;
use skep_backup::stream::Frames;
use skep_types::image_copies::{ARCHIVE_PATH, ImageCopies, NEEDED_PATH};
use std::collections::BTreeSet;
use std::io::{self, Read};

/// The images that the manager has ready for a backup.
#[derive(Default)]
pub(super) struct Gathered {
    pub(super) digests: BTreeSet<String>,
    /// The services whose current image no node has for any architecture, or could not be fetched.
    pub(super) incomplete: BTreeSet<String>,
}

pub(super) fn list(inv: &Invocation) -> CliResult<Vec<ImageCopies>> {
    inv.client.get_as(NEEDED_PATH).map_err(|error| {
        if error.is_not_found() {
            Exit::failure("the daemon does not support --with-images: it must be a newer skep")
        } else {
            error.into()
        }
    })
}

/// Makes the manager fetch the images that it lacks, and warns of those that it cannot get.
pub(super) fn gather(inv: &Invocation, images: &[ImageCopies]) -> CliResult<Gathered> {
    let mut digests = BTreeSet::new();
    let mut found = BTreeSet::new();
    let mut incomplete = BTreeSet::new();
    for image in images {
        let label = image.label();
        exit::print_line(&format!("Adding image {label}"))?;
        match inv.client.post_as::<String>(NEEDED_PATH, image) {
            Ok(digest) => {
                digests.insert(digest);
                found.insert(&image.image);
            }
            Err(error) if error.is_not_found() => {
                exit::warn(&format!(
                    "WARNING: no node that is up has image {label}, so it is left out"
                ));
            }
            // One damaged image must not leave the volumes without a backup.
            Err(error) => {
                exit::warn(&format!(
                    "WARNING: failed to fetch image {label} to this manager, so it is left out: {error}"
                ));
                if image.is_current {
                    incomplete.insert(image.service.clone());
                }
            }
        }
    }
    let missing = images
        .iter()
        .filter(|it| it.is_current && !found.contains(&it.image));
    incomplete.extend(missing.map(|image| image.service.clone()));
    Ok(Gathered {
        digests,
        incomplete,
    })
}

pub(super) fn download(inv: &Invocation, images: &Gathered) -> CliResult<WholeTar<Response>> {
    let body = RequestBody::json(&images.digests)?;
    let response = inv.client.request(Method::POST, ARCHIVE_PATH, body)?;
    Ok(WholeTar::new(response))
}

/// Loads the images that remain in the backup `from`.
pub(super) fn load(
    inv: &Invocation,
    path: &str,
    frames: Frames,
    mut from: impl Read + Send + 'static,
) -> CliResult {
    exit::print_line("Loading the backup's images")?;
    let (reader, mut writer) = io::pipe()?;
    let (report, result) = std::sync::mpsc::channel();
    // The result is sent before the pipe closes, so it is there when the node has seen the end.
    std::thread::spawn(move || report.send(frames.decrypt(&mut from, &mut writer)));
    let body = RequestBody::Tar(Box::new(reader));
    let response = inv
        .client
        .request(Method::POST, "/images/load?quiet=1", body);
    let loaded = response
        .map_err(Exit::from)
        .and_then(|it| progress::show(it, false));
    match result.try_recv() {
        Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(read_error(path, &error))
        }
        _ => loaded.map_err(|Exit { message, .. }| {
            Exit::failure(format!(
                "failed to load the images, so the swarm was not restored: {message}"
            ))
        }),
    }
}

pub(super) fn read_error(path: &str, error: &io::Error) -> Exit {
    Exit::failure(match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            format!("{path} is truncated or damaged: use another copy")
        }
        _ => format!("read {path}: {}", files::error_text(error)),
    })
}
