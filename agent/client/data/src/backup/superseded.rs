//! Keeps the backup that a new one would replace, unless the new one is seen to continue it.
//!
//! Invariant: an earlier backup that cannot be compared is kept.

use crate::source::{is_backup, label};
use skep_backup::reader::Locked;
use skep_backup::sections::Section;
use skep_backup::unpack::{Summary, summarize_recording, summarize_tar};
use skep_bundle::passphrase::Passphrase;
use skep_console::notices;
use skep_console::slow_note::SlowNote;
use skep_control::state::Backup;
use skep_model::backup::SavedVolume;
use skep_model::identity::{Comparison, DataCopy, DataIdentity, compare};
use skep_model::{OwnFiles, STACK_LABEL, is_one_off};
use skep_types::backup::READ_ONLY_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _};
use std::path::{Path, PathBuf};

/// How many earlier backups are kept for what an application may do every day, such as emptying a
/// queue. Later ones share the number 0, so that they cannot fill the disk.
const KEPT_FOR_CONTENT_MAX: u16 = 8;

/// What the comparison needs of one backup.
#[derive(Clone, Default)]
struct Outline {
    swarm: String,
    /// The log index of its state.
    version: u64,
    /// Its stacks, and its services outside any stack.
    applications: BTreeSet<String>,
    has_images: bool,
    volumes: Vec<SavedVolume>,
    /// By the numbers of the volumes.
    summaries: BTreeMap<usize, Summary>,
    copies: BTreeMap<usize, DataCopy>,
}

/// Why the earlier backup may be the only copy of something. The most certain reason comes first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Unreadable(String),
    Lacks(Vec<String>),
    OtherSwarm,
    OlderState,
    /// The others name a volume.
    OtherData(String),
    OlderData(String),
    /// Only one of the two backups has its identity, or they are too many backups apart.
    Uncertain(String),
    /// The identity stays when a directory is emptied in place, so these two go by its files.
    Emptied(String),
    Refilled(String),
    /// Its only file is another one, as after each save of Redis, but also after a deleted database.
    Rewritten(String),
    /// It is a single file, or on a file system that stores no identity.
    Unidentified(String),
}

impl Loss {
    fn describe(&self) -> String {
        match self {
            Self::Unreadable(reason) => {
                format!("this backup cannot be compared with the one that it replaces ({reason})")
            }
            Self::Lacks(names) => format!("this backup does not have {}", names.join(", ")),
            Self::OtherSwarm => "this backup is of another fleet".to_owned(),
            Self::OlderState => {
                "the fleet's state is older than before, as on an older copy of a card".to_owned()
            }
            Self::OtherData(volume) => format!("{volume} has been made anew, or holds other data"),
            Self::OlderData(volume) => format!(
                "{volume} has returned to older files, as after a restore or on an older copy of a card"
            ),
            Self::Uncertain(volume) | Self::Unidentified(volume) => {
                format!("skep cannot tell whether {volume} is the same data as before")
            }
            Self::Emptied(volume) => format!("{volume} has lost half of its data or more"),
            Self::Refilled(volume) => format!("every file in {volume} has been made anew"),
            Self::Rewritten(volume) => format!("the only file in {volume} has been replaced"),
        }
    }

    /// Returns the highest number that a backup gets which is kept for this reason.
    fn number_max(&self) -> u16 {
        match self {
            Self::Unreadable(_) | Self::Lacks(_) | Self::OtherSwarm | Self::OlderState => u16::MAX,
            Self::OtherData(_) | Self::OlderData(_) | Self::Uncertain(_) => u16::MAX,
            Self::Emptied(_) | Self::Refilled(_) => KEPT_FOR_CONTENT_MAX,
            // These hold each night.
            Self::Rewritten(_) | Self::Unidentified(_) => 0,
        }
    }
}

impl Outline {
    fn read(path: &str, file: io::Result<File>, passphrase: &Passphrase) -> Result<Self, String> {
        let text = |error: io::Error| error.to_string();
        let mut file = file.map_err(text)?;
        file.rewind().map_err(text)?;
        let opened = Locked::read(path, Box::new(BufReader::new(file)))?.open(passphrase)?;
        let index = &opened.index;
        let mut summaries = BTreeMap::new();
        while let Some(section) = opened.sections.next_section(index)? {
            match section {
                Section::Images => break,
                Section::Tar(number) => {
                    let summary = opened
                        .sections
                        .consume(|mut body| summarize_tar(&mut body).map_err(text))?;
                    summaries.extend(summary.map(|summary| (number, summary)));
                }
                Section::Recording(numbers) => {
                    let all = opened
                        .sections
                        .consume(|mut body| summarize_recording(&mut body).map_err(text))?;
                    let mut all = all.unwrap_or_default();
                    for number in numbers {
                        let summary = all.remove(&index.volumes[number].name);
                        summaries.extend(summary.map(|summary| (number, summary)));
                    }
                }
            }
        }
        let backup = Backup::decode(&opened.state).map_err(|error| error.message)?;
        let state = backup.state();
        let specs = state.services().map(|service| &service.spec);
        let applications = specs.filter(|spec| !is_one_off(&spec.labels)).map(|spec| {
            match spec.labels.get(STACK_LABEL) {
                Some(stack) => format!("the services of project {stack}"),
                None => format!("service {}", spec.name),
            }
        });
        Ok(Self {
            swarm: state
                .cluster()
                .map(|cluster| cluster.id.to_string())
                .unwrap_or_default(),
            version: state.version(),
            applications: applications.collect(),
            has_images: index.has_images && !index.has_only_project_files,
            volumes: opened.index.volumes,
            copies: opened.index.copies,
            summaries,
        })
    }

    fn identity(&self, number: usize) -> Option<&DataIdentity> {
        self.copies.get(&number)?.identity.as_ref()
    }

    /// Returns the number of the volume that stands for one of the `earlier` backup.
    fn successor(&self, earlier: &Self, number: usize) -> Option<usize> {
        let before = &earlier.volumes[number];
        let origin = earlier.identity(number).map(DataIdentity::origin);
        let numbers = self.summaries.keys().copied();
        let namesakes = numbers.filter(|own| self.volumes[*own].title() == before.title());
        namesakes.max_by_key(|own| {
            let has_origin = self.identity(*own).map(DataIdentity::origin) == origin;
            (has_origin, self.volumes[*own].node == before.node)
        })
    }

    /// Returns why this backup does not continue the `earlier` one.
    fn loss_since(&self, earlier: &Self) -> Option<Loss> {
        let mut losses = Vec::new();
        if self.swarm != earlier.swarm {
            losses.push(Loss::OtherSwarm);
        }
        if self.version < earlier.version {
            losses.push(Loss::OlderState);
        }
        let mut lacking = Vec::new();
        for (number, before) in &earlier.summaries {
            let volume = &earlier.volumes[*number];
            // Each deploy empties a container's own files, which is no loss.
            if OwnFiles::of(&volume.name).is_some() {
                continue;
            }
            let Some(own) = self.successor(earlier, *number) else {
                lacking.push(label(volume));
                continue;
            };
            if before.bytes == 0 && before.files.is_empty() {
                continue;
            }
            let now = &self.summaries[&own];
            let identities = self.identity(own).zip(earlier.identity(*number));
            let was_emptied = identities.is_some_and(|(own, before)| own.was_emptied_since(before));
            if was_emptied || before.bytes > 0 && now.bytes <= before.bytes / 2 {
                losses.push(Loss::Emptied(label(volume)));
            }
            // The owner replaces a project's read-only files with each release.
            if volume.bound.is_none() || !volume.labels.contains_key(READ_ONLY_LABEL) {
                let reference = earlier.identity(*number);
                losses.extend(compare_identities(volume, self.identity(own), reference));
                losses.extend(compare_files(volume, before, now));
            }
        }
        lacking.extend(&earlier.applications - &self.applications);
        if earlier.has_images && !self.has_images {
            lacking.push("the images".to_owned());
        }
        if !lacking.is_empty() {
            losses.push(Loss::Lacks(lacking));
        }
        losses.into_iter().min()
    }
}

fn compare_identities(
    volume: &SavedVolume,
    own: Option<&DataIdentity>,
    reference: Option<&DataIdentity>,
) -> Option<Loss> {
    // Other data is kept for good, also if it is empty.
    let name = label(volume);
    match compare(own, reference) {
        Comparison::Newer => None,
        Comparison::Other | Comparison::Empty => Some(Loss::OtherData(name)),
        Comparison::Older | Comparison::Diverged => Some(Loss::OlderData(name)),
        Comparison::Unknown if own.or(reference).is_some() => Some(Loss::Uncertain(name)),
        Comparison::Unknown => Some(Loss::Unidentified(name)),
    }
}

/// A database that starts in an emptied directory can be as large as the lost one, but none of its
/// files is one of the earlier inodes.
fn compare_files(volume: &SavedVolume, before: &Summary, now: &Summary) -> Option<Loss> {
    if before.files.is_empty() || !before.files.is_disjoint(&now.files) {
        None
    } else if before.files.len() > 1 {
        Some(Loss::Refilled(label(volume)))
    } else {
        (now.bytes <= before.bytes).then(|| Loss::Rewritten(label(volume)))
    }
}

/// Gives the backup at `path` a second name, unless the `new` one continues it.
pub(super) fn keep(path: &str, new: &File, passphrase: &Passphrase) -> io::Result<()> {
    let earlier = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Ok(mut file) if !is_backup(path) => {
            // Any other file is replaced as by every command, but a failed read does not show what it is.
            match io::Read::read(&mut file, &mut [0]) {
                Ok(_) => return Ok(()),
                Err(error) => Err(error),
            }
        }
        opened => opened,
    };
    let note = SlowNote::new("Comparing the backup with the one that it replaces");
    let compared = Outline::read(path, earlier, passphrase).and_then(|earlier| {
        let new = Outline::read("the new backup", new.try_clone(), passphrase)?;
        Ok(new.loss_since(&earlier))
    });
    drop(note);
    let Some(loss) = compared.unwrap_or_else(|reason| Some(Loss::Unreadable(reason))) else {
        return Ok(());
    };
    let kept = set_aside(&fs::canonicalize(path)?, &loss)?;
    let advice = if kept
        .extension()
        .is_some_and(|extension| extension == "earlier-0")
    {
        "rename it if you need that data, because a later backup may replace it"
    } else {
        "delete it if you no longer need that data"
    };
    notices::warn(format!(
        "{}, so the earlier one is kept as {}: {advice}",
        loss.describe(),
        kept.display()
    ));
    Ok(())
}

fn set_aside(file: &Path, loss: &Loss) -> io::Result<PathBuf> {
    let name = |number: u16| file.with_added_extension(format!("earlier-{number}"));
    let free = (1..=loss.number_max())
        .map(name)
        .find(|name| fs::symlink_metadata(name).is_err());
    let kept = free.unwrap_or_else(|| name(0));
    if kept.exists() {
        fs::remove_file(&kept)?;
    }
    // With a link, `file` is a backup at every instant. FAT has no links.
    fs::hard_link(file, &kept).or_else(|_| fs::rename(file, &kept))?;
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup with one volume.
    fn outline(identity: Option<(u64, &[u32])>, files: &[u64], bytes: u64) -> Outline {
        let identity = identity.map(|(origin, marks)| {
            let marks = marks.iter().copied();
            marks.fold(DataIdentity::new(origin), DataIdentity::marked)
        });
        let copy = DataCopy {
            has_files: !files.is_empty(),
            identity,
        };
        let files = files.iter().copied().collect();
        Outline {
            version: 10,
            applications: ["shop".to_owned()].into(),
            has_images: true,
            volumes: vec![SavedVolume {
                name: "db".into(),
                hostname: "pi".into(),
                ..SavedVolume::default()
            }],
            summaries: [(0, Summary { files, bytes })].into(),
            copies: [(0, copy)].into(),
            ..Outline::default()
        }
    }

    #[test]
    fn only_a_backup_of_the_same_living_data_continues_the_earlier_one() {
        let earlier = outline(Some((1, &[5, 6])), &[2, 3], 100);
        let next = Some((1, &[5, 6, 7][..]));
        let db = || "db of pi".to_owned();
        for (new, loss) in [
            (outline(next, &[3, 4], 60), None),
            (
                outline(Some((2, &[7])), &[2, 3], 200),
                Some(Loss::OtherData(db())),
            ),
            (
                outline(Some((2, &[7])), &[], 0),
                Some(Loss::OtherData(db())),
            ),
            (
                outline(Some((1, &[5])), &[2, 3], 100),
                Some(Loss::OlderData(db())),
            ),
            (
                outline(Some((1, &[5, 8, 9])), &[2, 3], 200),
                Some(Loss::OlderData(db())),
            ),
            (outline(None, &[2, 3], 100), Some(Loss::Uncertain(db()))),
            (outline(next, &[2, 3], 0), Some(Loss::Emptied(db()))),
            (outline(next, &[4, 5], 100), Some(Loss::Refilled(db()))),
        ] {
            assert_eq!(new.loss_since(&earlier), loss);
        }
        let on_exfat = outline(None, &[2, 3], 100);
        assert_eq!(
            on_exfat.loss_since(&on_exfat),
            Some(Loss::Unidentified(db()))
        );

        let after = |change: fn(&mut Outline)| {
            let mut new = outline(next, &[2, 3], 100);
            change(&mut new);
            new.loss_since(&earlier)
        };
        let lacks = |name: &str| Some(Loss::Lacks(vec![name.to_owned()]));
        assert_eq!(
            after(|new| new.swarm = "new card".into()),
            Some(Loss::OtherSwarm)
        );
        assert_eq!(after(|new| new.version = 4), Some(Loss::OlderState));
        assert_eq!(after(|new| new.applications.clear()), lacks("shop"));
        assert_eq!(after(|new| new.has_images = false), lacks("the images"));
        assert_eq!(after(|new| new.summaries.clear()), lacks("db of pi"));
    }

    #[test]
    fn what_an_application_does_every_day_keeps_a_bounded_number_of_backups() {
        for (loss, expected) in [
            (Loss::Rewritten(String::new()), 1),
            (Loss::Unidentified(String::new()), 1),
            (Loss::Emptied(String::new()), 9),
            (Loss::OtherData(String::new()), 20),
            (Loss::OtherSwarm, 20),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("site.backup");
            for night in 0..20 {
                fs::write(&file, [night]).unwrap();
                let kept = set_aside(&file, &loss).unwrap();
                fs::remove_file(&file).unwrap();
                assert_eq!(fs::read(kept).unwrap(), [night]);
            }
            assert_eq!(fs::read_dir(&dir).unwrap().count(), expected, "{loss:?}");
        }
    }

    #[test]
    fn a_backup_that_cannot_be_read_is_kept_and_another_file_is_not() {
        for (content, is_kept) in [
            ("skep-backup-3\ncut", true),
            ("skep-backup-9\n", true),
            ("notes", false),
            ("", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("site");
            fs::write(&file, content).unwrap();
            let new = tempfile::tempfile().unwrap();
            keep(file.to_str().unwrap(), &new, &Passphrase::new(b"x")).unwrap();
            assert_eq!(
                dir.path().join("site.earlier-1").exists(),
                is_kept,
                "{content}"
            );
        }
    }
}
