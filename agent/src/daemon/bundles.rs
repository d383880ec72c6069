//! A folder where bundles appear, on a stick that somebody plugs in, say: each
//! is deployed once, by this program's own client.
//!
//! Invariant: a file is left alone until it has stopped growing; what became of
//! it lies beside it (`app.skep.done`, `app.skep.failed`), and as long as that
//! does, nothing happens again, unless the file is another one or the swarm is:
//! a stick goes round, and comes back with something new under an old name, or
//! with what has long been replaced by something newer. Where nothing can be
//! written beside it, the swarm remembers it, in a config: the stick may come to
//! another node.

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

/// Between two looks. A mount comes without any notice.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Files looked at: a folder with more is no folder of bundles.
const FILES_MAX: usize = 1000;
const ENDING: &str = "skep";
const DONE: &str = "done";
const FAILED: &str = "failed";
/// In the node's data, for word of bundles on read-only sticks.
const OWN_FOLDER: &str = "bundles";
/// Of the configs by which the swarm remembers bundles: what follows is of a digest.
const NOTE: &str = "skep.bundle.";
const NOTE_DIGITS: usize = 32;
/// In a heading, between the bundle and where it was deployed.
const IN_SWARM: &str = " in swarm ";
/// Headings of one word; of more the oldest are forgotten.
const HEADINGS_MAX: usize = 200;
/// Bytes of a word that are read: all headings fit.
const HEADINGS_BYTES_MAX: u64 = 64 << 10;

/// Bytes and time of change: what tells two versions of a file apart.
type Version = (u64, Option<SystemTime>);

/// What is known of the folder's bundles.
#[derive(Default)]
struct Known(BTreeMap<PathBuf, (Version, bool)>);

/// A bundle as it lies there.
struct Found {
    path: PathBuf,
    version: Version,
}

impl Known {
    /// Bundles whose turn it is: unchanged since the last look, and not dealt
    /// with as they are. `is_told`: there is word of what became of one; `None`: nobody
    /// can say now, so it is asked again.
    fn due(&mut self, found: Vec<Found>, is_told: impl Fn(&Path) -> Option<bool>) -> Vec<PathBuf> {
        let mut known = BTreeMap::new();
        let mut due = Vec::new();
        for Found { path, version } in found {
            let is_done = match self.0.get(&path) {
                // It has just come, or this agent has just started.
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

/// Looks into the folder for as long as the agent runs, if there is one.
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
        // Before there is a swarm, or just after a start, nobody takes a stack, and
        // that is no bundle's fault.
        let is_led = matches!(node.leader().await, Leadership::Here | Leadership::At(_));
        let swarm = node.view(|view| view.cluster_id().cloned()).await;
        let Some(swarm) = swarm.filter(|_| is_led) else {
            continue;
        };
        if known_in.as_ref() != Some(&swarm) {
            // The node has joined another one, where none of them was deployed.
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
                // While the stick is there for sure.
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

/// The bundles that lie there now, a stack's older ones first as their names have
/// them; none, if the folder is not there.
fn bundles(folder: &Path) -> Vec<Found> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    let found = entries.take(FILES_MAX).filter_map(|entry| {
        let entry = entry.ok()?;
        let path = entry.path();
        // Of the entry itself: a link on a foreign stick leads into this machine.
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

/// How the client is called.
#[derive(Clone)]
struct Client {
    host: String,
    passphrase_file: Option<PathBuf>,
}

impl Client {
    /// What it said, or why it failed.
    fn deploy(&self, bundle: &Path) -> Result<String, String> {
        log::info!("deploying the bundle {}", bundle.display());
        let mut words = vec![OsStr::new("bundle"), OsStr::new("deploy")];
        if let Some(file) = &self.passphrase_file {
            words.extend([OsStr::new("--passphrase-file"), file.as_os_str()]);
        }
        words.push(bundle.as_os_str());
        self.run(&words, "")
    }

    /// The swarm has that note. `None`: it does not answer, which must not bring back
    /// a stack that was replaced long ago.
    fn is_noted(&self, note: &str) -> Option<bool> {
        let filter = format!("name={}", note_name(note));
        let words = ["config", "ls", "--quiet", "--filter", &filter].map(OsStr::new);
        let found = self.run(&words, "").ok()?;
        Some(!found.trim().is_empty())
    }

    /// Has the swarm keep a note for good: a line, as there may be many in time.
    fn note(&self, note: &str) {
        let name = note_name(note);
        let words = ["config", "create", &name, "-"].map(OsStr::new);
        if let Err(why) = self.run(&words, note) {
            log::warn!("other nodes may deploy this bundle again: {}", why.trim());
        }
    }

    /// `input` is a line at most: nobody reads it before all of it is written.
    fn run(&self, words: &[&OsStr], input: &str) -> Result<String, String> {
        // Also when the program's file was replaced since.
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

/// Word of what became of bundles.
#[derive(Clone)]
struct Words {
    /// Where it is left if nothing can be written beside a bundle.
    own: PathBuf,
    swarm: ClusterId,
}

impl Words {
    /// There is word of this very bundle in this very swarm.
    fn is_told(&self, bundle: &Path) -> bool {
        let places = self.places(bundle);
        let words: Vec<PathBuf> = places.iter().flat_map(|place| words_of(place)).collect();
        if words.is_empty() {
            return false;
        }
        let heading = self.heading(bundle);
        words.iter().any(|word| {
            let headings = headings(word);
            // An older agent left none: its word is of what lay there then.
            headings.contains(&heading) || headings.is_empty() && is_newer(word, bundle)
        })
    }

    /// What word of a bundle begins with: its digest, and where it was deployed.
    fn heading(&self, bundle: &Path) -> String {
        let digest = Bundle::open(bundle, &[]).and_then(|bundle| bundle.digest());
        let about = match digest {
            Ok(digest) => digest.to_string(),
            // One that was cut off may come again, and whole.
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
        // Other swarms have this bundle, too, and the stick may come round again.
        let is_same = |old: &str| old.split(IN_SWARM).next() == about;
        let left = put(&beside, heading, said, is_same).or_else(|_| {
            fs::create_dir_all(&self.own)?;
            // Here one name stands for many sticks.
            put(&own, heading, said, |_| true)
        });
        if let Err(e) = left {
            log::warn!("no word can be left of {}: {e}", bundle.display());
        }
    }

    /// What the swarm remembers of a bundle; `None`: word of it can lie beside it.
    fn note(&self, bundle: &Path, heading: &str) -> Option<String> {
        if access(bundle.parent()?, Access::WRITE_OK).is_ok() {
            return None;
        }
        // Under another name it is another stack.
        let name = bundle.file_name()?.to_string_lossy();
        Some(format!("{name} {heading}"))
    }

    /// What word is left beside: the bundle, and its name in the node's own folder.
    fn places(&self, bundle: &Path) -> [PathBuf; 2] {
        let own = self.own.join(bundle.file_name().unwrap_or_default());
        [bundle.to_owned(), own]
    }
}

/// The config that has a note.
fn note_name(note: &str) -> String {
    let hex = Digest::of(note.as_bytes()).hex();
    format!("{NOTE}{hex:.NOTE_DIGITS$}")
}

/// The words beside a place.
fn words_of(place: &Path) -> Vec<PathBuf> {
    let mut words = [DONE, FAILED].map(|ending| beside(place, ending)).to_vec();
    // On a foreign stick anything may have such a name.
    words.retain(|word| fs::symlink_metadata(word).is_ok_and(|about| about.is_file()));
    words
}

/// Leaves word instead of what was said before; of that, the headings that `stays`
/// is for are kept.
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
        // A link that lies there would lead out of the folder.
        let _ = fs::remove_file(beside(place, ending));
    }
    let (ending, text) = match said {
        Ok(text) => (DONE, text),
        Err(text) => (FAILED, text),
    };
    let text = format!("{}\n\n{text}", all.join("\n"));
    fs::File::create_new(beside(place, ending))?.write_all(text.as_bytes())
}

/// What a word begins with: a line for each bundle and swarm that it is of.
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

/// A bundle has not changed since there is word of it.
fn is_newer(word: &Path, bundle: &Path) -> bool {
    let changed = |path: &Path| fs::metadata(path).and_then(|about| about.modified()).ok();
    changed(word) >= changed(bundle)
}

/// Tells it in the log, and among the events.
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
        // Another file under the same name, whatever was said of the old one.
        assert_eq!([look(3, true), look(3, true), look(3, true)], [0, 1, 0]);
        // Away, and back: the same, and then another one.
        for (is_told, due) in [(true, 0), (false, 1)] {
            assert!(known.due(Vec::new(), |_| None).is_empty());
            // As long as nobody can say what became of it, it waits.
            for says in [None, None, Some(is_told)] {
                assert!(known.due(found(3), |_| says).is_empty());
            }
            assert_eq!(known.due(found(3), |_| None).len(), due);
        }
    }

    /// A stick that goes when it is dropped.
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

        /// What is no bundle is known by its size.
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
    fn a_stacks_bundles_have_their_turn_by_their_numbers() {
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
    fn a_stick_that_comes_round_again_brings_nothing_old() {
        let stick = Stick::new("round");
        let (here, there) = (stick.words("here"), stick.words("there"));
        let bundle = stick.put("1");
        deploy(&here, &bundle);
        deploy(&there, &bundle);
        assert!(here.is_told(&bundle));
        // Something else under that name, and the first again: somebody wants it.
        for content in ["22", "1"] {
            deploy(&here, &stick.put(content));
        }
        assert!(!there.is_told(&bundle));
    }

    #[test]
    fn read_only_sticks_with_one_name_are_told_apart() {
        let stick = Stick::new("read-only");
        let here = stick.words("here");
        // No word can be left where a folder lies.
        fs::create_dir(beside(&stick.put("1"), DONE)).unwrap();
        for content in ["1", "22"] {
            deploy(&here, &stick.put(content));
        }
        assert!(here.is_told(&stick.put("1")));
    }

    #[test]
    fn word_that_an_older_agent_left_holds_until_the_bundle_changes() {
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
