//! Keeps a fleet's credentials out of a build's context, where `COPY .` would put them into the image.

use crate::commands::stack::project_files::dockerignore::DockerIgnore;
use crate::commands::stack::project_files::is_env_name;
use crate::commands::stack::project_files::known_passphrases::KnownPassphrases;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::text::printable;
use crate::sys;
use skep_tree::{Entry, Format, Kind, TarWriter, tar_path};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read as _, Write};
use std::path::{Path, PathBuf};

/// The Dockerfile's name in a filtered context. The user's may be outside the context, or ignored.
pub(super) const DOCKERFILE: &str = ".skep.Dockerfile";
const IGNORE_FILE: &str = ".dockerignore";

/// What Docker would send of a directory, less the credentials.
pub(super) struct FilteredContext {
    root: PathBuf,
    dockerfile: PathBuf,
    paths: Vec<PathBuf>,
}

/// Returns `None` if Docker would send no credential, and so can read the directory itself.
pub(super) fn without_credentials(
    root: &Path,
    dockerfile: &Path,
    project: &Path,
) -> CliResult<Option<FilteredContext>> {
    let root =
        fs::canonicalize(root).map_err(|error| format!("context {}: {error}", root.display()))?;
    let own_ignore_file = dockerfile.with_added_extension("dockerignore");
    let ignore_file = if own_ignore_file.exists() {
        own_ignore_file
    } else {
        root.join(IGNORE_FILE)
    };
    let ignore = DockerIgnore::read(&root, &ignore_file)?;
    let passphrases = KnownPassphrases::find(project, &[]);
    let mut paths = Vec::new();
    let mut has_credential = false;
    let mut open = vec![root.clone()];
    while let Some(directory) = open.pop() {
        let about = |error: io::Error| Exit::failure(format!("{}: {error}", directory.display()));
        for entry in fs::read_dir(&directory).map_err(about)? {
            let entry = entry.map_err(about)?;
            let path = entry.path();
            let kind = entry.file_type().map_err(about)?;
            if ignore.excludes(&path, &root) {
                continue;
            }
            // Docker names a file that it needs and cannot read.
            if kind.is_file()
                && let Ok(Some(credential)) = passphrases.credential_in(&path)
            {
                let line = format!(
                    "Not given to the build: {}: it is {}",
                    path.display(),
                    credential.noun()
                );
                exit::warn(&printable(&line));
                has_credential = true;
                continue;
            }
            // Builds of web applications read such files on purpose.
            if kind.is_file() && is_env_name(&entry.file_name().to_string_lossy()) {
                exit::warn(&printable(&format!(
                    "WARNING: the build gets {}, which may hold passwords: .dockerignore keeps it out of the image",
                    path.display()
                )));
            }
            open.extend(kind.is_dir().then(|| path.clone()));
            paths.push(path);
        }
    }
    paths.sort();
    let dockerfile = dockerfile.to_owned();
    Ok(has_credential.then_some(FilteredContext {
        root,
        dockerfile,
        paths,
    }))
}

impl FilteredContext {
    /// Writes it as a tar archive, with the stack file's own text of the Dockerfile if there is one.
    pub(super) fn write(&self, to: impl Write, inline_dockerfile: Option<&str>) -> io::Result<()> {
        let about = |path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        };
        let dockerfile = match inline_dockerfile {
            Some(text) => text.as_bytes().to_vec(),
            None => fs::read(&self.dockerfile).map_err(|error| about(&self.dockerfile, error))?,
        };
        let mut to = BufWriter::new(to);
        let mut tar = TarWriter::new(&mut to, Format::Gnu);
        tar.append(
            &Entry::file(DOCKERFILE, dockerfile.len() as u64),
            dockerfile.as_slice(),
        )?;
        // The user's patterns have been applied. This one keeps the two files out of the image.
        let patterns = format!("{DOCKERFILE}\n{IGNORE_FILE}\n");
        tar.append(
            &Entry::file(IGNORE_FILE, patterns.len() as u64),
            patterns.as_bytes(),
        )?;
        let replaced = self.root.join(IGNORE_FILE);
        for path in self.paths.iter().filter(|path| **path != replaced) {
            self.append(&mut tar, path)
                .map_err(|error| about(path, error))?;
        }
        tar.finish()?;
        to.flush()
    }

    fn append(&self, tar: &mut TarWriter<impl Write>, path: &Path) -> io::Result<()> {
        let name = tar_path(path.strip_prefix(&self.root).unwrap_or(path));
        let metadata = fs::symlink_metadata(path)?;
        // Docker's client sends the same owners.
        let mut entry = Entry {
            uid: 0,
            gid: 0,
            ..Entry::of_metadata(name, &metadata)
        };
        match entry.kind {
            Kind::File => {
                let mut file = File::open(path)?;
                let mut start = Vec::new();
                (&mut file).take(4).read_to_end(&mut start)?;
                let [mode, ..] = sys::mode_and_owner(&metadata, &start);
                entry.mode = mode & 0o7777;
                tar.append(&entry, start.as_slice().chain(file))
            }
            Kind::Symlink => {
                entry.link = tar_path(&fs::read_link(path)?);
                tar.append(&entry, io::empty())
            }
            Kind::Directory => tar.append(&entry, io::empty()),
            _ => Ok(()),
        }
    }
}
