//! Recognizes a passphrase's file under any name. Its content looks like any text, so it is compared
//! with the passphrases that this computer knows.

use skep_base::files::{config_dir, create_new};
use skep_base::provision::{BACKUP_PASSPHRASE_FILE, PASSPHRASE_FILE};
use skep_bundle::credentials::Credential;
use skep_bundle::passphrase::Passphrase;
use skep_images::Digest;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The names under which a provisioning directory has passphrases.
const NAMES: [&str; 2] = [PASSPHRASE_FILE, BACKUP_PASSPHRASE_FILE];
/// How far below a project a fleet's provisioning directories are looked for: `shop/founder`.
const SEARCH_DEPTH: usize = 2;
/// The file in skep's settings with a fingerprint on each line.
const FINGERPRINTS_FILE: &str = "passphrase-fingerprints";
/// A fingerprint is long enough to make false matches among a project's files unlikely, and too
/// short to verify a guess of a strong passphrase.
const FINGERPRINT_DIGITS: usize = 8;

pub struct KnownPassphrases {
    fingerprints: BTreeSet<String>,
}

impl KnownPassphrases {
    /// Collects those that `fleet init` has written on this computer, those of the fleets in `root`,
    /// and the content of `private_files`.
    pub fn find(root: &Path, private_files: &[&str]) -> Self {
        let remembered =
            config_dir().and_then(|dir| fs::read_to_string(dir.join(FINGERPRINTS_FILE)));
        let mut fingerprints: BTreeSet<String> = remembered
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect();
        let mut files: Vec<_> = private_files.iter().map(PathBuf::from).collect();
        let mut dirs = vec![root.to_owned()];
        for depth in 0..=SEARCH_DEPTH {
            files.extend(dirs.iter().flat_map(|dir| NAMES.map(|name| dir.join(name))));
            if depth < SEARCH_DEPTH {
                dirs = dirs.iter().flat_map(|dir| subdirectories(dir)).collect();
            }
        }
        // A pipe would lose its content, or never end.
        let texts = files
            .iter()
            .filter(|path| path.is_file())
            .filter_map(|path| read_small(path));
        fingerprints.extend(
            texts
                .filter(|text| !text.is_empty())
                .map(|text| fingerprint(&text)),
        );
        Self { fingerprints }
    }

    /// Returns the credential of any kind that a regular file holds.
    pub fn credential_in(&self, path: &Path) -> io::Result<Option<Credential>> {
        let is_named = NAMES.iter().any(|name| path.ends_with(name));
        Credential::in_file(path, &|text| {
            is_named || self.fingerprints.contains(&fingerprint(text))
        })
    }
}

/// Notes a fleet's passphrase for all later commands of this user.
pub fn remember(passphrase: &str) {
    let append = || {
        let dir = config_dir()?;
        fs::create_dir_all(&dir)?;
        let path = dir.join(FINGERPRINTS_FILE);
        let mut file =
            create_new(&path, 0o600).or_else(|_| File::options().append(true).open(&path))?;
        writeln!(file, "{}", fingerprint(passphrase))
    };
    // A user without a home directory can still make a fleet, whose own files are known by name.
    let _ = append();
}

fn fingerprint(passphrase: &str) -> String {
    let hex = Digest::of(format!("skep passphrase {passphrase}").as_bytes()).hex();
    format!("{hex:.FINGERPRINT_DIGITS$}")
}

fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.map(|entry| entry.path()).collect()
}

fn read_small(path: &Path) -> Option<String> {
    Some(Passphrase::read(File::open(path).ok()?).ok()?.text)
}
