//! Lists a mounted file or directory, and writes it as a tar archive.
//!
//! Invariants: no symbolic link is followed. The archive depends only on names, content, modes and
//! owners, so an unchanged project restarts no service.

use super::dockerignore::DockerIgnore;
use super::known_passphrases::KnownPassphrases;
use super::shown;
use skep_base::files::{is_same_file, mode_and_owner};
use skep_bundle::credentials::Credential;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_images::Digest;
use skep_images::bundle::PROJECT_CONTENT;
use skep_tree::{Entry, Format, Kind, TarWriter, Time, tar_path};
use skep_units::error_text;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The most content of all mounts together. The client holds it in memory.
const BYTES_MAX: u64 = 128 << 20;
/// The most files and directories. A node keeps a record of each.
const ENTRIES_MAX: usize = 20_000;
/// Modification times lie in the years from 2001 to 2018.
const MTIME_MIN: u64 = 1_000_000_000;
const MTIME_RANGE: u64 = 1 << 29;
/// The most paths that are listed for one reason.
const LISTED_MAX: usize = 20;
pub(super) const ENV_FILE: &str = "it may hold passwords";
pub(crate) const SITES_DIRECTORY: &str =
    "it is the directory of sites, with their keys and secrets";
const IGNORED: &str = ".dockerignore excludes it";
pub(super) const NOT_TO_PACK: &str = "its mount has x-skep-pack: false";
pub(super) const SPECIAL_FILE: &str = "it is a socket, a pipe or a device";

pub(super) fn unreadable(error: &io::Error) -> String {
    format!("it cannot be read ({})", error_text(error))
}

pub(super) struct Packer<'a> {
    root: &'a Path,
    /// The mounts' sources, each with whether its content is packed.
    pub(super) mounted: BTreeMap<PathBuf, bool>,
    /// What is packed only if a mount names it, and why.
    pub(super) private: BTreeMap<PathBuf, &'static str>,
    /// What must exist, if only as an empty directory, because a service mounts over it.
    pub(super) mount_points: BTreeSet<PathBuf>,
    /// Those of the project and of its builds' contexts.
    pub(super) ignores: Vec<DockerIgnore>,
    passphrases: KnownPassphrases,
    /// What was not packed, and why.
    pub(super) left_out: BTreeMap<String, String>,
    bytes: u64,
    entries: usize,
}

/// The content of one mount.
#[derive(Default)]
pub(super) struct Listing {
    /// Each entry by its name in the archive.
    entries: BTreeMap<PathBuf, (PathBuf, Metadata)>,
    pub(super) files: usize,
    pub(super) bytes: u64,
}

impl<'a> Packer<'a> {
    pub(super) fn new(root: &'a Path, passphrases: KnownPassphrases) -> Self {
        Self {
            root,
            mount_points: BTreeSet::new(),
            ignores: Vec::new(),
            passphrases,
            mounted: BTreeMap::new(),
            private: BTreeMap::new(),
            left_out: BTreeMap::new(),
            bytes: 0,
            entries: 0,
        }
    }

    pub(super) fn print_left_out(&self) {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for (path, reason) in &self.left_out {
            let count = counts.entry(reason).or_default();
            *count += 1;
            if *count <= LISTED_MAX {
                notices::note(format!("Not packed: {path}: {reason}"));
            }
        }
        for (reason, count) in counts.into_iter().filter(|(_, count)| *count > LISTED_MAX) {
            notices::note(format!(
                "Not packed: {} more paths, each because {reason}",
                count - LISTED_MAX
            ));
        }
    }

    /// Lists what is to be packed of a path within the project.
    pub(super) fn list(&mut self, top: &Path) -> CliResult<Listing> {
        let mut listing = Listing::default();
        let source = self.root.join(top);
        if source.is_file() && self.mounted.get(&source) == Some(&false) {
            return Err(format!(
                "{} is a file, and x-skep-pack is for directories: remove the key",
                shown(top)
            )
            .into());
        }
        // An empty directory would take its place, and the service would fail without a reason.
        if source.is_file()
            && let Some(credential) = self.passphrases.credential_in(&source)?
        {
            return Err(format!(
                "cannot mount {}: it is {}, which skep never packs: if the service needs it, give \
                 it as one of the project's secrets",
                shown(top),
                credential.noun()
            )
            .into());
        }
        let mut open = Vec::from_iter(
            source
                .exists()
                .then(|| (source, PathBuf::from(PROJECT_CONTENT))),
        );
        while let Some((path, name)) = open.pop() {
            let (metadata, children) = match self.inspect(&path) {
                Ok(found) => found,
                Err(reason) => {
                    let is_needed = reason == IGNORED && self.mount_points.contains(&path);
                    self.leave_out(&path, reason);
                    if is_needed && path.is_dir() {
                        listing
                            .entries
                            .insert(name, (path.clone(), fs::symlink_metadata(path)?));
                    }
                    continue;
                }
            };
            open.extend(
                children
                    .iter()
                    .map(|child| (path.join(child), name.join(child))),
            );
            if metadata.is_symlink()
                && !fs::canonicalize(&path).is_ok_and(|target| target.starts_with(self.root))
            {
                self.leave_out(
                    &path,
                    "its target is not in the project, so only the link travels".into(),
                );
            }
            let bytes = if metadata.is_file() {
                metadata.len()
            } else {
                0
            };
            self.bytes += bytes;
            self.entries += 1;
            if self.bytes > BYTES_MAX || self.entries > ENTRIES_MAX {
                return Err(format!(
                    "with {}, the project's files exceed the limit of {} MiB or {ENTRIES_MAX} files (at {}): keep large \
                     files in an image, or give a data directory's mount \"x-skep-pack: false\" to start it empty",
                    shown(top), BYTES_MAX >> 20, path.display()
                ).into());
            }
            listing.files += usize::from(!metadata.is_dir());
            listing.bytes += bytes;
            listing.entries.insert(name, (path, metadata));
        }
        Ok(listing)
    }

    fn leave_out(&mut self, path: &Path, reason: String) {
        self.left_out
            .insert(shown(path.trim_prefix(self.root)), reason);
    }

    /// A hard link is the same file under another name.
    fn private_reason(&self, path: &Path) -> Option<&'static str> {
        let is_same =
            |private: &Path| private == path || !path.is_symlink() && is_same_file(private, path);
        let found = self.private.iter().find(|(private, _)| is_same(private));
        found.map(|(_, reason)| *reason)
    }

    fn is_ignored(&self, path: &Path) -> bool {
        // What a mount names is wanted, so only a pattern for something in it counts.
        let mount = path
            .ancestors()
            .find(|above| self.mounted.contains_key(*above));
        let mut ignores = self.ignores.iter();
        ignores.any(|ignore| ignore.excludes(path, mount.unwrap_or(self.root)))
    }

    /// Returns an entry's metadata and the names in it, or why it is not packed.
    fn inspect(&self, path: &Path) -> Result<(Metadata, Vec<PathBuf>), String> {
        let name = path.file_name().unwrap_or_default().to_str();
        let private = self.private_reason(path);
        let reason = match (self.mounted.get(path), name) {
            _ if is_sites_directory(path) => Some(SITES_DIRECTORY),
            (Some(true), _) => None,
            (Some(false), _) => Some(NOT_TO_PACK),
            (_, None) => Some("its name is not UTF-8"),
            (_, Some(".git" | ".gitignore" | ".gitkeep")) => Some("it belongs to Git"),
            (_, Some(".DS_Store")) if cfg!(target_os = "macos") => Some("it belongs to the Finder"),
            (_, Some(name)) if name.ends_with(".skep") && path.is_file() => Some("it is a bundle"),
            (_, Some(name)) if name.starts_with(".wh.") => Some("images reserve such names"),
            _ if private.is_some() => private,
            (_, Some(name)) if is_env_name(name) && !path.is_dir() => Some(ENV_FILE),
            _ => self.is_ignored(path).then_some(IGNORED),
        };
        reason.map_or(Ok(()), Err)?;
        let metadata = fs::symlink_metadata(path).map_err(|e| unreadable(&e))?;
        let children = match metadata.file_type() {
            kind if kind.is_dir() => fs::read_dir(path)
                .and_then(|all| all.map(|child| Ok(child?.file_name().into())).collect()),
            kind if kind.is_file() => match self.passphrases.credential_in(path) {
                Ok(Some(credential)) => return Err(format!("it is {}", credential.noun())),
                checked => checked.map(|_| Vec::new()),
            },
            kind if kind.is_symlink() => Ok(Vec::new()),
            _ => return Err(SPECIAL_FILE.into()),
        };
        Ok((metadata, children.map_err(|e| unreadable(&e))?))
    }
}

/// Returns whether `sites init` has written this directory, or a colleague has put its key there.
pub(crate) fn is_sites_directory(path: &Path) -> bool {
    let has_keys = |name| {
        let found = Credential::in_file(&path.join(name), &|_| false);
        matches!(found, Ok(Some(Credential::SiteKey)))
    };
    let is_file = |name: &&str| path.join(name).is_file();
    !path.is_symlink()
        && ["roster.json", "sites.key"]
            .into_iter()
            .filter(is_file)
            .any(has_keys)
}

pub(crate) fn is_env_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let mut parts = name.rsplit('.');
    // `.env.local` and `shop.env`, but not a program's `env` or `config.env.js`.
    name.starts_with(".env.")
        || name == ".envrc"
        || parts.next() == Some("env") && parts.next().is_some()
}

impl Listing {
    /// Returns the path of each in the mount, which is empty if the mount is of one file.
    pub(super) fn regular_files(&self) -> Vec<PathBuf> {
        let files = self
            .entries
            .iter()
            .filter(|(_, (_, metadata))| metadata.is_file());
        files
            .map(|(name, _)| name.trim_prefix(PROJECT_CONTENT).to_owned())
            .collect()
    }

    /// Returns `None` if not even a directory was listed.
    pub(super) fn to_tar(&self) -> CliResult<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let mut tar = TarWriter::new(&mut bytes, Format::Gnu);
        for (name, (path, metadata)) in &self.entries {
            append(&mut tar, name, path, metadata)
                .map_err(|e| format!("failed to pack {}: {e}", path.display()))?;
        }
        tar.finish()?;
        Ok((!self.entries.is_empty()).then_some(bytes))
    }
}

fn append(
    tar: &mut TarWriter<&mut Vec<u8>>,
    name: &Path,
    path: &Path,
    metadata: &Metadata,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    if metadata.is_file() {
        File::open(path)?
            .take(metadata.len() + 1)
            .read_to_end(&mut bytes)?;
        if bytes.len() as u64 != metadata.len() {
            return Err(io::Error::other(
                "it changed meanwhile: stop the program that writes it",
            ));
        }
    }
    let first_line = bytes
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    if first_line.starts_with(b"#!") && first_line.ends_with(b"\r") {
        notices::warn(format!(
            "Linux cannot run the script {}, whose lines end with CRLF: save it with LF",
            path.file_name().unwrap_or_default().display()
        ));
    }
    let [mode, uid, gid] = mode_and_owner(metadata, &bytes);
    // Web servers make their ETag of the time and the size, so the time must follow the content.
    let seconds = MTIME_MIN + Digest::of(&bytes).start() % MTIME_RANGE;
    let mut entry = Entry {
        mode: mode & if metadata.is_dir() { 0o3777 } else { 0o777 },
        uid,
        gid,
        mtime: Time {
            seconds: seconds.cast_signed(),
            nanos: 0,
        },
        ..Entry::file(tar_path(name), bytes.len() as u64)
    };
    if metadata.is_symlink() {
        entry.kind = Kind::Symlink;
        entry.link = tar_path(&fs::read_link(path)?);
    } else if metadata.is_dir() {
        entry.kind = Kind::Directory;
    }
    tar.append(&entry, bytes.as_slice())
}
