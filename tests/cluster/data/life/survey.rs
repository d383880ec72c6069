//! Finds the copies that the second law asks for: on the boards, in backups and in restore points.

use super::kept_files::{Copies, Holder, search};
use super::*;
use std::io::Read;
use std::path::Path;

/// The start of a backup, whose random salt tells it from all others under any file name.
pub(super) type Fingerprint = Vec<u8>;
const FINGERPRINT_BYTES: u64 = 256;
/// A search can miss a directory that an agent is just moving.
const SEARCHES_MAX: usize = 3;

/// What a backup has.
#[derive(Default)]
pub(super) struct Extracted {
    contents: Vec<String>,
    /// Each copy of the till's sales.
    pub(super) sales: Vec<Vec<usize>>,
}

fn holder_of(hostname: &str, on_card: &Path) -> Holder {
    let path = on_card.to_string_lossy();
    let in_volumes = path.trim_start_matches("ssd/").strip_prefix("volumes/");
    match in_volumes.and_then(|rest| rest.split_once('/')) {
        Some((volume, _)) => Holder::Volume(volume.into()),
        None => Holder::Path(format!("{hostname}:{path}")),
    }
}

impl Life {
    /// Returns the names of the backups on the laptop.
    pub(super) fn backup_files(&self) -> BTreeMap<Fingerprint, String> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(self.shop.laptop.path("")).unwrap().flatten() {
            let name = entry.file_name().into_string().unwrap();
            if name.starts_with("site.backup") {
                let mut start = fs::File::open(entry.path())
                    .unwrap()
                    .take(FINGERPRINT_BYTES);
                let mut fingerprint = Vec::new();
                start.read_to_end(&mut fingerprint).unwrap();
                files.insert(fingerprint, name);
            }
        }
        files
    }

    /// Reads each backup once.
    pub(super) fn extract_new_backups(&mut self) {
        for (fingerprint, name) in self.backup_files() {
            if self.extracted.contains_key(&fingerprint) {
                continue;
            }
            // The extraction of an incomplete backup fails, but writes all that it has.
            let copies = self.shop.run(&format!(
                "rm -rf ../files; skep backup extract {PASSPHRASE} -o ../files ../{name} >&2 || [ -d ../files ]; \
                 find ../files -name sales -exec cat {{}} \\; -exec echo \\;"
            ));
            // A migration may have emptied a copy that a restore has kept.
            let parse = |copy: &str| {
                copy.split_whitespace()
                    .map(|line| line.parse().unwrap())
                    .collect()
            };
            let mut extracted = Extracted {
                contents: Vec::new(),
                sales: copies.ok().split("\n\n").map(parse).collect(),
            };
            search(&self.shop.laptop.path("files"), &mut |_, content| {
                extracted.contents.push(content);
            });
            self.extracted.insert(fingerprint, extracted);
        }
    }

    pub(super) fn copies(&mut self) -> Copies {
        self.extract_new_backups();
        let mut copies = Copies::new();
        for board in &self.shop.boards {
            let card = board.data_dir();
            search(&card, &mut |path, content| {
                let holder = holder_of(board.hostname(), path.strip_prefix(&card).unwrap());
                copies.entry(content).or_default().insert(holder);
            });
        }
        for (fingerprint, name) in self.backup_files() {
            // The manual says that the next backup may replace the file of this number.
            let holder = if name.ends_with(".earlier-0") {
                Holder::Retention
            } else {
                Holder::Backup(name)
            };
            for content in &self.extracted[&fingerprint].contents {
                let holders = copies.entry(content.clone()).or_default();
                holders.insert(holder.clone());
            }
        }
        copies
    }

    fn add_points(&self, copies: &mut Copies) {
        self.shop.run(
            "set +e; rm -rf ../points; for volume in $(skep volume ps --format {{.Name}} | sort -u); do \
               for point in $(skep volume points -q $volume); do mkdir -p ../points/$volume/$point; \
                 skep volume export --at $point $volume | tar -xC ../points/$volume/$point; \
               done; \
             done",
        );
        search(&self.shop.laptop.path("points"), &mut |_, content| {
            copies.entry(content).or_default().insert(Holder::Retention);
        });
    }

    /// Returns the breaches of the second law since the last audit.
    pub(super) fn audit(&mut self) -> Vec<String> {
        let mut copies = self.copies();
        for _ in 1..SEARCHES_MAX {
            if !self.files.are_all_in(&copies) {
                copies.extend(self.copies());
            }
        }
        // Exports take long, so the points come last.
        if !self.files.are_all_in(&copies) {
            self.add_points(&mut copies);
        }
        self.files.audit(&copies)
    }

    #[track_caller]
    pub(super) fn assert_nothing_destroyed(&mut self) {
        let breaches = self.audit();
        assert!(breaches.is_empty(), "{}", breaches.join("\n"));
    }
}
