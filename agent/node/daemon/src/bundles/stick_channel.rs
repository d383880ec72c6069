//! Serves a site from a copy of its channel on a USB stick: passes the order and its files to the
//! leader, waits for the verdict, and writes the report to the stick.
//!
//! Invariant: no link on the stick is followed, because one could name any file of the host.

use super::OwnSocket;
use super::partition::Mounted;
use skep_bundle::route::Transport;
use skep_channel::{DIAGNOSIS_BYTES_MAX, REPORTS_DIR, blob_path, order_path};
use skep_types::site::{BLOB_PATH, ORDER_PATH, REPORT_PATH, SiteStatus};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How deep below the stick's top a channel may lie, as in `shops/public`.
const DEPTH_MAX: usize = 2;
/// The most directories that are searched for one.
const DIRS_MAX: usize = 1000;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long the stick waits for a verdict, after the last file was copied.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1800);

/// Serves the site `name` from each channel on the stick that has an order for it. Blocks.
///
/// # Errors
/// There is no such channel, the leader refuses one of its files, or a job fails.
pub(super) fn serve(api: &OwnSocket, name: &str, stick: &Mounted) -> Result<(), String> {
    let mut refusals = Vec::new();
    let mut channels = find_channels(stick.path(), name);
    // Of several copies, the leader refuses those that are older than one before them.
    let mut newest = None;
    for (index, channel) in channels.iter().enumerate() {
        match send(api, channel, &order_path(name), ORDER_PATH) {
            Ok(()) => newest = Some(index),
            Err(reason) => refusals.push(reason),
        }
    }
    if channels.is_empty() {
        return Err(format!(
            "the stick has no file {}: copy the directory public to it",
            order_path(name)
        ));
    }
    let channel = channels.swap_remove(newest.unwrap_or(0));
    let followed = match newest {
        Some(_) => follow(api, &channel),
        None => Err(refusals.join("; ")),
    };
    // The owner needs the report most when something has failed.
    let reported = write_report(api, name, stick, &channel);
    followed.and(reported.map_err(|reason| format!("the report is not written: {reason}")))
}

fn is_plain_dir(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir())
}

/// Opens a file of a channel. `path` has a directory and a name.
fn open(channel: &Path, path: &str) -> Result<File, String> {
    let file = channel.join(path);
    let is_plain = file.parent().is_some_and(is_plain_dir)
        && fs::symlink_metadata(&file).is_ok_and(|metadata| metadata.is_file());
    if is_plain {
        File::open(&file).map_err(|error| format!("open {path}: {error}"))
    } else {
        Err(format!(
            "the stick has no file {path}: copy the whole directory public to it"
        ))
    }
}

/// Returns whether the stick has a channel for this site.
pub(super) fn has_channel(stick: &Mounted, name: &str) -> bool {
    !find_channels(stick.path(), name).is_empty()
}

fn find_channels(top: &Path, name: &str) -> Vec<PathBuf> {
    let mut dirs = vec![top.to_owned()];
    let mut searched = 0;
    for _ in 0..DEPTH_MAX {
        let entries = dirs[searched..]
            .iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten();
        let inner = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let inner: Vec<_> = inner.take(DIRS_MAX).map(|entry| entry.path()).collect();
        searched = dirs.len();
        dirs.extend(inner);
    }
    dirs.retain(|dir| open(dir, &order_path(name)).is_ok());
    dirs
}

fn send(api: &OwnSocket, channel: &Path, path: &str, route: &str) -> Result<(), String> {
    let sent = Transport::post(&api.client(), route, Box::new(open(channel, path)?));
    sent.map(drop).map_err(|failure| failure.message)
}

/// Sends the files that the leader lacks, until its jobs have their verdicts or wait for a window.
fn follow(api: &OwnSocket, channel: &Path) -> Result<(), String> {
    let mut deadline = Instant::now() + VERDICT_TIMEOUT;
    let mut shown = String::new();
    while Instant::now() < deadline {
        // An upgrade restarts the agents.
        let status = api
            .client()
            .site_status()
            .map_err(|error| error.message)
            .and_then(|status| {
                if status.name.is_empty() {
                    Err("the leader has changed".to_owned())
                } else {
                    Ok(status)
                }
            });
        let line = status
            .as_ref()
            .map_or_else(String::clone, |status| status.summary.join(", "));
        if line != shown {
            log::info!("{line}");
            shown = line;
        }
        match status {
            Ok(SiteStatus {
                missing: Some(blob),
                ..
            }) => {
                log::info!("copying {} bytes from the stick", blob.size);
                let sent = send(api, channel, &blob_path(&blob.digest)?, BLOB_PATH);
                // The server may have been faster, or a new leader may need the file.
                let is_still_missing = || {
                    let status = api.client().site_status();
                    status.is_ok_and(|status| status.missing == Some(blob))
                };
                if sent.is_err() && is_still_missing() {
                    return sent;
                }
                deadline = Instant::now() + VERDICT_TIMEOUT;
            }
            Ok(status) if !status.is_busy && status.has_failed => return Err(shown),
            Ok(status) if !status.is_busy => return Ok(()),
            _ => std::thread::sleep(STATUS_INTERVAL),
        }
    }
    Err(format!(
        "the site has no verdict yet, and goes on without the stick: {shown}"
    ))
}

fn write_report(
    api: &OwnSocket,
    name: &str,
    stick: &Mounted,
    channel: &Path,
) -> Result<(), String> {
    let response = Transport::post(&api.client(), REPORT_PATH, Box::new(io::empty()));
    let mut response = response
        .map_err(|failure| failure.message)?
        .take(DIAGNOSIS_BYTES_MAX as u64);
    let mut report = Vec::new();
    response
        .read_to_end(&mut report)
        .map_err(|error| error.to_string())?;
    let dir = channel.join(REPORTS_DIR);
    let write = || {
        if !is_plain_dir(&dir) {
            fs::create_dir(&dir)?;
        }
        // A stick that is pulled now keeps the report before this one.
        let partial = dir.join(format!("{name}.partial"));
        let _ = fs::remove_file(&partial);
        let mut file = File::create_new(&partial)?;
        file.write_all(&report)?;
        file.sync_all()?;
        drop(file);
        fs::rename(&partial, dir.join(name))
    };
    stick.write(write).map_err(|error| error.to_string())
}
