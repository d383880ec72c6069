//! Watches the bundle directory, for example on a USB stick, and deploys each bundle once by
//! running skep's own client. `usb_stick` shares the client and the result files.
//!
//! Invariants:
//! - A file is not deployed until it has stopped changing.
//! - The outcome of its rollout is written to a result file beside the bundle (`app.skep.done` or
//!   `app.skep.failed`). While that file exists, the bundle is deployed again only if its content
//!   or the swarm differs. A stick can come back with a new bundle under an old name, or with a
//!   bundle that was superseded long ago.
//! - If the directory is read-only, the deployment is recorded in a swarm config, because the stick
//!   may next be plugged into another node.

use super::backend::Node;
use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};
use skep_backend::{Backend as _, Event, EventKind, Leadership};
use skep_cli::MARKER_PREFIX;
use skep_control::format::units::natural_key;
use skep_control::model::{ClusterId, Labels};
use skep_images::Digest;
use skep_images::bundle::Bundle;
use skep_provision::flags::Flags;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// Poll interval. Polling is needed because a mount causes no file notification.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of directory entries to scan. A larger directory is not a bundle directory.
const FILES_MAX: usize = 1000;
const DONE: &str = "done";
const FAILED: &str = "failed";
/// Subdirectory of the data directory that holds the result files of bundles on read-only media.
const FALLBACK_DIR: &str = "bundles";
/// Digits of a digest in the name of a config that records a deployed bundle.
const MARKER_DIGITS: usize = 32;
/// Separates the bundle's digest from the cluster ID in a heading line of a result file.
const IN_SWARM: &str = " in swarm ";
/// Maximum number of headings in one result file. The oldest are dropped.
const HEADINGS_MAX: usize = 200;
/// Maximum bytes read from a result file. This is enough for all headings.
const HEADINGS_BYTES_MAX: u64 = 64 << 10;

/// File size in bytes and modification time, which together identify a version of a file.
type FileVersion = (u64, Option<SystemTime>);

/// Each bundle's version at the last scan, and whether that version has been handled.
#[derive(Default)]
struct ScanState {
    files: BTreeMap<PathBuf, (FileVersion, bool)>,
}

/// A bundle file found by a scan.
pub(super) struct BundleFile {
    pub(super) path: PathBuf,
    version: FileVersion,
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
        let mut scanned = BTreeMap::new();
        let mut due = Vec::new();
        for BundleFile { path, version } in found {
            let is_done = match self.files.get(&path) {
                // The file is new, or the agent has just started.
                None => {
                    let Some(has_result) = has_result(&path) else {
                        continue;
                    };
                    has_result
                }
                Some((before, is_done)) if *before == version => {
                    if !is_done {
                        due.push(path.clone());
                    }
                    true
                }
                Some(_) => false,
            };
            scanned.insert(path, (version, is_done));
        }
        self.files = scanned;
        due
    }
}

/// Starts polling the bundle directory, if one is configured, for as long as the agent runs.
pub(super) fn watch(flags: &Flags, node: &Node) {
    let Some(dir) = flags.bundle_dir.clone() else {
        return;
    };
    let Some(client) = Client::new(flags) else {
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
    skep_base::threads::spawn(poll(dir, fallback_dir, client, node.clone())).detach();
}

async fn poll(dir: PathBuf, fallback_dir: PathBuf, client: Client, node: Node) {
    let mut scanned = ScanState::default();
    let mut scanned_swarm = None;
    loop {
        smol::Timer::after(POLL_INTERVAL).await;
        // Without a swarm or a leader, for example just after a start, a valid bundle would fail to
        // deploy.
        let has_leader = matches!(
            node.leader().await,
            Leadership::Local | Leadership::Remote(_)
        );
        let swarm = node.view(|view| view.cluster_id().cloned()).await;
        let Some(swarm) = swarm.filter(|_| has_leader) else {
            continue;
        };
        if scanned_swarm.as_ref() != Some(&swarm) {
            // The node has joined another swarm, so the cached results no longer apply.
            scanned = ScanState::default();
            scanned_swarm = Some(swarm.clone());
        }
        let results = ResultFiles {
            fallback_dir: fallback_dir.clone(),
            swarm,
        };
        let scan_dir = dir.clone();
        let recorded = results.clone();
        let querier = client.clone();
        let scan = skep_base::threads::unblock(move || {
            let has_result = |bundle: &Path| match recorded.has_result(bundle) {
                true => Some(true),
                false => match recorded.marker(bundle, &recorded.heading(bundle)) {
                    Some(marker) => querier.has_marker(&marker).ok(),
                    None => Some(false),
                },
            };
            let due = scanned.take_due(list_bundles(&scan_dir), has_result);
            (scanned, due)
        });
        let (next, due) = scan.await;
        scanned = next;
        for path in due {
            let bundle = path.clone();
            let client = client.clone();
            let results = results.clone();
            let outcome = skep_base::threads::unblock(move || {
                let heading = results.heading(&bundle);
                // Do this first: the stick may be removed during the deployment.
                let marker = results.marker(&bundle, &heading);
                let outcome = client.deploy_signed(&bundle, &[]);
                results.record(&bundle, &heading, &outcome);
                if let Ok(_) = &outcome
                    && let Some(marker) = marker
                {
                    client.create_marker(&marker);
                }
                outcome
            });
            report(&node, &path, outcome.await);
        }
    }
}

/// Lists the bundles in `dir` in natural name order, so that a stack's older bundles come first.
/// Returns an empty list if the directory does not exist.
pub(super) fn list_bundles(dir: &Path) -> Vec<BundleFile> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let found = entries.take(FILES_MAX).filter_map(|entry| {
        let entry = entry.ok()?;
        let path = entry.path();
        // Do not follow symlinks: one on an untrusted stick could point to a host file.
        let metadata = entry.metadata().ok()?;
        let is_bundle = metadata.is_file() && skep_provision::is_bundle_name(&path);
        is_bundle.then(|| BundleFile {
            version: (metadata.len(), metadata.modified().ok()),
            path,
        })
    });
    let mut found: Vec<BundleFile> = found.collect();
    found.sort_by_cached_key(|file| natural_key(&file.path.with_extension("").to_string_lossy()));
    found
}

/// Settings for running skep's client as a subprocess.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Client {
    pub(super) host: String,
    pub(super) passphrase_file: Option<PathBuf>,
}

impl Client {
    /// Returns `None` if the agent serves no Unix socket.
    pub(super) fn new(flags: &Flags) -> Option<Self> {
        let mut hosts = flags.api_hosts().into_iter();
        Some(Self {
            host: hosts.find(|host| host.starts_with("unix://"))?,
            passphrase_file: flags.bundle_passphrase_file.clone(),
        })
    }

    /// Deploys a bundle and waits for the end of its rollout. If there are `keys`, the client reads
    /// only a bundle that one of them signed.
    pub(super) fn deploy_signed(&self, bundle: &Path, keys: &[String]) -> Result<String, String> {
        self.deploy(bundle, keys, "--detach=false")
    }

    /// Runs `bundle deploy`. Returns its output and then its warnings, or its error text.
    fn deploy(&self, bundle: &Path, keys: &[String], detach: &str) -> Result<String, String> {
        log::info!("deploying the bundle {}", bundle.display());
        let mut args = ["bundle", "deploy", detach].map(OsStr::new).to_vec();
        if let Some(file) = &self.passphrase_file {
            args.extend([OsStr::new("--passphrase-file"), file.as_os_str()]);
        }
        for key in keys {
            args.extend(["--key", key].map(OsStr::new));
        }
        args.push(bundle.as_os_str());
        let (output, warnings) = self.run(&args, "")?;
        Ok(output + &warnings)
    }

    /// Returns whether the swarm has a config for the deployment marker `marker`. A failed query
    /// must not cause a long superseded stack to be redeployed.
    pub(super) fn has_marker(&self, marker: &str) -> Result<bool, String> {
        let name = marker_name(marker);
        if let Some(exists) = skep_cli::query_marker(self.host.trim_start_matches("unix://"), &name)
        {
            return Ok(exists);
        }
        let filter = format!("name={name}");
        let args = ["config", "ls", "--quiet", "--filter", &filter].map(OsStr::new);
        Ok(!self.run(&args, "")?.0.trim().is_empty())
    }

    /// Stores `marker` permanently as a swarm config. A marker is one line, because many may
    /// accumulate.
    pub(super) fn create_marker(&self, marker: &str) {
        let name = marker_name(marker);
        let args = ["config", "create", &name, "-"].map(OsStr::new);
        // The leader has created the marker of a bundle that it deployed for a restricted worker.
        if let Err(error) = self.run(&args, marker)
            && self.has_marker(marker) != Ok(true)
        {
            log::warn!("other nodes may deploy this bundle again: {}", error.trim());
        }
    }

    /// Runs the client with the arguments `args`. `input` must be at most one line, because it is
    /// written to the pipe before the client starts reading. Returns its stdout and stderr.
    pub(super) fn run(&self, args: &[&OsStr], input: &str) -> Result<(String, String), String> {
        // This works even if the executable has been replaced on disk.
        let mut command = Command::new("/proc/self/exe");
        command.args(["-H", &self.host]).args(args);
        let output = io::pipe().and_then(|(reader, mut writer)| {
            writer.write_all(input.as_bytes())?;
            drop(writer);
            command.stdin(reader).output()
        });
        let output = output.map_err(|e| format!("the client cannot be started: {e}"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match output.status.success() {
            true => Ok((text(&output.stdout), text(&output.stderr))),
            false => Err(text(&output.stderr)),
        }
    }
}

/// Reads and writes the result files of bundle deployments.
#[derive(Clone)]
struct ResultFiles {
    /// The fallback directory for result files that cannot be written beside their bundle.
    fallback_dir: PathBuf,
    swarm: ClusterId,
}

impl ResultFiles {
    /// Returns whether a result file exists for this bundle's content in this swarm.
    fn has_result(&self, bundle: &Path) -> bool {
        let bases = self.base_paths(bundle);
        let files: Vec<PathBuf> = bases.iter().flat_map(|base| result_files(base)).collect();
        if files.is_empty() {
            return false;
        }
        let heading = self.heading(bundle);
        files.iter().any(|path| {
            let headings = read_headings(path);
            // Older agents wrote no headings. Their result holds until the bundle changes.
            headings.contains(&heading) || headings.is_empty() && is_newer(path, bundle)
        })
    }

    fn heading(&self, bundle: &Path) -> String {
        heading_for(bundle, &self.swarm)
    }

    fn record(&self, bundle: &Path, heading: &str, outcome: &Result<String, String>) {
        let [beside, fallback_dir] = self.base_paths(bundle);
        let id = heading.split(IN_SWARM).next();
        // Keep other swarms' headings for this bundle, because the stick may return to them.
        let is_same = |old: &str| old.split(IN_SWARM).next() == id;
        let written = write_result(&beside, heading, outcome, is_same).or_else(|_| {
            fs::create_dir_all(&self.fallback_dir)?;
            // Keep all headings: here, bundles from different sticks share one name.
            write_result(&fallback_dir, heading, outcome, |_| true)
        });
        if let Err(e) = written {
            log::warn!(
                "failed to write the result file for {}: {e}",
                bundle.display()
            );
        }
    }

    /// Returns the marker that records the bundle in the swarm, or `None` if the bundle's directory
    /// is writable and can hold the result file.
    fn marker(&self, bundle: &Path, heading: &str) -> Option<String> {
        if access(bundle.parent()?, Access::WRITE_OK).is_ok() {
            return None;
        }
        Some(marker_for(bundle, heading))
    }

    /// Returns the base paths for result files: the bundle's path, and its name in the fallback
    /// directory.
    fn base_paths(&self, bundle: &Path) -> [PathBuf; 2] {
        let fallback_dir = self
            .fallback_dir
            .join(bundle.file_name().unwrap_or_default());
        [bundle.to_owned(), fallback_dir]
    }
}

/// Returns the heading line for a result file: the bundle's digest and the cluster ID.
pub(super) fn heading_for(bundle: &Path, swarm: &ClusterId) -> String {
    let digest = Bundle::open(bundle, &[]).and_then(|bundle| bundle.digest());
    let id = match digest {
        Ok(digest) => digest.to_string(),
        // Identify an unreadable bundle by its size: a truncated one may be completed later.
        Err(_) => {
            let size = fs::metadata(bundle).map_or(0, |id| id.len());
            format!("{size} bytes")
        }
    };
    format!("{id}{IN_SWARM}{swarm}")
}

/// Returns the line that records a bundle's deployment in the swarm.
pub(super) fn marker_for(bundle: &Path, heading: &str) -> String {
    // The same content under another file name is a different stack.
    let name = bundle.file_name().unwrap_or_default().to_string_lossy();
    format!("{name} {heading}")
}

/// Returns whether a `.done` file beside the bundle has this heading.
pub(super) fn has_done_file(bundle: &Path, heading: &str) -> bool {
    let done = with_suffix(bundle, DONE);
    result_files(bundle).contains(&done) && read_headings(&done).iter().any(|line| line == heading)
}

/// Returns the name of the config that stores `marker`.
fn marker_name(marker: &str) -> String {
    let hex = Digest::of(marker.as_bytes()).hex();
    format!("{MARKER_PREFIX}{hex:.MARKER_DIGITS$}")
}

/// Returns the existing result files for a base path.
fn result_files(base: &Path) -> Vec<PathBuf> {
    let mut files = [DONE, FAILED]
        .map(|extension| with_suffix(base, extension))
        .to_vec();
    // Accept only regular files: an untrusted stick may hold anything under these names.
    files.retain(|path| fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file()));
    files
}

/// Writes a result file that replaces any previous one. Keeps the old headings for which `retain`
/// returns true.
pub(super) fn write_result(
    base: &Path,
    heading: &str,
    outcome: &Result<String, String>,
    retain: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut all = vec![heading.to_owned()];
    for path in result_files(base) {
        let old = read_headings(&path).into_iter();
        all.extend(old.filter(|old| old != heading && retain(old)));
    }
    all.truncate(HEADINGS_MAX);
    for extension in [DONE, FAILED] {
        // Remove first: a symlink with this name could point outside the directory.
        let _ = fs::remove_file(with_suffix(base, extension));
    }
    let (extension, text) = match outcome {
        Ok(text) => (DONE, text),
        Err(text) => (FAILED, text),
    };
    let text = format!("{}\n\n{text}", all.join("\n"));
    let mut file = fs::File::create_new(with_suffix(base, extension))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Reads the leading lines of a result file, one per bundle and swarm that it applies to.
fn read_headings(path: &Path) -> Vec<String> {
    let mut start = Vec::new();
    let file = fs::File::open(path);
    let read = file.and_then(|file| file.take(HEADINGS_BYTES_MAX).read_to_end(&mut start));
    if read.is_err() {
        return Vec::new();
    }
    let start = String::from_utf8_lossy(&start);
    let lines = start.lines().take_while(|line| line.contains(IN_SWARM));
    lines.map(str::to_owned).collect()
}

/// Returns whether the bundle is unmodified since the result file `result_file` was written.
fn is_newer(result_file: &Path, bundle: &Path) -> bool {
    let changed = |path: &Path| {
        fs::metadata(path)
            .and_then(|metadata| metadata.modified())
            .ok()
    };
    changed(result_file) >= changed(bundle)
}

/// Logs the result of a deployment and publishes it as an event.
fn report(node: &Node, bundle: &Path, outcome: Result<String, String>) {
    let name = bundle.display().to_string();
    let mut attributes = Labels::from([("name".to_owned(), name.clone())]);
    let action = match outcome {
        Ok(_) => {
            log::info!("the bundle {name} is deployed");
            "deploy"
        }
        Err(text) => {
            log::error!("the bundle {name}: {}", text.trim());
            attributes.insert("error".into(), text.trim().into());
            "fail"
        }
    };
    node.publish(Event {
        kind: EventKind::Bundle,
        action: action.into(),
        id: name,
        attributes,
        swarm: false,
        time: skep_executor::now(),
    });
}

/// `app.skep` → `app.skep.done`.
fn with_suffix(bundle: &Path, extension: &str) -> PathBuf {
    let mut name = bundle.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}

/// Returns the paths of the bundles in `dir`, in the order of deployment.
pub(super) fn bundles_in(dir: &Path) -> Vec<PathBuf> {
    let found = list_bundles(dir).into_iter();
    found.map(|file| file.path).collect()
}

/// Deploys one bundle through the API at `host`, and reports the outcome. Does not wait for its
/// rollout, and writes no result file.
pub(super) async fn deploy_now(
    node: &Node,
    host: String,
    bundle: &Path,
    passphrase_file: Option<PathBuf>,
) -> Result<String, String> {
    let client = Client {
        host,
        passphrase_file,
    };
    let path = bundle.to_owned();
    let outcome = skep_base::threads::unblock(move || client.deploy(&path, &[], "--detach")).await;
    report(node, bundle, outcome.clone());
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_is_due_once_when_it_has_stopped_growing() {
        let mut scanned = ScanState::default();
        let found = |size| {
            let path = PathBuf::from("app.skep");
            let version = (size, None);
            vec![BundleFile { path, version }]
        };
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

    /// A temporary directory that stands in for a USB stick. It is removed on drop.
    struct Stick {
        path: PathBuf,
    }

    impl Stick {
        fn new(name: &str) -> Self {
            let dir = format!("skep-stick-{name}-{}", std::process::id());
            let dir = std::env::temp_dir().join(dir);
            fs::create_dir(&dir).unwrap();
            Self { path: dir }
        }

        fn results(&self, swarm: &str) -> ResultFiles {
            ResultFiles {
                fallback_dir: self.path.join("own"),
                swarm: swarm.into(),
            }
        }

        /// Writes an invalid bundle, which is identified by its size.
        fn write_bundle(&self, content: &str) -> PathBuf {
            let bundle = self.path.join("app.skep");
            fs::write(&bundle, content).unwrap();
            bundle
        }
    }

    impl Drop for Stick {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.path);
        }
    }

    fn deploy(results: &ResultFiles, bundle: &Path) {
        assert!(!results.has_result(bundle));
        results.record(bundle, &results.heading(bundle), &Ok("done\n".into()));
        assert!(results.has_result(bundle));
    }

    #[test]
    fn bundles_are_listed_in_natural_name_order() {
        let stick = Stick::new("numbers");
        let dir = &stick.path;
        let names = ["a.skep", "a.1.skep", "a.2.skep", "a.10.skep"];
        for name in [names[2], names[3], names[0], names[1]] {
            fs::write(dir.join(name), "").unwrap();
        }
        let found = list_bundles(dir).into_iter().map(|file| file.path);
        assert_eq!(found.collect::<Vec<_>>(), names.map(|file| dir.join(file)));
    }

    #[test]
    fn a_stick_returning_from_another_swarm_is_not_redeployed() {
        let stick = Stick::new("round");
        let here = stick.results("here");
        let there = stick.results("there");
        let bundle = stick.write_bundle("1");
        deploy(&here, &bundle);
        deploy(&there, &bundle);
        assert!(here.has_result(&bundle));
        // Replacing the bundle and then restoring it is deliberate, so both are deployed.
        for content in ["22", "1"] {
            deploy(&here, &stick.write_bundle(content));
        }
        assert!(!there.has_result(&bundle));
    }

    #[test]
    fn distinguishes_same_named_bundles_on_read_only_sticks() {
        let stick = Stick::new("read-only");
        let here = stick.results("here");
        // A directory with the result file's name makes the write fail.
        fs::create_dir(with_suffix(&stick.write_bundle("1"), DONE)).unwrap();
        for content in ["1", "22"] {
            deploy(&here, &stick.write_bundle(content));
        }
        assert!(here.has_result(&stick.write_bundle("1")));
    }

    #[test]
    fn result_file_without_headings_holds_until_the_bundle_changes() {
        let stick = Stick::new("older");
        let here = stick.results("here");
        let bundle = stick.write_bundle("1");
        fs::write(with_suffix(&bundle, DONE), "Creating service app_web\n").unwrap();
        assert!(here.has_result(&bundle));
        let file = fs::File::options().write(true).open(&bundle).unwrap();
        let later = SystemTime::now() + Duration::from_secs(60);
        file.set_modified(later).unwrap();
        deploy(&here, &bundle);
    }
}
