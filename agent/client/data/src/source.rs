//! Opens the backup that the user names: a file, standard input, an extracted directory, or a
//! destination of nightly backups.

use crate::nightly::stored::{Destination, Stored};
use serde::{Deserialize, Serialize};
use skep_backup::destination::Snapshot;
use skep_backup::reader::{Locked, Opened, SharedSections};
use skep_backup::sections::{Index, Section, Sections};
use skep_bundle::passphrase::Passphrase;
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_console::meter::Meter;
use skep_console::notices;
use skep_console::pack;
use skep_console::text::printable;
use skep_model::backup::SavedVolume;
use skep_project::PassphraseSource;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::thread::JoinHandle;

/// The files of an extracted directory, beside its volumes and paths.
pub(crate) const STATE_FILE: &str = "swarm.backup";
pub(crate) const IMAGES_FILE: &str = "images.tar";
pub(crate) const LISTING_FILE: &str = "index.json";

/// The content of [`LISTING_FILE`]. It is written last, so only a complete directory has it.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Extracted {
    pub(crate) has_volumes: bool,
    pub(crate) index: Index,
    /// The directory of each volume, by its number.
    pub(crate) directories: BTreeMap<usize, String>,
    /// What each of those held when it was written.
    pub(crate) sizes: BTreeMap<usize, TreeSize>,
}

/// The regular files below a directory, and the sum of their sizes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TreeSize {
    files: u64,
    bytes: u64,
}

impl TreeSize {
    pub(crate) fn of(dir: &Path) -> io::Result<Self> {
        let mut size = Self::default();
        let mut open = vec![dir.to_owned()];
        while let Some(dir) = open.pop() {
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                let metadata = entry.metadata()?;
                if metadata.is_dir() {
                    open.push(entry.path());
                } else if metadata.is_file() {
                    size.files += 1;
                    size.bytes += metadata.len();
                }
            }
        }
        Ok(size)
    }

    /// Fails unless `dir` still has this size. A copy that was cut short would restore as a whole one.
    fn check(self, dir: &Path, listing: &str) -> CliResult {
        let shown = dir.display();
        let found = Self::of(dir)
            .map_err(|error| format!("cannot read {shown}: {}", files::error_text(&error)))?;
        if found == self {
            return Ok(());
        }
        Err(Exit::failure(format!(
            "{shown} has {} files with {} bytes, but the backup had {} with {}: unpack the backup \
             again. If you have changed it on purpose, remove \"Sizes\" from {listing}",
            found.files, found.bytes, self.files, self.bytes
        )))
    }
}

/// Returns true if the file begins as a backup does.
pub fn is_backup(path: &str) -> bool {
    const MAGIC: &[u8; 12] = b"skep-backup-";
    let mut start = [0; MAGIC.len()];
    // Reading a pipe would take these bytes from its real reader.
    let is_file = std::fs::metadata(path).is_ok_and(|found| found.is_file());
    is_file
        && File::open(path)
            .and_then(|mut file| file.read_exact(&mut start))
            .is_ok()
        && start == *MAGIC
}

/// Names a volume or path of a backup in a message.
pub fn label(volume: &SavedVolume) -> String {
    printable(&format!("{} of {}", volume.title(), volume.hostname)).to_string()
}

/// A backup that the user has named.
pub struct BackupFile {
    /// A file, an extracted directory, `-` for standard input, or a destination without credentials.
    pub path: String,
    /// The same with the credentials.
    pub operand: String,
    /// A destination's other backups are shown too.
    pub lists_all: bool,
    pub passphrase: PassphraseSource,
    /// No progress is shown while it is read.
    pub is_quiet: bool,
}

pub(crate) struct Source {
    pub(crate) path: String,
    pub(crate) passphrase: Passphrase,
    /// It counts the bytes that are read.
    pub(crate) meter: Meter,
    /// The backup, if it is at a destination.
    pub(crate) stored: Option<Stored>,
}

impl Source {
    /// Prompts for the passphrase once the file is known to be a backup.
    pub(crate) fn open(
        file: &BackupFile,
        check: impl FnOnce() -> CliResult,
    ) -> CliResult<(Self, Opened)> {
        let path = file.path.as_str();
        if let Some(destination) = Destination::find(&file.operand)? {
            check()?;
            let passphrase = file.passphrase.read("Passphrase of the backup: ")?;
            return Self::at(destination, passphrase, file.lists_all, file.is_quiet);
        }
        let meter = Meter::new(file.is_quiet);
        let locked = lock(path, &meter)?;
        if path == "-" && locked.has_sections() && file.passphrase.file.is_none() {
            return Err(Exit::failure(
                "a backup on standard input needs --passphrase-file",
            ));
        }
        check()?;
        let source = Self {
            path: path.to_owned(),
            passphrase: file.passphrase.read("Passphrase of the backup: ")?,
            meter,
            stored: None,
        };
        let opened = source.unlock(locked)?;
        Ok((source, opened))
    }

    /// Opens a backup at a destination. The flags are those of [`BackupFile`].
    pub(crate) fn at(
        destination: Destination,
        passphrase: Passphrase,
        lists_all: bool,
        is_quiet: bool,
    ) -> CliResult<(Self, Opened)> {
        let (stored, passphrase) = destination.choose(passphrase, lists_all)?;
        Self::of_stored(stored, passphrase, is_quiet)
    }

    pub(crate) fn of_stored(
        stored: Stored,
        passphrase: Passphrase,
        is_quiet: bool,
    ) -> CliResult<(Self, Opened)> {
        let source = Self {
            path: stored.title.clone(),
            passphrase,
            meter: Meter::new(is_quiet),
            stored: Some(stored),
        };
        source.reopen().map(|opened| (source, opened))
    }

    /// Starts at the backup's first section again.
    pub(crate) fn reopen(&self) -> CliResult<Opened> {
        if let Some(stored) = &self.stored {
            return stored.open(&self.passphrase, &BTreeMap::new(), &self.meter);
        }
        if self.path == "-" {
            return Err(Exit::failure(
                "this restore must read the backup twice: name a file in place of -",
            ));
        }
        self.unlock(lock(&self.path, &self.meter)?)
    }

    /// Returns the backup if it is one with lists of its files.
    pub(crate) fn snapshot(&self) -> Option<&Snapshot> {
        self.stored.as_ref()?.snapshot.as_ref()
    }

    /// Only root can give files their owners, so a directory that another user wrote has lost them.
    pub(crate) fn warn_of_lost_owners(&self) {
        let Ok(listing) = Path::new(&self.path).join(LISTING_FILE).metadata() else {
            return;
        };
        if cfg!(windows) || skep_tree::Entry::of_metadata(Vec::new(), &listing).uid != 0 {
            notices::warn(format!(
                "{} was not written by root, so its files have lost their owners, and a database \
                 may refuse them: if it does, unpack the backup again with sudo, and restore with --force",
                self.path
            ));
        }
    }

    fn unlock(&self, locked: Locked) -> CliResult<Opened> {
        let mut opened = locked.open(&self.passphrase)?;
        let dir = Path::new(&self.path);
        if !dir.is_dir() {
            return Ok(opened);
        }
        let listing = dir.join(LISTING_FILE).display().to_string();
        let json = files::read(&listing, skep_types::backup::VOLUME_LIST_BYTES_MAX as u64)?;
        let extracted: Extracted = serde_json::from_slice(&json)
            .map_err(|error| format!("{listing} is damaged: {error}"))?;
        let mut queue = VecDeque::new();
        for (number, relative) in &extracted.directories {
            if !Path::new(relative)
                .components()
                .all(|part| matches!(part, Component::Normal(_)))
            {
                return Err(format!("{listing} is damaged: it names {relative:?}").into());
            }
            if let Some(size) = extracted.sizes.get(number) {
                size.check(&dir.join(relative), &listing)?;
            }
            queue.push_back((Section::Tar(*number), dir.join(relative)));
        }
        queue.extend(
            extracted
                .index
                .has_images
                .then(|| (Section::Images, dir.join(IMAGES_FILE))),
        );
        let sections = DirectorySections {
            queue,
            current: Box::new(io::empty()),
            packing: None,
            failure: None,
            meter: self.meter.clone(),
        };
        opened.sections = SharedSections::new(&self.path, Box::new(sections));
        opened.index = extracted.index;
        opened.has_volumes = extracted.has_volumes;
        Ok(opened)
    }
}

pub(crate) fn no_backup(path: &str) -> String {
    format!("{path} is no backup, and no directory into which all of one was extracted")
}

fn lock(path: &str, meter: &Meter) -> CliResult<Locked> {
    let from: Box<dyn Read + Send> = if path == "-" {
        Box::new(io::stdin())
    } else if Path::new(path).is_dir() {
        let state = Path::new(path).join(STATE_FILE);
        if !state.exists() {
            return Err(no_backup(path).into());
        }
        Box::new(files::open(&state.display().to_string())?)
    } else {
        Box::new(files::open(path)?)
    };
    Ok(Locked::read(
        path,
        Box::new(Metered::new(from, meter.clone())),
    )?)
}

/// Packs each directory as the tar that an export would be.
struct DirectorySections {
    queue: VecDeque<(Section, PathBuf)>,
    current: Box<dyn Read + Send>,
    packing: Option<JoinHandle<io::Result<u64>>>,
    /// Every later read fails too, whichever thread met the error first.
    failure: Option<String>,
    meter: Meter,
}

impl Read for DirectorySections {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.current.read(buffer)?;
        self.meter.advance(count as u64);
        if let Some(packing) = self.packing.take_if(|_| count == 0 && !buffer.is_empty()) {
            let packed = packing
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.failure = packed.err().map(|error| error.to_string());
        }
        self.failure
            .clone()
            .map_or(Ok(count), |failure| Err(io::Error::other(failure)))
    }
}

impl Sections for DirectorySections {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        // Closing the pipe ends the thread that packs a skipped section.
        self.current = Box::new(io::empty());
        self.packing = None;
        let Some((section, path)) = self.queue.pop_front() else {
            return Ok(None);
        };
        if section == Section::Images {
            self.current = Box::new(File::open(path)?);
        } else {
            let (reader, writer) = io::pipe()?;
            self.current = Box::new(reader);
            self.packing = Some(std::thread::spawn(move || pack(writer, &path, ".", false)));
        }
        Ok(Some(section))
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        io::copy(self, &mut io::sink()).map(|_| true)
    }
}

/// Counts the bytes that pass.
pub(crate) struct Metered<R> {
    from: R,
    meter: Meter,
}

impl<R> Metered<R> {
    pub(crate) fn new(from: R, meter: Meter) -> Self {
        Self { from, meter }
    }
}

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.meter.advance(count as u64);
        Ok(count)
    }
}
