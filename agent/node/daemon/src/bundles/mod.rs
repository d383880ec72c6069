//! Deploys the bundles that nobody attends: those in a directory, on a USB stick or on a card. They
//! take the same route as a laptop's, through the node's own socket.
//!
//! Invariant: of the bundles that arrive together for one stack, only the highest is deployed.

mod directory;
pub(crate) mod os_release;
mod own_socket;
mod partition;
mod result_files;
mod stick;
mod stick_channel;
mod stick_profiles;

pub(crate) use directory::watch as watch_directory;
pub(crate) use own_socket::OwnSocket;
pub(crate) use stick::{deploy as deploy_stick, publish_settings as publish_stick_settings};

use crate::events::EventPublisher;
use skep_backend::{Event, EventKind};
use skep_bundle::passphrase::Passphrase;
use skep_bundle::route::{Events, Transcript, Upload};
use skep_bundle::stack_file::{self, StackFile};
use skep_images::Digest;
use skep_images::bundle::Bundle;
use skep_model::Labels;
use skep_model::stack::ReleaseNumber;
use skep_types::bundle::{BundleOrigin, Cause, DeployEvent, DeployRequest, Failure, Step};
use skep_units::natural_key;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Maximum number of directory entries to scan. A larger directory is not a bundle directory.
const FILES_MAX: usize = 1000;

/// The text of a result file: what the deploy said, or why it failed.
type Outcome = Result<String, String>;

/// Identifies a version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileVersion {
    bytes: u64,
    modified: Option<SystemTime>,
}

/// A bundle file found by a scan.
struct BundleFile {
    path: PathBuf,
    version: FileVersion,
}

/// Lists the bundles in `dir` in natural name order, so that a stack's older bundles come first.
/// Returns an empty list if the directory does not exist.
fn list_bundles(dir: &Path) -> Vec<BundleFile> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let found = entries.take(FILES_MAX).filter_map(|entry| {
        let entry = entry.ok()?;
        let path = entry.path();
        // Do not follow symlinks: one on an untrusted stick could point to a host file.
        let metadata = entry.metadata().ok()?;
        let version = FileVersion {
            bytes: metadata.len(),
            modified: metadata.modified().ok(),
        };
        let is_bundle = metadata.is_file() && skep_provision::is_bundle_name(&path);
        is_bundle.then_some(BundleFile { path, version })
    });
    let mut found: Vec<BundleFile> = found.collect();
    found.sort_by_cached_key(|file| natural_key(&file.path.with_extension("").to_string_lossy()));
    found
}

/// Returns the paths of the bundles in `dir`, a stack's older ones first.
pub(crate) fn bundles_in(dir: &Path) -> Vec<PathBuf> {
    let found = list_bundles(dir).into_iter();
    found.map(|file| file.path).collect()
}

pub(crate) fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// What a bundle's file says about itself. The node that deploys it trusts none of this.
#[derive(Clone, Debug)]
struct Candidate {
    path: PathBuf,
    /// That of an unreadable bundle is the one that it is named for.
    stack: Option<String>,
    number: ReleaseNumber,
    digest: Option<Digest>,
    /// The bundle whose layers this one omits.
    base: Option<Digest>,
}

impl Candidate {
    fn read(path: PathBuf) -> Self {
        let bundle = Bundle::open(&path, &[]).ok();
        let bundle = bundle.as_ref();
        let file = bundle.and_then(|bundle| StackFile::parse(bundle.stack().ok()?).ok());
        let settings = file.map(|file| file.settings).unwrap_or_default();
        let named = ReleaseNumber::of_file(&file_name(&path));
        Self {
            stack: settings
                .stack
                .or_else(|| stack_file::name_of_file(&path).ok()),
            number: if named.is_empty() {
                settings.release
            } else {
                named
            },
            digest: bundle.and_then(|bundle| bundle.digest().ok()),
            base: bundle.and_then(|bundle| bundle.base().ok()?),
            path,
        }
    }

    fn has_stack_of(&self, other: &Self) -> bool {
        self.stack.is_some() && self.stack == other.stack
    }
}

/// How far one bundle has come.
enum Start {
    Accepted(Rollout),
    Failed(Failure),
    /// A newer bundle is deployed instead. This is the text of its result file.
    Skipped(String),
}

/// Deploys the highest bundle of each stack, or the next one if that is refused. `due` is in the
/// order of the names. Returns when the leader has taken them, in no order. Blocks.
fn start_newest(
    api: &OwnSocket,
    mut due: Vec<Candidate>,
    request_for: &dyn Fn(&Candidate) -> DeployRequest,
) -> Vec<(Candidate, Start)> {
    let mut started = Vec::new();
    while let Some(first) = due.first().cloned() {
        let is_same =
            |other: &mut Candidate| other.path == first.path || other.has_stack_of(&first);
        let mut releases: Vec<_> = due.extract_if(.., is_same).collect();
        releases.sort_by(|one, other| one.number.cmp(&other.number));
        while let Some(newest) = releases.pop() {
            let request = request_for(&newest);
            load_bases(api, &newest, &releases, &request);
            let start = match Rollout::start(api, &newest.path, request) {
                Ok(rollout) => Start::Accepted(rollout),
                Err(failure) => Start::Failed(failure),
            };
            let text = format!(
                "This bundle was skipped for the newer {}.\n",
                file_name(&newest.path)
            );
            let older = match &start {
                Start::Accepted(_) => std::mem::take(&mut releases),
                _ => Vec::new(),
            };
            started.extend(
                older
                    .into_iter()
                    .map(|older| (older, Start::Skipped(text.clone()))),
            );
            started.push((newest, start));
        }
    }
    started
}

/// Loads the images of the bundles among `older` that a delta builds on.
fn load_bases(api: &OwnSocket, delta: &Candidate, older: &[Candidate], request: &DeployRequest) {
    let base_of = |bundle: &&Candidate| {
        let mut others = older.iter();
        others.find(|other| other.digest.is_some() && other.digest == bundle.base)
    };
    let bases = std::iter::successors(base_of(&delta), base_of).take(older.len());
    let request = DeployRequest {
        until: Step::Loaded,
        ..request.clone()
    };
    for base in bases.collect::<Vec<_>>().into_iter().rev() {
        // The delta's own error then names the layer that it lacks.
        if let Err(failure) = Rollout::start(api, &base.path, request.clone()) {
            log::warn!(
                "failed to load {}: {}",
                base.path.display(),
                failure.message
            );
        }
    }
}

/// Returns the request for a bundle that nobody attends.
pub(crate) fn unattended(path: &Path, until: Step) -> DeployRequest {
    DeployRequest {
        file_name: file_name(path),
        origin: BundleOrigin::Unattended,
        until,
        is_quiet: true,
        ..DeployRequest::default()
    }
}

/// A bundle that the leader has accepted.
pub(crate) struct Rollout {
    /// `None` once no verdict is to come.
    events: Option<Events>,
    /// Set if the bundle has an OS release whose verdict is to come.
    os_update: Option<OwnSocket>,
    transcript: Transcript,
    /// The stack's revision from now on.
    pub(crate) revision: Option<u64>,
}

impl Rollout {
    /// Sends a bundle, and returns when the leader has committed its stack. Blocks.
    pub(crate) fn start(
        api: &OwnSocket,
        path: &Path,
        mut request: DeployRequest,
    ) -> Result<Self, Failure> {
        // A site's leader must go on polling, so it counts its jobs itself.
        let name = format!("the deploy of the bundle {}", file_name(path));
        let _job = (request.origin != BundleOrigin::Order)
            .then(|| smol::future::block_on(skep_base::boot_loop::begin(&name)));
        log::info!("deploying the bundle {}", path.display());
        let refusal = |message: String| Failure::new(Cause::Refused, message);
        let bundle = Bundle::open(path, &[]).map_err(|error| refusal(error.message))?;
        let has_secrets = bundle.secrets().is_ok_and(|secrets| secrets.is_some());
        let needs_file = has_secrets && request.passphrases.is_empty();
        if let Some(file) = api.passphrase_file.as_ref().filter(|_| needs_file) {
            let passphrase = fs::File::open(file).and_then(Passphrase::read);
            let passphrase =
                passphrase.map_err(|error| refusal(format!("open {}: {error}", file.display())))?;
            request.passphrases = passphrase.forms();
        }
        if bundle.stack().is_ok_and(skep_bundle::os::is_document) {
            os_release::start_bundle(api, path, &request.passphrases)?;
            return Ok(Self {
                events: None,
                os_update: (request.until != Step::Accepted).then(|| api.clone()),
                transcript: Transcript::default(),
                revision: None,
            });
        }
        let client = api.client();
        let mut events = Upload::prepare(&client, &bundle, &request)?.send(&client, &request)?;
        let mut transcript = Transcript::default();
        loop {
            let event = events.next_event()?;
            transcript.add(&event);
            let (has_verdict, revision) = match event {
                DeployEvent::Accepted {
                    has_verdict,
                    report,
                    ..
                } => (has_verdict, report.revision),
                DeployEvent::Loaded => (false, None),
                _ => continue,
            };
            let events = has_verdict.then_some(events);
            return Ok(Self {
                events,
                os_update: None,
                transcript,
                revision,
            });
        }
    }

    /// Waits for the leader's next verdict, and returns what the deploy has said. Blocks.
    pub(crate) fn verdict(&mut self) -> Result<String, Failure> {
        if let Some(api) = self.os_update.take() {
            return os_release::verdict(&api);
        }
        while let Some(events) = &mut self.events {
            let event = events.next_event().map_err(|failure| Failure {
                message: self.transcript.of_failure(&failure),
                ..failure
            })?;
            self.transcript.add(&event);
            if matches!(event, DeployEvent::Deployed(_)) {
                break;
            }
        }
        Ok(self.transcript.of_success())
    }
}

fn log_outcome(bundle: &Path, outcome: &Outcome) {
    let name = bundle.display();
    match outcome {
        Ok(_) => log::info!("the bundle {name} is deployed"),
        Err(text) => log::error!("the bundle {name}: {}", text.trim()),
    }
}

/// Logs the result of a deploy and publishes it as an event.
pub(crate) fn report(events: &EventPublisher, bundle: &Path, outcome: &Outcome) {
    log_outcome(bundle, outcome);
    let name = bundle.display().to_string();
    let mut attributes = Labels::from([("name".to_owned(), name.clone())]);
    if let Err(text) = outcome {
        attributes.insert("error".into(), text.trim().into());
    }
    events.publish(Event {
        kind: EventKind::Bundle,
        action: if outcome.is_ok() { "deploy" } else { "fail" }.into(),
        id: name,
        attributes,
        swarm: false,
        time: skep_executor::now(),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_are_listed_in_natural_name_order() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let names = ["a.skep", "a.1.skep", "a.2.skep", "a.10.skep"];
        for name in [names[2], names[3], names[0], names[1]] {
            fs::write(dir.join(name), "").unwrap();
        }
        assert_eq!(bundles_in(dir), names.map(|file| dir.join(file)));
    }
}
