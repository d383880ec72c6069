//! `swarm upgrade`: uploads release archives to a manager, and follows the rollout.

use crate::args::command::{Arity, Command, Invocation};
use crate::client::{Query, RequestBody};
use crate::output::exit::{self, CliResult, Exit};
use hyper::Method;
use skep_control::model::{ReleaseArchive, UpgradeProgress, UpgradeSpec};
use skep_images::release;
use skep_types::upgrade::{UpgradeState, UpgradeStatus};
use skep_units::text::decode;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;
use std::time::{Duration, Instant};

const PATH: &str = "/skep/v1/upgrade";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the status may be unavailable. The agent that serves it is upgraded too, and may hang
/// for its trial's timeout.
const OUTAGE_MAX: Duration = Duration::from_secs(600);
/// Maximum size of `SHA256SUMS` or its signature that is read, in bytes. The leader allows less.
const CHECKSUMS_BYTES_MAX: u64 = 64 << 10;
/// The flags that change an upgrade that exists.
const ACTIONS: [&str; 3] = ["cancel", "retry", "skip-failed"];

pub(super) const TRIAL_FLAGS: &str = "\
. monitor duration Time for which a new agent must work before its node keeps it (default 15s)
. timeout duration Time that a new agent has to rejoin before its node falls back (default 1m0s)";

pub(super) const COMMAND: Command = Command::new(
    &["swarm upgrade"],
    "[OPTIONS] [FILE...]",
    "Upgrade every node's agent from release archives, or follow the current upgrade",
    Arity::Any,
    &[
        "\
. cancel bool Upgrade no more nodes
d detach bool Do not wait for the nodes
. retry bool Resume a halted upgrade, and try the failed nodes again
. skip-failed bool Resume a halted upgrade without the failed nodes",
        TRIAL_FLAGS,
    ],
    upgrade,
);

fn upgrade(inv: &Invocation) -> CliResult {
    let actions: Vec<&str> = ACTIONS
        .into_iter()
        .filter(|it| inv.flags.bool(it))
        .collect();
    let has_files = !inv.operands.is_empty();
    if actions.len() + usize::from(has_files) > 1 {
        return Err(Exit::failure(
            "give only one of: release archives, --cancel, --retry, --skip-failed",
        ));
    }
    if !has_files && (inv.flags.changed("timeout") || inv.flags.changed("monitor")) {
        return Err(Exit::failure(
            "--timeout and --monitor apply to a new upgrade: give its release archives too",
        ));
    }
    let post = |path: String, body| inv.client.request(Method::POST, &path, body).map(drop);
    match actions.first().copied() {
        Some("cancel") => post(format!("{PATH}/cancel"), RequestBody::Empty)?,
        Some(action) => {
            let query = Query::new().flag("skip-failed", action == "skip-failed");
            post(
                query.append_to(&format!("{PATH}/resume")),
                RequestBody::Empty,
            )?;
        }
        None if has_files => start(inv)?,
        None => {}
    }
    follow(inv)
}

fn start(inv: &Invocation) -> CliResult {
    let spec = read_spec(inv, &inv.operands)?;
    let verify = format!("{PATH}/verify");
    let body = RequestBody::json(&spec)?;
    match inv.client.request(Method::POST, &verify, body) {
        Err(error) if error.is_not_found() => {
            return Err(Exit::failure(
                "this agent or the swarm's leader is too old for \"swarm upgrade\": install the \
                 release on the managers by hand",
            ));
        }
        verified => drop(verified?),
    }
    for (path, archive) in inv.operands.iter().zip(&spec.archives) {
        exit::print_line(&format!(
            "Sending {} ({})",
            archive.name, archive.architecture
        ))?;
        let file = File::open(path).map_err(|e| format!("{path}: {e}"))?;
        let target = format!("{PATH}/archives/{}", archive.digest);
        let body = RequestBody::Tar(Box::new(file));
        inv.client.request(Method::POST, &target, body)?;
    }
    let body = RequestBody::json(&spec)?;
    inv.client.request(Method::POST, PATH, body)?;
    Ok(())
}

/// Reads the archives, and the checksums and the signature beside the first.
pub(super) fn read_spec(inv: &Invocation, paths: &[String]) -> CliResult<UpgradeSpec> {
    let first = Path::new(paths.first().map_or("", String::as_str));
    let seconds = |flag: &str, default: u32| {
        let given = inv.flags.duration(flag).filter(|_| inv.flags.changed(flag));
        given.map_or(default, |it| u32::try_from(it / 1_000_000_000).unwrap_or(0))
    };
    let defaults = UpgradeSpec::default();
    let signature = read_optional(&first.with_file_name("SHA256SUMS.minisig"))?;
    let checksums = read_optional(&first.with_file_name("SHA256SUMS"))?;
    // A signature covers the bytes. Without one they may be made plain, for nodes that read no other
    // encoding or case.
    let checksums = match String::from_utf8(checksums) {
        Ok(text) if !signature.is_empty() => text,
        Ok(text) => decode(text.as_bytes()).to_lowercase(),
        Err(error) => decode(error.as_bytes()).to_lowercase(),
    };
    let mut spec = UpgradeSpec {
        archives: Vec::new(),
        checksums,
        signature: decode(&signature).to_string(),
        timeout_seconds: seconds("timeout", defaults.timeout_seconds),
        monitor_seconds: seconds("monitor", defaults.monitor_seconds),
    };
    for path in paths {
        let file = File::open(path).map_err(|e| format!("{path}: {e}"))?;
        let contents = release::extract_binary(BufReader::new(file), &mut io::sink())
            .and_then(|it| release::verify(&it.archive, &spec.checksums, "", &[]).map(|()| it))
            .map_err(|e| format!("{path}: {e}"))?;
        spec.archives.push(ReleaseArchive {
            name: path.rsplit('/').next().unwrap_or(path).to_owned(),
            architecture: contents.architecture.to_string(),
            digest: contents.archive.to_string(),
            size: contents.size,
        });
    }
    Ok(spec)
}

/// Returns a file's content, or nothing if it does not exist.
fn read_optional(path: &Path) -> CliResult<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(CHECKSUMS_BYTES_MAX).read_to_end(&mut bytes)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("{}: {error}", path.display()).into())
        }
        _ => Ok(bytes),
    }
}

/// Prints each change of the upgrade until it rests. With `--detach`, prints its state once.
fn follow(inv: &Invocation) -> CliResult {
    let mut shown = Shown::default();
    let mut status: UpgradeStatus = inv.client.get_as(PATH)?;
    let mut answered = Instant::now();
    loop {
        exit::print(&shown.changes(&status))?;
        let is_moving = matches!(status.state, UpgradeState::Running | UpgradeState::Blocked);
        if !is_moving || inv.flags.bool("detach") {
            let summary = summary(&status, inv.flags.bool("cancel"))?;
            return exit::print_line(&summary);
        }
        std::thread::sleep(POLL_INTERVAL);
        match inv.client.get_as(PATH) {
            Ok(next) => {
                status = next;
                answered = Instant::now();
            }
            Err(error) if error.is_not_found() => {
                return Err(Exit::failure(
                    "The upgrade waits, because a manager that is too old for it has become the \
                     leader. Install the release there by hand.",
                ));
            }
            Err(error) if answered.elapsed() > OUTAGE_MAX => return Err(error.into()),
            Err(_) => {}
        }
    }
}

/// What has been printed so far.
#[derive(Default)]
struct Shown {
    nodes: BTreeMap<String, UpgradeProgress>,
    message: String,
}

impl Shown {
    /// Returns the lines for what has changed, with the turns that ended before those that began.
    fn changes(&mut self, status: &UpgradeStatus) -> String {
        let mut nodes: Vec<_> = status.nodes.iter().collect();
        nodes.sort_by_key(|node| (node.progress.is_active(), &node.hostname));
        let mut text = String::new();
        let mut upgraded = self.nodes.values().filter(|it| is_upgraded(it)).count();
        for node in nodes {
            let before = self.nodes.insert(node.id.clone(), node.progress.clone());
            let state = match &node.progress {
                same if *same == before.unwrap_or_default() => continue,
                UpgradeProgress::Waiting => "waiting".to_owned(),
                UpgradeProgress::Fetching => "fetching the release".to_owned(),
                UpgradeProgress::Trying => "trying the new binary".to_owned(),
                UpgradeProgress::Upgraded => {
                    upgraded += 1;
                    format!("upgraded ({upgraded} of {})", status.nodes.len())
                }
                UpgradeProgress::Skipped(reason) => format!("skipped: {reason}"),
                UpgradeProgress::Failed(reason) => format!("failed: {reason}"),
            };
            text += &format!("{}: {state}\n", node.hostname);
        }
        if self.message != status.message && !status.message.is_empty() {
            text += &format!("Waiting: {}\n", status.message);
        }
        self.message.clone_from(&status.message);
        text
    }
}

fn is_upgraded(progress: &UpgradeProgress) -> bool {
    *progress == UpgradeProgress::Upgraded
}

/// Returns the last line, as an error if the upgrade did not do what the user asked for.
fn summary(status: &UpgradeStatus, is_cancelling: bool) -> Result<String, String> {
    let nodes = || status.nodes.iter();
    let upgraded = nodes().filter(|it| is_upgraded(&it.progress)).count();
    let count = format!("{upgraded} of {} nodes upgraded", status.nodes.len());
    match status.state {
        UpgradeState::None => Ok("This swarm has no upgrade.".to_owned()),
        UpgradeState::Running | UpgradeState::Blocked => Ok(format!(
            "{count} so far. Follow the upgrade with \"skep swarm upgrade\"."
        )),
        UpgradeState::AwaitingReturns => {
            let down = nodes().filter(|it| it.progress == UpgradeProgress::Waiting);
            let down: Vec<&str> = down.map(|it| it.hostname.as_str()).collect();
            let down = down.join(", ");
            Ok(format!("{count}. These follow when they return: {down}"))
        }
        UpgradeState::Halted => Err(format!(
            "The upgrade is halted, with {count}. Run \"skep swarm upgrade\" with --retry, \
             --skip-failed, --cancel, or another release."
        )),
        UpgradeState::Cancelled => {
            let line = format!("The upgrade is cancelled, with {count}.");
            if is_cancelling { Ok(line) } else { Err(line) }
        }
        UpgradeState::Complete if upgraded == 0 => Err(format!("{count}.")),
        UpgradeState::Complete => Ok(format!("{count}.")),
    }
}
