//! Lets a project be read although the env file of one of its services cannot be.
//!
//! Invariant: as in Compose, a service's `env_file` is needed only to create that service. A deploy
//! calls [`Project::check_env_files`] for each service that it sends.

use crate::Project;
use crate::load::without_dots;
use skep_compose::{ComposeError, Draft, Loaded, Service};
use skep_console::exit::CliResult;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The text of each file that a service names, or why it cannot be read.
type Texts = BTreeMap<String, Result<String, String>>;

/// Like [`Draft::finish`], but an env file that cannot be read counts as empty.
pub(crate) fn finish_without_unread(
    draft: Draft,
    texts: &Texts,
    dir: &Path,
) -> Result<Loaded, ComposeError> {
    if texts.values().all(Result::is_ok) {
        return draft.finish(texts);
    }
    // Only the merged services tell their env files from their label files and security profiles.
    let Ok(merged) = draft.clone().finish(&emptied(texts, |_| true)) else {
        return draft.finish(texts);
    };
    let services = merged.stack.services.values();
    let required: BTreeSet<PathBuf> = services
        .flat_map(|service| required_env_files(service, dir))
        .collect();
    draft.finish(&emptied(texts, |path| required.contains(path)))
}

fn emptied(texts: &Texts, may_be_missing: impl Fn(&Path) -> bool) -> Texts {
    let mut texts = texts.clone();
    for (path, text) in &mut texts {
        if text.is_err() && may_be_missing(Path::new(path)) {
            *text = Ok(String::new());
        }
    }
    texts
}

pub(crate) fn required_env_files(service: &Service, dir: &Path) -> Vec<PathBuf> {
    let files = service.env_file.0.iter();
    files
        .filter(|file| !file.is_optional)
        .map(|file| without_dots(&dir.join(&file.path)))
        .collect()
}

impl Project {
    /// Fails if the service with this `key` would lack the variables of one of its env files.
    pub fn check_env_files(&self, key: &str, service: &Service) -> CliResult {
        for path in required_env_files(service, &self.dir) {
            if let Some(reason) = self.unread_files.get(&path) {
                return Err(format!(
                    "services.{key}.env_file: open {}: {reason}: create that file, or give it \
                     \"required: false\"",
                    path.display()
                )
                .into());
            }
        }
        Ok(())
    }
}
