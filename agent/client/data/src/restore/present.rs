//! Decides for each volume and path whether the backup's files take the place of those on its node.
//!
//! Invariant: files that do not descend from the backup's are neither used nor replaced unless the
//! owner has chosen that.

use super::RestoreOptions;
use super::destinations::Destination;
use super::transfer::on_node;
use skep_client::wait::Wait;
use skep_client::{Client, RequestErrorKind};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_console::text::printable;
use skep_model::backup::SavedVolume;
use skep_model::identity::{Comparison, DataCopy};
use skep_types::backup::Replacement;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long, and at which interval, the restore waits for an agent that starts again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(90);
const RESTART_INTERVAL: Duration = Duration::from_millis(250);

/// What the owner wants for the files that the nodes have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Unstated,
    Keep,
    Replace,
}

impl Choice {
    pub(super) fn of(options: &RestoreOptions) -> Self {
        match (options.keep_files, options.force) {
            (true, _) => Self::Keep,
            (false, true) => Self::Replace,
            (false, false) => Self::Unstated,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The node gets the backup's files, and sets its own aside.
    Send,
    Keep,
    Refuse,
}

fn decide(comparison: Comparison, choice: Choice) -> Verdict {
    use Comparison::{Diverged, Empty, Newer, Older, Other, Unknown};
    match (comparison, choice) {
        (Empty, _) | (_, Choice::Replace) => Verdict::Send,
        (Newer, _) | (_, Choice::Keep) => Verdict::Keep,
        (Older | Other | Diverged | Unknown, Choice::Unstated) => Verdict::Refuse,
    }
}

fn describe(comparison: Comparison) -> &'static str {
    match comparison {
        Comparison::Empty => "has no files",
        Comparison::Newer => "has the backup's data or newer",
        Comparison::Older => "has older data than the backup, or has changed from that",
        Comparison::Other => "has other data than the backup",
        Comparison::Diverged => "has data that has parted from the backup's",
        Comparison::Unknown => "has files that cannot be compared with the backup's",
    }
}

/// The volumes and paths of a restore, by what becomes of them.
#[derive(Default)]
pub(super) struct Sorted {
    pub(super) sent: Vec<Destination>,
    pub(super) kept: Vec<Destination>,
}

/// `has_other_image` returns true for data that a service has used with another image than the backup's.
pub(super) fn sort(
    client: &Client,
    destinations: &[Destination],
    choice: Choice,
    has_other_image: &dyn Fn(&SavedVolume) -> bool,
) -> CliResult<Sorted> {
    let mut sorted = Sorted::default();
    let mut notes = Vec::new();
    let mut refusals = Vec::new();
    for destination in destinations {
        let copies = look(client, destination)?;
        let mut sent = destination.clone();
        let mut kept = BTreeMap::new();
        for (number, saved) in &destination.volumes {
            let copy = copies.get(number).cloned().unwrap_or_default();
            let comparison = copy.compare(saved.identity.as_ref());
            let hostname = &destination.holder.hostname;
            let fact = format!("{} on {hostname} {}", saved.title(), describe(comparison));
            let fact = printable(&fact);
            match decide(comparison, choice) {
                Verdict::Send => {}
                // That image may have converted it, and the backup's would then spoil it.
                Verdict::Keep if choice == Choice::Unstated && has_other_image(saved) => {
                    refusals.push(format!(
                        "  {fact}, which another image than the backup's has used"
                    ));
                }
                Verdict::Keep => {
                    notes.push(format!("{fact}, and stays as it is."));
                    kept.extend(sent.volumes.remove_entry(number));
                }
                Verdict::Refuse => refusals.push(format!("  {fact}")),
            }
        }
        sorted.kept.push(Destination {
            holder: destination.holder.clone(),
            volumes: kept,
        });
        sorted.sent.push(sent);
    }
    if !refusals.is_empty() {
        return Err(format!(
            "nothing was restored, because only you know which files are right:\n{}\n\
             Run the command again with one of these:\n  \
             --keep-files  restores the services on the files that are there\n  \
             --force       replaces all files, newer ones too, and keeps them under another name",
            refusals.join("\n")
        )
        .into());
    }
    notes.iter().for_each(notices::note);
    // The identity does not show that files were deleted or spoilt within a directory.
    if !notes.is_empty() && choice == Choice::Unstated {
        notices::note("To get the backup's files instead, run this command again with --force.");
    }
    sorted.sent.retain(|sent| !sent.volumes.is_empty());
    Ok(sorted)
}

/// Returns what the node has in the place of the volumes, by their numbers.
fn look(client: &Client, destination: &Destination) -> CliResult<BTreeMap<usize, DataCopy>> {
    let Destination { holder, volumes } = destination;
    let node = client.on_node(Some(&holder.node_id));
    let question = Replacement {
        volumes: volumes.clone(),
        ..Replacement::default()
    };
    Wait::every(RESTART_INTERVAL).until_done(|wait| {
        let error = match node.look_before_replacement(&question) {
            Ok(copies) => return Ok(Some(copies)),
            Err(error) => error,
        };
        // An agent starts again if it finds that a disk has been mounted for its volumes.
        let is_away = error.status == Some(503) || error.kind == RequestErrorKind::Unreachable;
        if !is_away || wait.elapsed() > RESTART_TIMEOUT {
            let message = on_node(holder, error).message;
            return Err(format!("nothing was restored: {message}").into());
        }
        wait.explain(&format!("Waiting for {}: {error}", holder.hostname));
        Ok(None)
    })
}
