//! Watches the bundle directory, and deploys each bundle that appears there once.
//!
//! Invariants:
//! - A file is not deployed until it has stopped changing.
//! - No bundle waits for the verdict on another, so a correction interrupts what it corrects.
//! - If the directory is read-only, the swarm keeps a marker, because the medium may next be
//!   plugged into another node.

use super::result_files::ResultFiles;
use super::{BundleFile, Candidate, FileVersion, Outcome, OwnSocket, Rollout, Start};
use crate::events::EventPublisher;
use crate::peers::SwarmPeers;
use skep_backend::{Leadership, Peers as _, SwarmView as _};
use skep_provision::flags::Flags;
use skep_types::bundle::{Cause, DeployRequest, Failure, Step};
use smol::channel::{Receiver, Sender, bounded};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Poll interval. Polling is needed because a mount causes no file notification.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Subdirectory of the data directory that holds the result files of bundles on read-only media.
const FALLBACK_DIR: &str = "bundles";
/// How often a bundle is sent while the swarm is unavailable, as when its leader changes.
const ATTEMPTS_MAX: u32 = 5;
/// Verdicts that wait for the next scan. Further ones wait in their threads.
const VERDICTS_MAX: usize = 16;

/// What is known of a bundle's file.
struct Scanned {
    version: FileVersion,
    is_handled: bool,
    /// The tries of this version that found the swarm unavailable.
    attempts: u32,
}

#[derive(Default)]
struct ScanState {
    files: BTreeMap<PathBuf, Scanned>,
}

impl ScanState {
    /// Returns the bundles to deploy: those unchanged since the last scan and not yet handled.
    /// `has_result` returns whether a bundle has a recorded result, or `None` if that is unknown
    /// and must be checked again in the next scan.
    fn take_due(
        &mut self,
        found: Vec<BundleFile>,
        has_result: impl Fn(&Path) -> Option<bool>,
    ) -> Vec<PathBuf> {
        let mut known = std::mem::take(&mut self.files);
        let mut due = Vec::new();
        for BundleFile { path, version } in found {
            let unhandled = Scanned {
                version,
                is_handled: false,
                attempts: 0,
            };
            let scanned = match known.remove(&path) {
                // The file is new, or the agent has just started.
                None => match has_result(&path) {
                    Some(is_handled) => Scanned {
                        is_handled,
                        ..unhandled
                    },
                    None => continue,
                },
                Some(before) if before.version == version => {
                    due.extend((!before.is_handled).then(|| path.clone()));
                    Scanned {
                        is_handled: true,
                        ..before
                    }
                }
                Some(_) => unhandled,
            };
            self.files.insert(path, scanned);
        }
        due
    }

    /// Makes a bundle due again. Returns false if it has had its attempts.
    fn retry(&mut self, path: &Path) -> bool {
        self.files.get_mut(path).is_some_and(|scanned| {
            scanned.attempts += 1;
            scanned.is_handled = scanned.attempts >= ATTEMPTS_MAX;
            !scanned.is_handled
        })
    }
}

/// The outcome of one bundle.
struct Verdict {
    path: PathBuf,
    /// The first line of its result file, as of when it was sent.
    heading: String,
    outcome: Result<String, Failure>,
}

/// Starts polling the bundle directory, if one is configured, for as long as the agent runs.
pub(crate) fn watch(flags: &Flags, peers: &SwarmPeers, events: &EventPublisher) {
    let Some(dir) = flags.bundle_dir.clone() else {
        return;
    };
    let Some(api) = OwnSocket::new(flags) else {
        log::error!("--bundle-dir needs an API at a unix:// address: add one with --host");
        return;
    };
    if !dir.is_dir() {
        log::warn!(
            "--bundle-dir {} is not a directory: skep waits for it, but mounts nothing there; \
             for USB sticks, see --usb-bundles",
            dir.display()
        );
    }
    let fallback_dir = flags.data_dir.join(FALLBACK_DIR);
    skep_base::threads::spawn(poll(dir, fallback_dir, api, peers.clone(), events.clone())).detach();
}

async fn poll(
    dir: PathBuf,
    fallback_dir: PathBuf,
    api: OwnSocket,
    peers: SwarmPeers,
    events: EventPublisher,
) {
    let mut current: Option<Watcher> = None;
    loop {
        smol::Timer::after(POLL_INTERVAL).await;
        // Without a swarm or a leader, for example just after a start, a valid bundle would fail to
        // deploy.
        let has_leader = matches!(
            peers.leader().await,
            Leadership::Local | Leadership::Remote(_)
        );
        let swarm = peers.view(|view| view.cluster_id().cloned()).await;
        let Some(swarm) = swarm.filter(|_| has_leader) else {
            continue;
        };
        // In another swarm, what is known of the files no longer applies.
        let known = current.take_if(|watcher| watcher.results.swarm == swarm);
        let mut watcher = known.unwrap_or_else(|| {
            let (verdicts, received) = bounded(VERDICTS_MAX);
            let fallback_dir = fallback_dir.clone();
            Watcher {
                dir: dir.clone(),
                api: api.clone(),
                events: events.clone(),
                results: ResultFiles {
                    fallback_dir,
                    swarm,
                },
                scanned: ScanState::default(),
                verdicts,
                received,
            }
        });
        let scan = skep_base::threads::unblock(move || {
            watcher.scan();
            watcher
        });
        current = Some(scan.await);
    }
}

/// The directory, as one swarm has dealt with it. Its methods block.
struct Watcher {
    dir: PathBuf,
    api: OwnSocket,
    events: EventPublisher,
    results: ResultFiles,
    scanned: ScanState,
    verdicts: Sender<Verdict>,
    received: Receiver<Verdict>,
}

impl Watcher {
    fn scan(&mut self) {
        while let Ok(verdict) = self.received.try_recv() {
            self.record(verdict);
        }
        let has_result = |bundle: &Path| {
            if self.results.has_result(bundle) {
                Some(true)
            } else {
                match self.results.marker(bundle) {
                    Some(marker) => self.api.client().has_marker(&marker.name).ok(),
                    None => Some(false),
                }
            }
        };
        let due = self
            .scanned
            .take_due(super::list_bundles(&self.dir), has_result);
        let mut due: Vec<_> = due.into_iter().map(Candidate::read).collect();
        due.extend(self.deltas_of(&due));
        // Read first: the medium may be removed during the deploy.
        let headings = due.iter().map(|bundle| &bundle.path);
        let headings = headings.map(|path| (path.clone(), self.results.heading(path)));
        let mut headings: BTreeMap<_, _> = headings.collect();
        let request_for = |bundle: &Candidate| DeployRequest {
            leaves_marker: self.results.marker(&bundle.path).is_some(),
            ..super::unattended(&bundle.path, Step::Proven)
        };
        for (Candidate { path, .. }, start) in super::start_newest(&self.api, due, &request_for) {
            let heading = headings.remove(&path).unwrap_or_default();
            let failure = match start {
                Start::Accepted(rollout) => {
                    self.follow(path, heading, rollout);
                    continue;
                }
                Start::Failed(failure) => failure,
                Start::Skipped(text) => Failure::new(Cause::Refused, text),
            };
            self.record(Verdict {
                path,
                heading,
                outcome: Err(failure),
            });
        }
    }

    /// Returns the deltas that have failed because they came before one of the `due` bundles.
    fn deltas_of(&self, due: &[Candidate]) -> Vec<Candidate> {
        let paths = self.scanned.files.keys().filter(|_| !due.is_empty());
        let failed = paths.filter(|path| self.results.has_failed(path));
        let failed = failed.filter(|path| due.iter().all(|bundle| bundle.path != **path));
        let mut deltas: Vec<_> = failed.cloned().map(Candidate::read).collect();
        deltas.retain(|delta| {
            delta.base.is_some() && due.iter().any(|base| base.digest == delta.base)
        });
        deltas
    }

    /// Waits for the verdict in a thread. A crash loop in the first ten minutes brings a second.
    fn follow(&self, path: PathBuf, heading: String, mut rollout: Rollout) {
        let verdicts = self.verdicts.clone();
        let follow = move || {
            let send = |outcome| {
                let verdict = Verdict {
                    path: path.clone(),
                    heading: heading.clone(),
                    outcome,
                };
                // The node may have left the swarm.
                let _ = verdicts.send_blocking(verdict);
            };
            let first = rollout.verdict();
            let is_deployed = first.is_ok();
            send(first);
            if is_deployed
                && let Err(failure) = rollout.verdict()
                && failure.cause == Cause::Rollout
            {
                send(Err(failure));
            }
        };
        if let Err(error) = std::thread::Builder::new()
            .name("bundle".into())
            .spawn(follow)
        {
            log::error!("cannot wait for a bundle's verdict: {error}");
        }
    }

    fn record(&mut self, verdict: Verdict) {
        let Verdict {
            path,
            heading,
            outcome,
        } = verdict;
        // A result file is about the bundle beside it.
        let is_replaced = path.exists() && self.results.heading(&path) != heading;
        let may_pass = outcome
            .as_ref()
            .is_err_and(|failure| failure.cause == Cause::Unavailable);
        if may_pass && !is_replaced && self.scanned.retry(&path) {
            return;
        }
        let outcome: Outcome = outcome.map_err(|failure| failure.message);
        if !is_replaced {
            self.results.record(&path, &heading, &outcome);
        }
        super::report(&self.events, &path, &outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(bytes: u64) -> Vec<BundleFile> {
        let path = PathBuf::from("app.skep");
        let modified = None;
        let version = FileVersion { bytes, modified };
        vec![BundleFile { path, version }]
    }

    #[test]
    fn a_bundle_is_due_once_when_it_has_stopped_growing() {
        let mut scanned = ScanState::default();
        let mut scan = |size, has_result| scanned.take_due(found(size), |_| Some(has_result)).len();
        let scans = [(1, false), (2, false), (2, false), (2, true), (2, false)];
        assert_eq!(scans.map(|(size, told)| scan(size, told)), [0, 0, 1, 0, 0]);
        // A changed file under the same name is due, regardless of the old result.
        assert_eq!([scan(3, true), scan(3, true), scan(3, true)], [0, 1, 0]);
        // The stick is removed and reinserted, with the same bundle and then with another.
        for (has_result, due) in [(true, 0), (false, 1)] {
            assert!(scanned.take_due(Vec::new(), |_| None).is_empty());
            // The bundle is not due while its result is unknown.
            for result in [None, None, Some(has_result)] {
                assert!(scanned.take_due(found(3), |_| result).is_empty());
            }
            assert_eq!(scanned.take_due(found(3), |_| None).len(), due);
        }
    }

    #[test]
    fn a_swarm_that_stays_unavailable_ends_the_attempts() {
        let mut scanned = ScanState::default();
        let mut attempts = 0;
        for _ in 0..20 {
            for path in scanned.take_due(found(1), |_| Some(false)) {
                attempts += 1;
                scanned.retry(&path);
            }
        }
        assert_eq!(attempts, ATTEMPTS_MAX);
    }
}
