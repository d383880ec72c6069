//! Deploys a bundle that was dropped on the page, through the route that takes every bundle.

use super::reply::{self, Refusal, Reply};
use super::upstream::{REQUEST_TIMEOUT, within};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use serde::Serialize;
use skep_bundle::route::{Transcript, Upload, output_of};
use skep_client::Client;
use skep_client::host::Host;
use skep_console::sys::{self, ScratchFile};
use skep_deploy::names::check_name;
use skep_images::bundle::Bundle;
use skep_types::bundle::{Cause, DeployEvent, DeployRequest, Failure};
use smol::channel::Sender;
use smol::io::AsyncWriteExt as _;
use smol::lock::SemaphoreGuardArc;
use smol::stream::StreamExt as _;
use std::io;
use std::path::Path;

/// An upload must leave this much of the disk free.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Lines of progress that wait for the page. Further ones are dropped.
const LINES_MAX: usize = 256;

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Message {
    Progress(String),
    Error(String),
    #[serde(untagged)]
    Done {
        stack: String,
        warnings: String,
    },
}

/// `stack` overrides the name that the bundle or `file_name` gives.
pub(super) async fn deploy(
    host: &Host,
    file_name: String,
    stack: Option<String>,
    body: Incoming,
    permit: SemaphoreGuardArc,
) -> Result<Reply, Refusal> {
    stack
        .as_deref()
        .map_or(Ok(()), check_name)
        .map_err(|exit| Refusal::new(StatusCode::BAD_REQUEST, exit.message))?;
    let directory = sys::temp_dir();
    let file = receive(&directory, body).await.map_err(|e| {
        let text = format!(
            "Failed to store the bundle in {}: {e}. TMPDIR names another directory.",
            directory.display()
        );
        Refusal::new(StatusCode::INSUFFICIENT_STORAGE, text)
    })?;
    let (progress, messages) = smol::channel::bounded(LINES_MAX);
    let client = Client::new(host.clone());
    let request = DeployRequest {
        file_name,
        stack,
        is_quiet: true,
        ..DeployRequest::default()
    };
    // Closing the page does not stop this: half a stack is worse than a whole one.
    smol::spawn(async move {
        let lines = progress.clone();
        let last = smol::unblock(move || run(&client, &file, &request, &lines)).await;
        drop(permit);
        let _ = progress.send(last).await;
    })
    .detach();
    let lines = messages.map(|message| reply::json_line(&message));
    Ok(reply::stream("application/x-ndjson", lines))
}

async fn receive(directory: &Path, mut body: Incoming) -> io::Result<ScratchFile> {
    let scratch = ScratchFile::create(directory)?;
    let mut room = sys::free_bytes(directory)?.saturating_sub(FREE_BYTES_MIN);
    let mut writer = smol::Unblock::new(scratch.file.try_clone()?);
    loop {
        let next = within(REQUEST_TIMEOUT, async { Ok(body.frame().await) }).await;
        let Some(frame) = next.map_err(|_| io::Error::other("the upload has stalled"))? else {
            writer.flush().await?;
            return Ok(scratch);
        };
        let data = frame.map_err(io::Error::other)?.into_data();
        let data = data.unwrap_or_default();
        room = room
            .checked_sub(data.len() as u64)
            .filter(|room| *room >= body.size_hint().lower())
            .ok_or(io::ErrorKind::StorageFull)?;
        writer.write_all(&data).await?;
    }
}

/// Returns the last message. Blocks.
fn run(
    client: &Client,
    file: &ScratchFile,
    request: &DeployRequest,
    progress: &Sender<Message>,
) -> Message {
    let mut transcript = Transcript::default();
    let mut on_event = |event: &DeployEvent| {
        transcript.add(event);
        for line in output_of(event) {
            let _ = progress.try_send(Message::Progress(line));
        }
    };
    match send(client, &file.path, request, &mut on_event) {
        Ok(stack) => {
            let warnings = transcript.warnings().trim_end().to_owned();
            Message::Done { stack, warnings }
        }
        Err(failure) => {
            let text = transcript.of_failure(&failure);
            Message::Error(
                text.trim_end()
                    .replace(&file.path.display().to_string(), "the file"),
            )
        }
    }
}

/// Returns the stack's name once the leader has found its revision deployed.
fn send(
    client: &Client,
    path: &Path,
    request: &DeployRequest,
    on_event: &mut dyn FnMut(&DeployEvent),
) -> Result<String, Failure> {
    let bundle =
        Bundle::open(path, &[]).map_err(|error| Failure::new(Cause::Refused, error.message))?;
    let mut events = Upload::prepare(client, &bundle, request)?.send(client, request)?;
    let mut name = String::new();
    loop {
        let event = events.next_event()?;
        on_event(&event);
        match event {
            DeployEvent::Accepted {
                stack,
                has_verdict: false,
                ..
            } => return Ok(stack),
            DeployEvent::Accepted { stack, .. } => name = stack,
            DeployEvent::Deployed(_) => return Ok(name),
            _ => {}
        }
    }
}
