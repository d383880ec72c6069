//! Runs the client's own commands on the leader, for an owner who has no shell there.
//!
//! Invariant: the commands are fixed here. An order can request them, and name none.

use super::SiteLeadership;
use super::facts::Snapshot;
use skep_base::clock::with_timeout;
use skep_base::threads::unblock;
use skep_control::model::TaskId;
use skep_control::model::site::Diagnosis;
use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

const DOCTOR_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The most that is read of a command's output, in bytes.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// How much of its end is kept, in bytes: in a diagnosis, and in every report of a failure.
const SECTION_BYTES_MAX: usize = 8 << 10;
const LAST_LINES_BYTES_MAX: usize = 600;
/// The most services whose logs a diagnosis has.
const SERVICES_MAX: usize = 12;

pub(super) async fn run(leadership: &SiteLeadership, snapshot: &Snapshot) -> Diagnosis {
    let leader = leadership.swarm.hostname();
    let mut commands = vec![
        vec!["doctor"],
        vec!["service", "ls"],
        vec!["node", "logs", "--tail", "40", &leader],
    ];
    let services = snapshot.facts.services.keys().take(SERVICES_MAX);
    commands
        .extend(services.map(|name| vec!["service", "logs", "--timestamps", "--tail", "20", name]));
    let mut text = String::new();
    for args in commands {
        let timeout = if args == ["doctor"] {
            DOCTOR_TIMEOUT
        } else {
            LOG_TIMEOUT
        };
        let output = output_of(leadership, &args, timeout).await;
        let output = output.map_or_else(|error| format!("{error}\n"), |(text, _)| text);
        text += &format!(
            "$ skep {}\n{}\n",
            args.join(" "),
            end_of(&output, SECTION_BYTES_MAX)
        );
    }
    let id = snapshot.site.order.doctor;
    Diagnosis { id, text }
}

/// Returns nothing if the task's log is gone.
pub(super) async fn last_lines(leadership: &SiteLeadership, task: &TaskId) -> String {
    let args = ["service", "logs", "--raw", "--tail", "5", task.as_str()];
    match output_of(leadership, &args, LOG_TIMEOUT).await {
        Ok((text, status)) if status.success() => end_of(&text, LAST_LINES_BYTES_MAX).to_owned(),
        _ => String::new(),
    }
}

fn end_of(text: &str, bytes_max: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes_max))..]
}

async fn output_of(
    leadership: &SiteLeadership,
    args: &[&str],
    timeout: Duration,
) -> io::Result<(String, ExitStatus)> {
    let api = leadership.api.as_ref();
    let api = api.ok_or_else(|| io::Error::other("the agent has no unix:// address in --host"))?;
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("skep").args(["-H", api.host()]).args(args);
    command
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer);
    let mut child = unblock(move || command.spawn()).await?;
    let reading = unblock(move || {
        let mut bytes = Vec::new();
        reader
            .take(OUTPUT_BYTES_MAX)
            .read_to_end(&mut bytes)
            .map(|_| bytes)
    });
    let bytes = with_timeout(timeout, reading).await;
    // A command that has closed its output has its status already.
    let status = unblock(move || child.kill().and_then(|()| child.wait())).await?;
    let bytes = bytes.ok_or_else(|| io::Error::other("the command has not ended in time"))??;
    Ok((String::from_utf8_lossy(&bytes).into_owned(), status))
}
