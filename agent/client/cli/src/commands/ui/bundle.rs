//! Deploys a bundle that was dropped on the page. It runs `bundle deploy` as a child process, so
//! the checks, the progress and the errors are that command's.

use super::reply::{self, Refusal, Reply};
use super::upstream::{REQUEST_TIMEOUT, within};
use crate::client::host::Host;
use crate::commands::bundle::SOURCE_VARIABLE;
use crate::commands::stack;
use crate::sys::{self, ScratchFile};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use serde::Serialize;
use smol::channel::Sender;
use smol::io::AsyncWriteExt as _;
use smol::lock::SemaphoreGuardArc;
use smol::stream::StreamExt as _;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::Stdio;

/// An upload must leave this much of the disk free.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Lines of progress that wait for the page. Further ones are dropped.
const LINES_MAX: usize = 256;
/// Standard error beyond this size is dropped.
const ERROR_BYTES_MAX: u64 = 64 << 10;

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Message {
    Progress(String),
    Done(String),
    Error(String),
}

pub(super) async fn deploy(
    host: &Host,
    name: &str,
    body: Incoming,
    permit: SemaphoreGuardArc,
) -> Result<Reply, Refusal> {
    stack::check_name(name).map_err(|exit| Refusal::new(StatusCode::BAD_REQUEST, exit.message))?;
    let directory = sys::temp_dir();
    let file = receive(&directory, body).await.map_err(|e| {
        let text = format!(
            "Failed to store the bundle in {}: {e}. TMPDIR names another directory.",
            directory.display()
        );
        Refusal::new(StatusCode::INSUFFICIENT_STORAGE, text)
    })?;
    let (progress, messages) = smol::channel::bounded(LINES_MAX);
    let host = host.clone();
    let name = name.to_owned();
    // Closing the page does not stop this: half a stack is worse than a whole one.
    smol::spawn(async move {
        let lines = progress.clone();
        let last = smol::unblock(move || run(&host, &file, &name, &lines)).await;
        drop(permit);
        let failed = |e| Message::Error(format!("Failed to run `bundle deploy`: {e}"));
        let _ = progress.send(last.unwrap_or_else(failed)).await;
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

/// Runs the command to its end, and returns the last message. Blocks.
fn run(
    host: &Host,
    bundle: &ScratchFile,
    name: &str,
    progress: &Sender<Message>,
) -> io::Result<Message> {
    let path = bundle.path.display().to_string();
    let mut command = sys::this_program()?;
    host.pass_to(&mut command);
    command.args(["bundle", "deploy", "--", &path, name]);
    command.env(SOURCE_VARIABLE, "bundle from the dashboard");
    command.stdin(Stdio::null());
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let errors = smol::unblock(move || {
        let mut text = Vec::new();
        if let Some(mut stderr) = stderr {
            let _ = stderr.by_ref().take(ERROR_BYTES_MAX).read_to_end(&mut text);
            let _ = io::copy(&mut stderr, &mut io::sink());
        }
        text
    });
    let lines = stdout.into_iter().flat_map(|it| BufReader::new(it).lines());
    for line in lines.map_while(Result::ok) {
        let _ = progress.try_send(Message::Progress(line));
    }
    let status = child.wait()?;
    let errors = String::from_utf8_lossy(&smol::block_on(errors)).replace(&path, "the file");
    Ok(match errors.trim() {
        warnings if status.success() => {
            let text = format!("Deployed the stack {name}.\n{warnings}");
            Message::Done(text.trim_end().to_owned())
        }
        "" => Message::Error(format!("`bundle deploy` ended with {status}.")),
        errors => Message::Error(errors.to_owned()),
    })
}
