//! Watches the bundle directory, for example on a USB stick, and deploys each bundle once by
//! running skep's own client.
//!
//! Invariants:
//! - A file is not deployed until it has stopped changing.
//! - The outcome is written to a result file beside the bundle (`app.skep.done` or
//!   `app.skep.failed`). While that file exists, the bundle is deployed again only if its content
//!   or the swarm differs. A stick can come back with a new bundle under an old name, or with a
//!   bundle that was superseded long ago.
//! - If the directory is read-only, the deployment is recorded in a swarm config, because the stick
//!   may next be plugged into another node.

use super::flags::Flags;
use super::node::Node;
use crate::backend::{Backend as _, Event, EventKind, Leadership};
use rustix::fs::{Access, access};
use skep_control::model::{ClusterId, Labels};
use skep_control::units::natural_key;
use skep_images::Digest;
use skep_images::bundle::Bundle;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// Poll interval. Polling is needed because a mount causes no file notification.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of directory entries to scan. A larger directory is not a bundle directory.
const FILES_MAX: usize = 1000;
const ENDING: &str = "skep";
const DONE: &str = "done";
const FAILED: &str = "failed";
/// Subdirectory of the data directory that holds the result files of bundles on read-only media.
const OWN_FOLDER: &str = "bundles";
/// Name prefix of the configs that record deployed bundles. Part of a digest follows it.
const NOTE: &str = "skep.bundle.";
const NOTE_DIGITS: usize = 32;
/// Separates the bundle's digest from the cluster ID in a heading line of a result file.
const IN_SWARM: &str = " in swarm ";
/// Maximum number of headings in one result file. The oldest are dropped.
const HEADINGS_MAX: usize = 200;
/// Maximum bytes read from a result file. This is enough for all headings.
const HEADINGS_BYTES_MAX: u64 = 64 << 10;

/// File size in bytes and modification time, which together identify a version of a file.
type Version = (u64, Option<SystemTime>);

/// Each bundle's version at the last scan, and whether that version has been handled.
#[derive(Default)]
struct Known(BTreeMap<PathBuf, (Version, bool)>);

/// A bundle file found by a scan.
struct Found {
    path: PathBuf,
    version: Version,
}

impl Known {
    /// Returns the bundles to deploy: those unchanged since the last scan and not yet handled.
    /// `is_told` returns whether a bundle has a recorded result, or `None` if that is unknown and
    /// must be checked again in the next scan.
    fn due(&mut self, found: Vec<Found>, is_told: impl Fn(&Path) -> Option<bool>) -> Vec<PathBuf> {
        let mut known = BTreeMap::new();
        let mut due = Vec::new();
        for Found { path, version } in found {
            let is_done = match self.0.get(&path) {
                // The file is new, or the agent has just started.
                None => {
                    let Some(is_told) = is_told(&path) else {
                        continue;
                    };
                    is_told
                }
                Some((before, is_done)) if *before == version => {
                    if !is_done {
                        due.push(path.clone());
                    }
                    true
                }
                Some(_) => false,
            };
            known.insert(path, (version, is_done));
        }
        self.0 = known;
        due
    }
}

/// Starts polling the bundle directory, if one is configured, for as long as the agent runs.
pub(super) fn watch(flags: &Flags, node: &Node) {
    let Some(folder) = flags.bundle_dir.clone() else {
        return;
    };
    let hosts = flags.api_hosts();
    let Some(host) = hosts.into_iter().find(|host| host.starts_with("unix://")) else {
        log::error!("--bundle-dir needs an API at a unix:// address: add one with --host");
        return;
    };
    let client = Client {
        host,
        passphrase_file: flags.bundle_passphrase_file.clone(),
    };
    let own = flags.data_dir.join(OWN_FOLDER);
    crate::threads::spawn(look(folder, own, client, node.clone())).detach();
}

async fn look(folder: PathBuf, own: PathBuf, client: Client, node: Node) {
    let (mut known, mut known_in) = (Known::default(), None);
    loop {
        smol::Timer::after(LOOK_EVERY).await;
        // Without a swarm or a leader, for example just after a start, a valid bundle would fail to
        // deploy.
        let is_led = matches!(node.leader().await, Leadership::Here | Leadership::At(_));
        let swarm = node.view(|view| view.cluster_id().cloned()).await;
        let Some(swarm) = swarm.filter(|_| is_led) else {
            continue;
        };
        if known_in.as_ref() != Some(&swarm) {
            // The node has joined another swarm, so the cached results no longer apply.
            (known, known_in) = (Known::default(), Some(swarm.clone()));
        }
        let words = Words {
            own: own.clone(),
            swarm,
        };
        let (at, told, asked) = (folder.clone(), words.clone(), client.clone());
        let looked = crate::threads::unblock(move || {
            let is_told = |bundle: &Path| match told.is_told(bundle) {
                true => Some(true),
                false => match told.note(bundle, &told.heading(bundle)) {
                    Some(note) => asked.is_noted(&note),
                    None => Some(false),
                },
            };
            let due = known.due(bundles(&at), is_told);
            (known, due)
        });
        let (next, due) = looked.await;
        known = next;
        for path in due {
            let (bundle, client, words) = (path.clone(), client.clone(), words.clone());
            let said = crate::threads::unblock(move || {
                let heading = words.heading(&bundle);
                // Do this first: the stick may be removed during the deployment.
                let note = words.note(&bundle, &heading);
                let said = client.deploy(&bundle);
                words.leave(&bundle, &heading, &said);
                if let (Ok(_), Some(note)) = (&said, note) {
                    client.note(&note);
                }
                said
            });
            tell(&node, &path, said.await);
        }
    }
}

/// Lists the bundles in `folder` in natural name order, so that a stack's older bundles come first.
/// Returns an empty list if the directory does not exist.
fn bundles(folder: &Path) -> Vec<Found> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    let found = entries.take(FILES_MAX).filter_map(|entry| {
        let entry = entry.ok()?;
        let path = entry.path();
        // Do not follow symlinks: one on an untrusted stick could point to a host file.
        let about = entry.metadata().ok()?;
        // macOS writes `._NAME` beside each file, and FAT may hold a name in upper case.
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        let has_ending = path
            .extension()
            .is_some_and(|ending| ending.eq_ignore_ascii_case(ENDING));
        let is_one = about.is_file() && has_ending && !is_hidden;
        is_one.then(|| Found {
            version: (about.len(), about.modified().ok()),
            path,
        })
    });
    let mut found: Vec<Found> = found.collect();
    found.sort_by_cached_key(|it| natural_key(&it.path.with_extension("").to_string_lossy()));
    found
}

/// Settings for running skep's client as a subprocess.
#[derive(Clone)]
struct Client {
    host: String,
    passphrase_file: Option<PathBuf>,
}

impl Client {
    /// Runs `bundle deploy`. Returns its output, or its error text.
    fn deploy(&self, bundle: &Path) -> Result<String, String> {
        log::info!("deploying the bundle {}", bundle.display());
        let mut words = vec![OsStr::new("bundle"), OsStr::new("deploy")];
        if let Some(file) = &self.passphrase_file {
            words.extend([OsStr::new("--passphrase-file"), file.as_os_str()]);
        }
        words.push(bundle.as_os_str());
        self.run(&words, "")
    }

    /// Returns whether the swarm has a config for `note`, or `None` if the query fails. A failure
    /// must not cause a long superseded stack to be redeployed.
    fn is_noted(&self, note: &str) -> Option<bool> {
        let filter = format!("name={}", note_name(note));
        let words = ["config", "ls", "--quiet", "--filter", &filter].map(OsStr::new);
        let found = self.run(&words, "").ok()?;
        Some(!found.trim().is_empty())
    }

    /// Stores `note` permanently as a swarm config. A note is one line, because many may
    /// accumulate.
    fn note(&self, note: &str) {
        let name = note_name(note);
        let words = ["config", "create", &name, "-"].map(OsStr::new);
        if let Err(why) = self.run(&words, note) {
            log::warn!("other nodes may deploy this bundle again: {}", why.trim());
        }
    }

    /// Runs the client with the arguments `words`. `input` must be at most one line, because it is
    /// written to the pipe before the client starts reading.
    fn run(&self, words: &[&OsStr], input: &str) -> Result<String, String> {
        // This works even if the executable has been replaced on disk.
        let mut command = Command::new("/proc/self/exe");
        command.args(["-H", &self.host]).args(words);
        let ran = io::pipe().and_then(|(reader, mut writer)| {
            writer.write_all(input.as_bytes())?;
            drop(writer);
            command.stdin(reader).output()
        });
        let ran = ran.map_err(|e| format!("the client cannot be started: {e}"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match ran.status.success() {
            true => Ok(text(&ran.stdout)),
            false => Err(text(&ran.stderr)),
        }
    }
}

/// Reads and writes the result files of bundle deployments.
#[derive(Clone)]
struct Words {
    /// The fallback directory for result files that cannot be written beside their bundle.
    own: PathBuf,
    swarm: ClusterId,
}

impl Words {
    /// Returns whether a result file exists for this bundle's content in this swarm.
    fn is_told(&self, bundle: &Path) -> bool {
        let places = self.places(bundle);
        let words: Vec<PathBuf> = places.iter().flat_map(|place| words_of(place)).collect();
        if words.is_empty() {
            return false;
        }
        let heading = self.heading(bundle);
        words.iter().any(|word| {
            let headings = headings(word);
            // Older agents wrote no headings. Their result holds until the bundle changes.
            headings.contains(&heading) || headings.is_empty() && is_newer(word, bundle)
        })
    }

    /// Returns the heading line for a result file: the bundle's digest and the cluster ID.
    fn heading(&self, bundle: &Path) -> String {
        let digest = Bundle::open(bundle, &[]).and_then(|bundle| bundle.digest());
        let about = match digest {
            Ok(digest) => digest.to_string(),
            // Identify an unreadable bundle by its size: a truncated one may be completed later.
            Err(_) => {
                let size = fs::metadata(bundle).map_or(0, |about| about.len());
                format!("{size} bytes")
            }
        };
        format!("{about}{IN_SWARM}{}", self.swarm)
    }

    fn leave(&self, bundle: &Path, heading: &str, said: &Result<String, String>) {
        let [beside, own] = self.places(bundle);
        let about = heading.split(IN_SWARM).next();
        // Keep other swarms' headings for this bundle, because the stick may return to them.
        let is_same = |old: &str| old.split(IN_SWARM).next() == about;
        let left = put(&beside, heading, said, is_same).or_else(|_| {
            fs::create_dir_all(&self.own)?;
            // Keep all headings: here, bundles from different sticks share one name.
            put(&own, heading, said, |_| true)
        });
        if let Err(e) = left {
            log::warn!("no word can be left of {}: {e}", bundle.display());
        }
    }

    /// Returns the note that records the bundle in the swarm, or `None` if the bundle's directory
    /// is writable and can hold the result file.
    fn note(&self, bundle: &Path, heading: &str) -> Option<String> {
        if access(bundle.parent()?, Access::WRITE_OK).is_ok() {
            return None;
        }
        // The same content under another file name is a different stack.
        let name = bundle.file_name()?.to_string_lossy();
        Some(format!("{name} {heading}"))
    }

    /// Returns the base paths for result files: the bundle's path, and its name in the fallback
    /// directory.
    fn places(&self, bundle: &Path) -> [PathBuf; 2] {
        let own = self.own.join(bundle.file_name().unwrap_or_default());
        [bundle.to_owned(), own]
    }
}

/// Returns the name of the config that stores `note`.
fn note_name(note: &str) -> String {
    let hex = Digest::of(note.as_bytes()).hex();
    format!("{NOTE}{hex:.NOTE_DIGITS$}")
}

/// Returns the existing result files for a base path.
fn words_of(place: &Path) -> Vec<PathBuf> {
    let mut words = [DONE, FAILED].map(|ending| beside(place, ending)).to_vec();
    // Accept only regular files: an untrusted stick may hold anything under these names.
    words.retain(|word| fs::symlink_metadata(word).is_ok_and(|about| about.is_file()));
    words
}

/// Writes a result file that replaces any previous one. Keeps the old headings for which `stays`
/// returns true.
fn put(
    place: &Path,
    heading: &str,
    said: &Result<String, String>,
    stays: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut all = vec![heading.to_owned()];
    for word in words_of(place) {
        let old = headings(&word).into_iter();
        all.extend(old.filter(|old| old != heading && stays(old)));
    }
    all.truncate(HEADINGS_MAX);
    for ending in [DONE, FAILED] {
        // Remove first: a symlink with this name could point outside the directory.
        let _ = fs::remove_file(beside(place, ending));
    }
    let (ending, text) = match said {
        Ok(text) => (DONE, text),
        Err(text) => (FAILED, text),
    };
    let text = format!("{}\n\n{text}", all.join("\n"));
    fs::File::create_new(beside(place, ending))?.write_all(text.as_bytes())
}

/// Reads the leading lines of a result file, one per bundle and swarm that it applies to.
fn headings(word: &Path) -> Vec<String> {
    let mut start = Vec::new();
    let file = fs::File::open(word);
    let read = file.and_then(|file| file.take(HEADINGS_BYTES_MAX).read_to_end(&mut start));
    if read.is_err() {
        return Vec::new();
    }
    let start = String::from_utf8_lossy(&start);
    let lines = start.lines().take_while(|line| line.contains(IN_SWARM));
    lines.map(str::to_owned).collect()
}

/// Returns whether the bundle is unmodified since the result file `word` was written.
fn is_newer(word: &Path, bundle: &Path) -> bool {
    let changed = |path: &Path| fs::metadata(path).and_then(|about| about.modified()).ok();
    changed(word) >= changed(bundle)
}

/// Logs the result of a deployment and publishes it as an event.
fn tell(node: &Node, bundle: &Path, said: Result<String, String>) {
    let name = bundle.display().to_string();
    let mut attributes = Labels::from([("name".to_owned(), name.clone())]);
    let action = match said {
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
        time: crate::executor::now(),
    });
}

/// `app.skep` → `app.skep.done`.
fn beside(bundle: &Path, ending: &str) -> PathBuf {
    let mut name = bundle.as_os_str().to_owned();
    name.push(".");
    name.push(ending);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_is_due_once_when_it_has_stopped_growing() {
        let mut known = Known::default();
        let found = |size| {
            let path = PathBuf::from("app.skep");
            let version = (size, None);
            vec![Found { path, version }]
        };
        let mut look = |size, is_told| known.due(found(size), |_| Some(is_told)).len();
        let looks = [(1, false), (2, false), (2, false), (2, true), (2, false)];
        assert_eq!(looks.map(|(size, told)| look(size, told)), [0, 0, 1, 0, 0]);
        // A changed file under the same name is due, regardless of the old result.
        assert_eq!([look(3, true), look(3, true), look(3, true)], [0, 1, 0]);
        // The stick is removed and reinserted, with the same bundle and then with another.
        for (is_told, due) in [(true, 0), (false, 1)] {
            assert!(known.due(Vec::new(), |_| None).is_empty());
            // The bundle is not due while its result is unknown.
            for says in [None, None, Some(is_told)] {
                assert!(known.due(found(3), |_| says).is_empty());
            }
            assert_eq!(known.due(found(3), |_| None).len(), due);
        }
    }

    /// A temporary directory that stands in for a USB stick. It is removed on drop.
    struct Stick(PathBuf);

    impl Stick {
        fn new(name: &str) -> Self {
            let folder = format!("skep-stick-{name}-{}", std::process::id());
            let folder = std::env::temp_dir().join(folder);
            fs::create_dir(&folder).unwrap();
            Self(folder)
        }

        fn words(&self, swarm: &str) -> Words {
            Words {
                own: self.0.join("own"),
                swarm: swarm.into(),
            }
        }

        /// Writes an invalid bundle, which is identified by its size.
        fn put(&self, content: &str) -> PathBuf {
            let bundle = self.0.join("app.skep");
            fs::write(&bundle, content).unwrap();
            bundle
        }
    }

    impl Drop for Stick {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn deploy(words: &Words, bundle: &Path) {
        assert!(!words.is_told(bundle));
        words.leave(bundle, &words.heading(bundle), &Ok("done\n".into()));
        assert!(words.is_told(bundle));
    }

    #[test]
    fn bundles_are_listed_in_natural_name_order() {
        let stick = Stick::new("numbers");
        let folder = &stick.0;
        let names = ["a.skep", "a.1.skep", "a.2.skep", "a.10.skep"];
        for name in [names[2], names[3], names[0], names[1]] {
            fs::write(folder.join(name), "").unwrap();
        }
        let found = bundles(folder).into_iter().map(|it| it.path);
        assert_eq!(found.collect::<Vec<_>>(), names.map(|it| folder.join(it)));
    }

    #[test]
    fn a_stick_returning_from_another_swarm_is_not_redeployed() {
        let stick = Stick::new("round");
        let (here, there) = (stick.words("here"), stick.words("there"));
        let bundle = stick.put("1");
        deploy(&here, &bundle);
        deploy(&there, &bundle);
        assert!(here.is_told(&bundle));
        // Replacing the bundle and then restoring it is deliberate, so both are deployed.
        for content in ["22", "1"] {
            deploy(&here, &stick.put(content));
        }
        assert!(!there.is_told(&bundle));
    }

    #[test]
    fn distinguishes_same_named_bundles_on_read_only_sticks() {
        let stick = Stick::new("read-only");
        let here = stick.words("here");
        // A directory with the result file's name makes the write fail.
        fs::create_dir(beside(&stick.put("1"), DONE)).unwrap();
        for content in ["1", "22"] {
            deploy(&here, &stick.put(content));
        }
        assert!(here.is_told(&stick.put("1")));
    }

    #[test]
    fn result_file_without_headings_holds_until_the_bundle_changes() {
        let stick = Stick::new("older");
        let (here, bundle) = (stick.words("here"), stick.put("1"));
        fs::write(beside(&bundle, DONE), "Creating service app_web\n").unwrap();
        assert!(here.is_told(&bundle));
        let file = fs::File::options().write(true).open(&bundle).unwrap();
        let later = SystemTime::now() + Duration::from_secs(60);
        file.set_modified(later).unwrap();
        deploy(&here, &bundle);
    }
}
