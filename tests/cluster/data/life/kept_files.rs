//! The second law: nothing is destroyed unless a command that says so has named it.
//!
//! Every file has a content of its own, so it is recognised under any name and in any place.
//!
//! Invariant: the law forgets a file only for a reason that the owner knows of.

use super::naming::names;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

const CONTENT_PREFIX: &str = "the only copy of file ";
const CONTENT_BYTES_MAX: u64 = 64;
/// The commands that say that they remove volumes.
const REMOVING_VOLUMES: [&str; 3] = ["volume rm", "volume prune", "system prune"];
/// Those that say that they replace or remove containers, and so what was written into them.
const REPLACING_CONTAINERS: [&str; 4] = ["compose up", "compose down", "rollback", "restore"];

/// What has a copy of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Volume(String),
    /// Any other place on a card or a disk.
    Path(String),
    Backup(String),
    /// A place that keeps files for a stated time, such as a restore point.
    Retention,
}

/// The holders of each file, by its content.
pub(super) type Copies = BTreeMap<String, BTreeSet<Holder>>;

/// Calls `found` with the path and the content of each of the life's files below `directory`.
pub(super) fn search(directory: &Path, found: &mut impl FnMut(&Path, String)) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        // An image is a release, which goes with the history. It keeps nobody's data.
        if metadata.is_dir() && entry.file_name() != "images" && entry.file_name() != "layers" {
            search(&entry.path(), found);
        } else if metadata.is_file() && metadata.len() <= CONTENT_BYTES_MAX {
            let content = fs::read_to_string(entry.path()).unwrap_or_default();
            if content.starts_with(CONTENT_PREFIX) {
                found(&entry.path(), content.trim().to_owned());
            }
        }
    }
}

struct File {
    path: String,
    is_in_container: bool,
    /// Where the last audit found it.
    holders: BTreeSet<Holder>,
}

/// A command that says that it removes volumes.
struct Removal {
    line: String,
    output: String,
}

impl Removal {
    fn has_named(&self, holder: &Holder) -> bool {
        let Holder::Volume(volume) = holder else {
            return false;
        };
        // The owner knows a directory of the project by its path, and not as a volume.
        let known_as = match volume.split_once("_skep-project.") {
            Some((_, directory)) if !directory.contains('.') => format!("./{directory}"),
            _ => volume.clone(),
        };
        names(&self.line, volume) || names(&self.output, &known_as)
    }
}

/// The files that must still exist.
#[derive(Default)]
pub(super) struct Files {
    by_content: BTreeMap<String, File>,
    /// Since the last audit.
    removals: Vec<Removal>,
    contents_made: usize,
}

impl Files {
    pub(super) fn new_content(&mut self) -> String {
        self.contents_made += 1;
        format!("{CONTENT_PREFIX}{}", self.contents_made)
    }

    pub(super) fn add(&mut self, content: String, path: String, is_in_container: bool) {
        let file = File {
            path,
            is_in_container,
            holders: BTreeSet::new(),
        };
        self.by_content.insert(content, file);
    }

    pub(super) fn removed_by_writer(&mut self, content: &str) {
        self.by_content.remove(content);
    }

    /// Takes note of a command that the owner has run.
    pub(super) fn hear(&mut self, line: &str, output: &str) {
        let line = &line.replace(" -p shop", "");
        let is_among = |commands: &[&str]| commands.iter().any(|command| names(line, command));
        if is_among(&REPLACING_CONTAINERS) {
            self.by_content.retain(|_, file| !file.is_in_container);
        }
        if is_among(&REMOVING_VOLUMES) {
            self.removals.push(Removal {
                line: line.clone(),
                output: output.into(),
            });
        }
    }

    /// Forgets the files that only a card had which has just died.
    pub(super) fn bury(&mut self, left: &Copies) {
        self.by_content
            .retain(|content, _| left.contains_key(content));
    }

    pub(super) fn are_all_in(&self, copies: &Copies) -> bool {
        let mut contents = self.by_content.keys();
        contents.all(|content| copies.contains_key(content))
    }

    /// Returns each file that is gone, although nothing was entitled to remove it.
    pub(super) fn audit(&mut self, copies: &Copies) -> Vec<String> {
        let removals = std::mem::take(&mut self.removals);
        let is_named = |holder: &Holder| removals.iter().any(|removal| removal.has_named(holder));
        let mut breaches = Vec::new();
        self.by_content.retain(|content, file| {
            let holders = copies.get(content).cloned().unwrap_or_default();
            let is_on_board =
                |holder: &Holder| matches!(holder, Holder::Volume(_) | Holder::Path(_));
            // The owner has given it up, so a later backup need not keep it either.
            if !holders.iter().any(is_on_board) && file.holders.iter().any(is_named) {
                return false;
            }
            if holders.is_empty() {
                breaches.push(format!(
                    "second law: {} ({content}) is gone, and was last in {:?}",
                    file.path, file.holders
                ));
            }
            file.holders = holders;
            file.holders
                .iter()
                .any(|holder| *holder != Holder::Retention)
        });
        breaches
    }
}

#[test]
fn a_file_may_go_only_if_a_command_that_removes_has_named_its_holder() {
    let directory = "shop_skep-project.data";
    for (volume, line, output, is_lawful) in [
        ("shop_db", "volume prune -a", "shop_db", true),
        ("shop_db", "volume prune -a", "shop_db2", false),
        ("shop_db", "compose up", "shop_db", false),
        (directory, "volume prune -a", directory, false),
        (directory, "volume rm shop_skep-project.data", "", true),
    ] {
        let mut files = Files::default();
        let content = files.new_content();
        files.add(content.clone(), "/data/note".into(), false);
        let copies = [(content, [Holder::Volume(volume.into())].into())].into();
        assert!(files.audit(&copies).is_empty());
        files.hear(line, output);
        assert_eq!(files.audit(&Copies::new()).is_empty(), is_lawful, "{line}");
    }
}

#[test]
fn a_file_that_a_backup_has_saved_from_a_dead_card_must_stay() {
    let mut files = Files::default();
    let saved = files.new_content();
    let unsaved = files.new_content();
    files.add(saved.clone(), "/data/saved".into(), false);
    files.add(unsaved, "/data/unsaved".into(), false);
    let copies = [(saved, [Holder::Backup("site.backup".into())].into())].into();
    files.bury(&copies);
    assert!(files.audit(&copies).is_empty());
    assert_eq!(files.audit(&Copies::new()).len(), 1);
}
