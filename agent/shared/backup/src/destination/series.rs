//! Finds the series of a destination, changes the index of one, and removes what that no longer needs.

use super::journal::in_series;
use super::vault::Vault;
use super::{FILE_BYTES_MAX, Files, INDEX_NAMES, Index, SERIES_MAX, Version};
use crate::images::JoinedImages;
use crate::produced::Produced;
use skep_bundle::passphrase::{self, Passphrase, ROUNDS_MAX, SALT_BYTES};
use skep_model::nightly::BACKUPS_DIR;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::num::NonZeroU32;
use std::sync::Arc;

/// 0.5.0 refuses a series with this, and so cannot take one of its own backups for the newest.
const MAGIC: &[u8] = b"skep-backups-2\n";
const MAGIC_1: &[u8] = b"skep-backups-1\n";
/// The rounds and the salt.
const PARAMETER_BYTES: usize = size_of::<u32>() + SALT_BYTES;
pub(super) const SUSPECT_FILE: &str = "suspect";
/// After this many refusals, the other leftovers wait for the next night.
const REFUSALS_MAX: usize = 20;

/// Returns the parameters of an index file's key, and its sealed content.
fn split_index_file(file: &[u8]) -> Option<(&[u8; PARAMETER_BYTES], &[u8])> {
    file.strip_prefix(MAGIC)
        .or(file.strip_prefix(MAGIC_1))?
        .split_first_chunk()
}

#[derive(Clone)]
pub struct Series {
    pub(super) vault: Vault,
    parameters: Vec<u8>,
    index: Index,
}

/// What a destination has.
pub struct Found {
    files: Arc<dyn Files>,
    pub series: Vec<Series>,
    /// The numbers of the series with another passphrase, a newer format or a damaged index.
    pub closed: Vec<usize>,
}

impl Found {
    pub fn read(files: Arc<dyn Files>, passphrase: &Passphrase) -> io::Result<Self> {
        let mut series = Vec::new();
        let mut closed = Vec::new();
        for number in 1..=SERIES_MAX {
            let copies = read_index_files(&*files, number)?;
            let opened = copies.iter().find_map(|copy| {
                let (parameters, _) = split_index_file(copy)?;
                let mut own = Series::new(&files, number, parameters, &passphrase.text).ok()?;
                own.index = own.newest_of(&copies)?;
                Some(own)
            });
            match opened {
                Some(opened) => series.push(opened),
                None if copies.is_empty() => {}
                None => closed.push(number),
            }
        }
        if !closed.is_empty() && files.get(&format!("0/{}", INDEX_NAMES[0]))?.is_some() {
            return Err(io::Error::other(
                "the server answers with a page of its own, such as a login, in place of the files: give its URL for WebDAV",
            ));
        }
        Ok(Self {
            files,
            series,
            closed,
        })
    }

    /// Returns the series of a fleet, or else that of the `former` one whose place it has taken, or else a new one.
    /// `rounds` are those of a new one's key.
    pub fn series_of(
        &self,
        fleet: &str,
        former: &str,
        passphrase: &str,
        rounds: NonZeroU32,
    ) -> io::Result<Series> {
        let of = |fleet: &str| {
            self.series
                .iter()
                .find(|own| own.index.fleet == fleet && !fleet.is_empty())
        };
        if let Some(mut own) = of(fleet).or_else(|| of(former)).cloned() {
            fleet.clone_into(&mut own.index.fleet);
            return Ok(own);
        }
        let number = self.free_number()?;
        let salt = passphrase::random_salt().map_err(io::Error::other)?;
        let parameters = [&rounds.get().to_be_bytes()[..], &salt].concat();
        let mut new = Series::new(&self.files, number, &parameters, passphrase)?;
        fleet.clone_into(&mut new.index.fleet);
        Ok(new)
    }

    fn free_number(&self) -> io::Result<usize> {
        for number in 1..=SERIES_MAX {
            let is_taken = self.closed.contains(&number)
                || self.series.iter().any(|own| own.number() == number);
            // restic still reads a repository whose series has lost its index.
            if !is_taken
                && !self
                    .files
                    .has(&format!("{number}/{}", in_series(skep_restic::CONFIG_PATH)))?
            {
                return Ok(number);
            }
        }
        Err(io::Error::other(format!(
            "it has the backups of {SERIES_MAX} fleets: delete a directory in {BACKUPS_DIR}, or name another destination"
        )))
    }
}

/// A copy that cannot be read is empty. That is an error only if the other is missing or unreadable too.
fn read_index_files(files: &dyn Files, number: usize) -> io::Result<Vec<Vec<u8>>> {
    let mut copies = Vec::new();
    let mut failure = None;
    for name in INDEX_NAMES {
        match files.get(&format!("{number}/{name}")) {
            Ok(copy) => copies.extend(copy),
            // An outage would only be waited out a second time.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => return Err(error),
            Err(error) => {
                copies.push(Vec::new());
                failure = failure.or(Some(error));
            }
        }
    }
    match failure {
        Some(error) if copies.iter().all(|copy| split_index_file(copy).is_none()) => Err(error),
        _ => Ok(copies),
    }
}

impl Series {
    fn new(
        files: &Arc<dyn Files>,
        number: usize,
        parameters: &[u8],
        passphrase: &str,
    ) -> io::Result<Self> {
        let (rounds, salt) = parameters
            .split_first_chunk()
            .ok_or(io::ErrorKind::InvalidData)?;
        let rounds = NonZeroU32::new(u32::from_be_bytes(*rounds));
        let rounds = rounds.filter(|rounds| rounds.get() <= ROUNDS_MAX);
        let rounds = rounds.ok_or(io::ErrorKind::InvalidData)?;
        let key = passphrase::derive_key(passphrase, salt, rounds).map_err(io::Error::other)?;
        Ok(Self {
            vault: Vault {
                files: files.clone(),
                number,
                key: Arc::new(key),
            },
            parameters: parameters.to_vec(),
            index: Index::default(),
        })
    }

    pub fn number(&self) -> usize {
        self.vault.number
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns what the owner calls a version.
    pub fn name_of(&self, version: &Version) -> String {
        format!("{}.{}", self.number(), version.number)
    }

    /// Returns a version without a snapshot as a backup's file without the section of its images.
    pub fn read_stream(&self, version: &Version) -> impl Read + Send + use<> {
        self.vault.reader(&version.stream)
    }

    /// Returns the images of such a version as one archive. Nothing is fetched before the first read.
    pub fn read_images(&self, version: &Version) -> impl Read + Send + use<> {
        let stored = |key: &String| self.index.images.get(key).cloned();
        let objects: Option<Vec<_>> = version.images.iter().map(stored).collect();
        let vault = self.vault.clone();
        let manifests = version.manifests.clone();
        Produced::by(move |to| {
            let mut joined = JoinedImages::new(to);
            for object in objects.ok_or(io::ErrorKind::InvalidData)? {
                joined.add(&mut vault.reader(&object))?;
            }
            // Each archive's own index has the tags of the night that stored it.
            joined.manifests = manifests;
            joined.finish().map(drop)
        })
    }

    fn newest_of(&self, copies: &[Vec<u8>]) -> Option<Index> {
        let opened = copies.iter().filter_map(|copy| {
            let (_, sealed) = split_index_file(copy)?;
            let json = self.vault.unseal(INDEX_NAMES[0], sealed.to_vec())?;
            serde_json::from_slice::<Index>(&json).ok()
        });
        opened.max_by_key(|index| index.generation)
    }

    /// Stores a changed index. It has two files, so that a cut write or a bad sector loses nothing.
    pub(super) fn change(&mut self, edit: impl FnOnce(&mut Index)) -> io::Result<()> {
        let copies = read_index_files(&*self.vault.files, self.number())?;
        let is_own = |stored: Index| {
            stored.generation == self.index.generation && stored.nonce == self.index.nonce
        };
        let is_new = self.index.generation == 0 && copies.is_empty();
        if !is_new && !self.newest_of(&copies).is_some_and(is_own) {
            return Err(io::Error::other(
                "its index has changed meanwhile: another fleet, or a clone of this one's card, backs up there at the same time",
            ));
        }
        let mut index = self.index.clone();
        edit(&mut index);
        index.generation += 1;
        index.nonce = u32::from_le_bytes(skep_restic::random()?);
        let mut sealed = serde_json::to_vec(&index)?;
        self.vault.seal(INDEX_NAMES[0], &mut sealed)?;
        let file = [MAGIC, &self.parameters, &sealed].concat();
        if file.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other(
                "its list of backups is full: name another destination",
            ));
        }
        // If only one of the two files is intact, the other must be replaced first.
        let is_first_intact = self.newest_of(&copies[..copies.len().min(1)]).is_some();
        let mut names = INDEX_NAMES;
        if is_first_intact && self.vault.files.has(&self.vault.path(names[0]))? {
            names.reverse();
        }
        let [first, second] = names;
        self.vault.put(first, &file)?;
        self.index = index;
        self.vault.put(second, &file)
    }

    /// Removes what a cut night has left, and what the retention has given up. It removes what it can, and fails with
    /// the first refusal.
    pub(super) fn remove_leftovers(&mut self) -> io::Result<()> {
        let mut removed = BTreeSet::new();
        let mut refusals = Vec::new();
        // The files go first, because a full disk takes no new index.
        let mut names: Vec<&String> = self.index.leftovers.iter().collect();
        // After a power cut, restic must find no index file that names a pack which is gone.
        names.sort_by_key(|name| name.contains("/data/"));
        for name in names {
            let result = if name.contains('/') {
                self.vault.files.delete(&self.vault.path(name))
            } else {
                self.vault.remove(name)
            };
            match result {
                Ok(()) => _ = removed.insert(name.clone()),
                Err(error) => refusals.push(error),
            }
            if refusals.len() == REFUSALS_MAX {
                break;
            }
        }
        if !removed.is_empty() {
            self.change(|index| index.leftovers.retain(|name| !removed.contains(name)))?;
        }
        refusals.into_iter().next().map_or(Ok(()), Err)
    }

    /// Has the next night read all packs. A reader may lack the right to write, and the nights then find the damage in turn.
    pub(super) fn report_damage(&self) {
        let _ = self.vault.files.put(
            &self.vault.path(SUSPECT_FILE),
            b"A reader has met damage.\n",
        );
    }
}
