//! The roster that several owners share: its revisions in the channel, and the key that opens them.
//!
//! ```text
//! roster/NUMBER      a revision, compressed and sealed; an old one is emptied
//! roster/published   the last revision whose orders are all uploaded
//! cards/SITE.ID      the files for that site's cards, sealed with its key
//! ```
//!
//! Invariant: a revision's file is created, and never removed. So of two commands that change the
//! same revision only one succeeds, also if the server has given one of them old files.

use crate::keys::{SiteKey, random_bytes};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::{Deserialize, Serialize};
use skep_site_control::Roster;
use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

pub const ROSTER_DIR: &str = "roster";
const PUBLISHED_PATH: &str = "roster/published";
const REVISION_START: &[u8] = b"skep-roster-1\n";
const CARDS_START: &[u8] = b"skep-cards-1\n";
/// The largest file of a revision, in bytes. One with 10,000 sites has about 1 MB.
pub const REVISION_BYTES_MAX: usize = 64 << 20;
/// The revisions that keep their content. A command may be reading one when the next is stored.
const KEPT_REVISIONS: u64 = 3;
/// The most revisions that are read to find the newest.
const PROBES_MAX: u64 = 100_000;

/// The server's files, as the owner reaches them. Errors are sentences for the user.
pub trait Files {
    /// Returns `None` if there is no such file.
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String>;
    fn write(&self, path: &str, bytes: &[u8]) -> Result<(), String>;
    /// Returns false if the file exists. No other command uses the path `draft`.
    fn create(&self, path: &str, bytes: &[u8], draft: &str) -> Result<bool, String>;
}

/// The content of `sites.key`: all that a colleague needs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SharedKey {
    /// The version of the format.
    pub skep_sites_key: u32,
    /// The URL of the channel, with credentials that may write to all of it.
    pub upload: String,
    pub key: String,
    /// The key before it, until a revision is sealed with the new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_key: Option<String>,
}

/// The revisions on one server.
pub struct Revisions<'a> {
    pub files: &'a dyn Files,
    pub key: &'a SharedKey,
}

/// What the server has.
pub struct Newest {
    /// `None` if it has no revision.
    pub roster: Option<Roster>,
    /// The revision up to which it has all orders, or 0.
    pub published: u64,
}

fn revision_path(revision: u64) -> String {
    format!("{ROSTER_DIR}/{revision}")
}

/// The path depends on the site's key, because two colleagues may add one name at the same time.
pub fn cards_path(site: &str, key: &str) -> String {
    format!("cards/{site}.{}", key_id(key))
}

/// Tells two sites of the same name apart by their keys, and reveals nothing of those.
pub fn key_id(key: &str) -> String {
    format!("{:.8}", blake3::hash(key.as_bytes()).to_hex().as_str())
}

fn seal(start: &[u8], key: &str, path: &str, value: &impl Serialize) -> Result<Vec<u8>, String> {
    let json = serde_json::to_vec(value).map_err(|error| error.to_string())?;
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    let compressed = encoder.write_all(&json).and_then(|()| encoder.finish());
    let compressed = compressed.map_err(|error| error.to_string())?;
    Ok([start, &SiteKey::parse(key)?.seal(path, compressed)?].concat())
}

/// Returns the JSON in a file, or `None` if `key` has not sealed it for this path.
fn open(start: &[u8], key: &str, path: &str, file: &[u8]) -> Option<Vec<u8>> {
    let compressed = SiteKey::parse(key)
        .ok()?
        .open(path, file.strip_prefix(start)?)?;
    let mut json = Vec::new();
    DeflateDecoder::new(&compressed[..])
        .read_to_end(&mut json)
        .ok()?;
    Some(json)
}

/// Returns the file that holds a site's provisioning files, which are texts by their paths.
///
/// # Errors
/// The site's key is damaged.
pub fn seal_cards(
    site: &str,
    key: &str,
    files: &BTreeMap<String, String>,
) -> Result<Vec<u8>, String> {
    seal(CARDS_START, key, &cards_path(site, key), files)
}

/// # Errors
/// The file is not that of this site.
pub fn open_cards(site: &str, key: &str, file: &[u8]) -> Result<BTreeMap<String, String>, String> {
    let path = cards_path(site, key);
    let json = open(CARDS_START, key, &path, file);
    let json =
        json.ok_or_else(|| format!("{path} is damaged, or of an earlier site of that name"))?;
    serde_json::from_slice(&json).map_err(|error| format!("{path}: {error}"))
}

impl Revisions<'_> {
    /// Reads the newest revision. The caller has the revision `known`, or 0.
    ///
    /// # Errors
    /// The server fails, or the key does not open its file.
    pub fn newest(&self, known: u64) -> Result<Newest, String> {
        let published = self.published()?;
        let found = self.find(known, published)?;
        let Some((revision, file)) = found else {
            return Ok(Newest {
                roster: None,
                published: 0,
            });
        };
        Ok(Newest {
            roster: Some(self.open(revision, &file)?),
            published: published.min(revision),
        })
    }

    /// Returns whether the server's newest revision is from before `known`, whatever key has sealed it.
    ///
    /// # Errors
    /// The server fails.
    pub fn is_behind(&self, known: u64) -> Result<bool, String> {
        let found = self.find(known, self.published()?)?;
        Ok(found.is_some_and(|(revision, file)| revision < known && !file.is_empty()))
    }

    fn published(&self) -> Result<u64, String> {
        let marker = self.files.read(PUBLISHED_PATH)?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&marker).trim().parse().unwrap_or(0))
    }

    fn find(&self, known: u64, published: u64) -> Result<Option<(u64, Vec<u8>)>, String> {
        let mut found = None;
        // A server that was restored lacks the revisions that the caller knows.
        for start in [known.max(published), known.min(published), 1] {
            if found.is_none() && start > 0 {
                found = self.last_from(start)?;
            }
        }
        Ok(found)
    }

    fn last_from(&self, start: u64) -> Result<Option<(u64, Vec<u8>)>, String> {
        let mut last = None;
        for revision in start..start.saturating_add(PROBES_MAX) {
            match self.files.read(&revision_path(revision))? {
                Some(file) if file.is_empty() || file.starts_with(REVISION_START) => {
                    last = Some((revision, file));
                }
                Some(_) => {
                    return Err(format!(
                        "{} is no roster that this version reads: check the URL, or use a newer skep",
                        revision_path(revision)
                    ));
                }
                None => break,
            }
        }
        Ok(last)
    }

    fn open(&self, revision: u64, file: &[u8]) -> Result<Roster, String> {
        let path = revision_path(revision);
        if file.is_empty() {
            return Err(format!(
                "the server has replaced {path}, and does not give the revisions after it: turn its cache off"
            ));
        }
        let mut keys = [&self.key.key].into_iter().chain(&self.key.former_key);
        let json = keys.find_map(|key| open(REVISION_START, key, &path, file));
        let json = json.ok_or_else(|| {
            format!(
                "the key does not open {path}: get the present sites.key from whoever has last run \
                 \"skep sites rekey\", or has set up this channel"
            )
        })?;
        serde_json::from_slice(&json).map_err(|error| format!("{path}: {error}"))
    }

    /// Returns whether a revision follows this one.
    ///
    /// # Errors
    /// The server fails.
    pub fn has_successor(&self, revision: u64) -> Result<bool, String> {
        Ok(self.files.read(&revision_path(revision + 1))?.is_some())
    }

    /// Stores the roster as its next revision. Returns false if another command has stored that.
    ///
    /// # Errors
    /// The server fails. It may have stored the revision even so.
    pub fn commit(&self, roster: &mut Roster) -> Result<bool, String> {
        let id = u32::from_le_bytes(random_bytes()?);
        roster.sharing.get_or_insert_default().advance(id);
        self.store(roster)
    }

    /// The same, for a revision that another server has already.
    ///
    /// # Errors
    /// As for [`Self::commit`].
    pub fn store(&self, roster: &Roster) -> Result<bool, String> {
        let revision = roster.revision();
        let path = revision_path(revision);
        let file = seal(REVISION_START, &self.key.key, &path, roster)?;
        let draft = format!("{path}.{:x}.partial", u64::from_le_bytes(random_bytes()?));
        let created = self.files.create(&path, &file, &draft);
        // A response may have been lost, and some servers let two commands create one file.
        let is_ours = match (self.files.read(&path), created) {
            (Ok(Some(stored)), _) if stored == file => true,
            (Ok(Some(stored)), _) if self.open(revision, &stored).is_ok() => false,
            (_, created) => created?,
        };
        if is_ours && revision > KEPT_REVISIONS {
            // It has secrets that may be revoked by now. Its name must stay taken.
            let _ = self
                .files
                .write(&revision_path(revision - KEPT_REVISIONS), b"");
        }
        Ok(is_ours)
    }

    /// Notes that the server has every order of this revision.
    ///
    /// # Errors
    /// The server fails.
    pub fn mark_published(&self, revision: u64) -> Result<(), String> {
        self.files
            .write(PUBLISHED_PATH, format!("{revision}\n").as_bytes())
    }
}
