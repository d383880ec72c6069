//! Deploys a bundle that was dropped on the page. It runs `bundle deploy` as a child process, so
//! the checks, the progress and the errors are that command's.

use super::reply::{self, Refusal, Reply};
use super::{REQUEST_TIMEOUT, access, within};
use crate::client::host::Host;
use crate::commands::stack;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use serde::Serialize;
use smol::channel::Sender;
use smol::io::AsyncWriteExt as _;
use smol::lock::SemaphoreGuardArc;
use smol::stream::StreamExt as _;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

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
    // Not /tmp, which is often in memory.
    let directory = std::env::var_os("TMPDIR").map_or("/var/tmp".into(), PathBuf::from);
    let file = receive(&directory, body).await.map_err(|e| {
        let text = format!(
            "Failed to store the bundle in {}: {e}. TMPDIR names another directory.",
            directory.display()
        );
        Refusal::new(StatusCode::INSUFFICIENT_STORAGE, text)
    })?;
    let (progress, messages) = smol::channel::bounded(LINES_MAX);
    let (host, name) = (host.clone(), name.to_owned());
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

/// Creates a file without a name, which no way of ending this process leaves behind.
fn unlinked_file(directory: &Path) -> io::Result<File> {
    let name = access::random_text().map_err(|exit| io::Error::other(exit.message))?;
    let path = directory.join(format!("skep-ui-{name}"));
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(0o600);
    let file = options.open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

async fn receive(directory: &Path, mut body: Incoming) -> io::Result<File> {
    let file = unlinked_file(directory)?;
    let disk = rustix::fs::fstatvfs(&file)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let mut room = free.saturating_sub(FREE_BYTES_MIN);
    let mut writer = smol::Unblock::new(file);
    loop {
        let next = within(REQUEST_TIMEOUT, async { Ok(body.frame().await) }).await;
        let Some(frame) = next.map_err(|_| io::Error::other("the upload has stalled"))? else {
            writer.flush().await?;
            return Ok(writer.into_inner().await);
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
fn run(host: &Host, bundle: &File, name: &str, progress: &Sender<Message>) -> io::Result<Message> {
    let path = format!("/proc/{}/fd/{}", std::process::id(), bundle.as_raw_fd());
    let mut command = Command::new("/proc/self/exe");
    host.pass_to(command.arg0("skep"));
    command.args(["bundle", "deploy", "--", &path, name]);
    command.stdin(Stdio::null());
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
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
