//! Runs skep's own client on the leader, for an owner who has no shell there.

use super::SiteLeadership;
use skep_base::clock::with_timeout;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_model::site::Site;
use skep_types::nightly::{SITE_DESTINATION_VARIABLE, SITE_PASSPHRASES_VARIABLE};
use std::io::{self, PipeReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const CHUNK_BYTES: usize = 4 << 10;

pub(super) struct Output {
    /// The end of what it has printed.
    pub(super) text: String,
    /// `None` if it was stopped at its timeout.
    pub(super) status: Option<ExitStatus>,
}

/// Keeps the last `bytes_max` of what is read.
fn read_end(mut reader: PipeReader, end: &Mutex<Vec<u8>>, bytes_max: usize) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(count @ 1..) = reader.read(&mut chunk) {
        let mut end = lock(end);
        end.extend_from_slice(&chunk[..count]);
        let excess = end.len().saturating_sub(bytes_max);
        end.drain(..excess);
    }
}

/// Gives a command the destination and the passphrases of the site's nightly backups. They must not
/// be among its arguments, which every user of the board can read.
async fn offer_backups(leadership: &SiteLeadership, command: &mut Command) -> io::Result<()> {
    let site = leadership
        .engine
        .view(|view| view.state().record::<Site>(""));
    let Some(site) = site.await.filter(|site| !site.order.backup.is_empty()) else {
        return Ok(());
    };
    let mut passphrases = skep_channel::backup_passphrases(&site).map_err(io::Error::other)?;
    let (input, mut writer) = io::pipe()?;
    writeln!(writer, "{}", passphrases.pop().unwrap_or_default())?;
    command.env(SITE_PASSPHRASES_VARIABLE, passphrases.join(" "));
    command.env(SITE_DESTINATION_VARIABLE, site.backup_destination());
    command.stdin(input);
    Ok(())
}

pub(super) async fn run(
    leadership: &SiteLeadership,
    args: &[impl AsRef<str>],
    timeout: Duration,
    bytes_max: usize,
) -> io::Result<Output> {
    let api = leadership.api.as_ref();
    let api = api.ok_or_else(|| io::Error::other("the agent has no unix:// address in --host"))?;
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("skep").args(["-H", api.host()]);
    command.args(args.iter().map(AsRef::as_ref));
    command
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer);
    if args.first().is_some_and(|first| first.as_ref() == "backup") {
        offer_backups(leadership, &mut command).await?;
    }
    let mut child = unblock(move || command.spawn()).await?;
    let end = Arc::new(Mutex::new(Vec::new()));
    let shared_end = end.clone();
    let reading = unblock(move || read_end(reader, &shared_end, bytes_max));
    let has_ended = with_timeout(timeout, reading).await.is_some();
    // A command that has closed its output has its status already.
    let status = unblock(move || child.kill().and_then(|()| child.wait())).await?;
    let text = String::from_utf8_lossy(&lock(&end)).into_owned();
    Ok(Output {
        text,
        status: has_ended.then_some(status),
    })
}
