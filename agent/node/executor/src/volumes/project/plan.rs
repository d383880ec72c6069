//! Decides which of a release's changes a project volume takes. Writes nothing.
//!
//! The files of a database are valid only together, so it is not enough to spare those that the
//! application has written: [`Claim`] also protects their neighbours.

use super::tree::{Content, Entry, gives_way, has, is_binary_file};
use super::{Changes, Entries, Ledger};
use skep_tree::Inode;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// These mark the directories of PostgreSQL, MySQL, MariaDB, MongoDB, LevelDB and RocksDB, Redis,
/// InfluxDB and Prometheus.
const DATABASE_MARKERS: [&str; 8] = [
    "PG_VERSION",
    "ibdata1",
    "aria_log_control",
    "WiredTiger",
    "CURRENT",
    "appendonly.aof.manifest",
    "influxd.bolt",
    "chunks_head",
];

/// How much of a directory belongs to the application.
enum Claim {
    /// It has written these files there, and no binary one. Such a file may still belong to a binary
    /// one whose name it extends, as SQLite's empty log does.
    Companions(Vec<OsString>),
    /// It has written a binary file there, such as a database's log.
    BinaryFiles,
    /// It has replaced the directory, keeps a database there, or has its own version of the data.
    Tree,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) changes: Changes,
    pub(super) held_back: Vec<PathBuf>,
}

/// Compares the release's entries at and below `top` with the ledger and with the volume's `data`.
pub(super) fn plan(
    data: &Inode,
    ledger: &Ledger,
    top: &Path,
    release: &Entries,
) -> io::Result<Plan> {
    let mut plan = Plan::default();
    let mut claims = BTreeMap::new();
    let written = ledger.written.keys().filter(|it| it.starts_with(top));
    for path in written.chain(release.keys()).collect::<BTreeSet<_>>() {
        let old = ledger.written.get(path);
        let new = release.get(path);
        if old == new {
            continue;
        }
        let is_current = has(data, path, new)?;
        let mut is_free = has(data, path, None)?
            || has(data, path, old)?
            || is_current && old.is_some()
            || gives_way(data, path, new)?;
        let is_binary = old.into_iter().chain(new).any(|it| {
            matches!(
                it.content,
                Content::File {
                    is_binary: true,
                    ..
                }
            )
        });
        // What an interrupted update has written so far must not count against the rest of it.
        let is_resumed = ledger.pending.contains_key(path);
        for dir in path
            .ancestors()
            .skip(1)
            .take_while(|it| it.starts_with(top) && !is_resumed)
        {
            if !claims.contains_key(dir) {
                claims.insert(dir, claim(data, ledger, release, dir)?);
            }
            is_free &= match &claims[dir] {
                Claim::Tree => false,
                _ if !is_binary || path.parent() != Some(dir) => true,
                Claim::BinaryFiles => false,
                Claim::Companions(names) => {
                    let own = path.file_name().unwrap_or_default().as_encoded_bytes();
                    let extends = |name: &OsString| name.as_encoded_bytes().starts_with(own);
                    !names.iter().any(extends)
                }
            };
        }
        if is_free {
            plan.changes.insert(path.clone(), new.cloned());
        } else if !is_current && new.is_some() {
            plan.held_back.push(path.clone());
        }
    }
    Ok(plan)
}

pub(super) fn is_database(dir: &Inode) -> io::Result<bool> {
    for marker in DATABASE_MARKERS {
        if dir.find(marker.as_ref())?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn claim(data: &Inode, ledger: &Ledger, release: &Entries, path: &Path) -> io::Result<Claim> {
    let is_unchanged = |path: &Path| has(data, path, ledger.written.get(path));
    let Some(dir) = data.find_dir(path)? else {
        let is_free = has(data, path, None)? || is_unchanged(path)?;
        return Ok(if is_free {
            Claim::Companions(Vec::new())
        } else {
            Claim::Tree
        });
    };
    if is_database(&dir)? {
        return Ok(Claim::Tree);
    }
    let is_shared = files_below(&ledger.written, path).next().is_some()
        || !brings_rival_data(data, release, path)?;
    let mut companions = Vec::new();
    for child in fs::read_dir(dir.path())? {
        let child = child?;
        let path = path.join(child.file_name());
        let is_mounted = ledger.mounted.iter().any(|it| it.starts_with(&path));
        if child.file_type()?.is_dir() && (is_shared || is_mounted) || is_unchanged(&path)? {
            continue;
        }
        if !is_shared {
            return Ok(Claim::Tree);
        }
        if let Some(written) = data.find(&path)?
            && is_binary_file(&written)?
        {
            return Ok(Claim::BinaryFiles);
        }
        companions.push(child.file_name());
    }
    Ok(Claim::Companions(companions))
}

/// Returns true if the release's directory looks like the work of another instance of the application,
/// such as a test on the laptop: it is a database, or has another version of a file in the volume.
fn brings_rival_data(data: &Inode, release: &Entries, dir: &Path) -> io::Result<bool> {
    let mut markers = DATABASE_MARKERS.iter();
    if markers.any(|marker| release.contains_key(&dir.join(marker))) {
        return Ok(true);
    }
    for (path, entry) in files_below(release, dir) {
        if !has(data, path, None)? && !has(data, path, Some(entry))? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn files_below<'a>(
    entries: &'a Entries,
    dir: &'a Path,
) -> impl Iterator<Item = (&'a PathBuf, &'a Entry)> {
    let from_dir = entries.range(dir.to_owned()..);
    let below = from_dir.take_while(move |(path, _)| path.starts_with(dir));
    below.filter(|(_, entry)| entry.content != Content::Dir)
}
