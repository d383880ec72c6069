//! Renders one container's catalogue configs and replaces their files. Calls block.
//!
//! **Invariants:** a file changes by a rename, and only to a complete, successful rendering. A
//! reload is marked as due before the rename, so the next agent performs one that this one missed.

use crate::secrets::{LivePaths, Permissions, RenderedFile};
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_control::catalog::reload::{LiveTemplate, Reload, Rewrite};
use skep_control::catalog::{Catalog, CatalogTemplate, Reader};
use skep_control::template::{TaskContext, expansion_error};
use std::fs;

/// All that the next agent needs to continue.
#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(super) task: TaskContext,
    env: Vec<String>,
    configs: Vec<Config>,
}

#[derive(Serialize, Deserialize)]
struct Config {
    /// Its number among the container's secrets and configs.
    number: usize,
    name: String,
    source: String,
    permissions: Permissions,
}

impl Manifest {
    /// Returns `None` if none of `files` is a catalogue config.
    pub(crate) fn new(task: &TaskContext, env: &[String], files: &[RenderedFile]) -> Option<Self> {
        let configs = files.iter().enumerate().filter_map(|(number, file)| {
            let (name, source) = file.catalog_template.clone()?;
            Some(Config {
                number,
                name,
                source,
                permissions: file.permissions,
            })
        });
        let configs: Vec<Config> = configs.collect();
        (!configs.is_empty()).then(|| Self {
            task: task.clone(),
            env: env.to_vec(),
            configs,
        })
    }
}

impl Config {
    fn failure(&self, cause: &str) -> String {
        expansion_error(&format!("config {}", self.name), cause)
    }
}

/// The catalogue configs of one container.
pub(super) struct LiveFiles {
    paths: LivePaths,
    manifest: Manifest,
    /// One for each of the manifest's configs.
    templates: Vec<LiveTemplate>,
}

/// The outcome of a refresh.
#[derive(Default)]
pub(super) struct Refreshed {
    /// Why the first file that is out of date is so.
    pub(super) error: Option<String>,
    /// A write failed, which may succeed later with the same catalogue.
    pub(super) should_retry: bool,
    pub(super) is_reload_due: bool,
}

impl LiveFiles {
    fn new(paths: LivePaths, manifest: Manifest) -> Result<Self> {
        let parse = |config: &Config| {
            let parsed = CatalogTemplate::parse(&config.source).map(LiveTemplate::new);
            parsed.map_err(|cause| Error::invalid(config.failure(&cause)))
        };
        Ok(Self {
            templates: manifest.configs.iter().map(parse).collect::<Result<_>>()?,
            paths,
            manifest,
        })
    }

    /// Writes the first rendering of each file, and then the manifest.
    pub(super) fn create(paths: LivePaths, manifest: Manifest, catalog: &Catalog) -> Result<Self> {
        let mut files = Self::new(paths, manifest)?;
        if let Some(error) = files.refresh(catalog, Reload::Never).error {
            return Err(Error::invalid(error));
        }
        disk::write_record(&files.paths.manifest(), &files.manifest, Durability::Cached)?;
        Ok(files)
    }

    /// Continues with the files of an earlier agent. Returns `None` if the container has none.
    pub(super) fn open(paths: LivePaths) -> Result<Option<Self>> {
        let manifest = disk::read_record(&paths.manifest())?;
        manifest.map(|it| Self::new(paths, it)).transpose()
    }

    /// Brings each file up to date. One that fails does not hold up the others.
    pub(super) fn refresh(&mut self, catalog: &Catalog, reload: Reload) -> Refreshed {
        let Manifest { task, env, configs } = &self.manifest;
        let mut outcome = Refreshed::default();
        for (config, template) in configs.iter().zip(&mut self.templates) {
            let current = fs::read_to_string(self.paths.file(config.number)).ok();
            let rewrite =
                template.refresh(catalog, Reader { task, env }, reload, current.as_deref());
            let written = rewrite.and_then(|rewrite| {
                let written = rewrite.map_or(Ok(()), |it| replace(&self.paths, config, &it));
                outcome.should_retry |= written.is_err();
                written.map_err(|error| format!("cannot write the file: {error}"))
            });
            if let Err(cause) = written {
                outcome.error.get_or_insert_with(|| config.failure(&cause));
            }
        }
        outcome.is_reload_due = self.paths.reload_mark().exists();
        outcome
    }
}

fn replace(paths: &LivePaths, config: &Config, rewrite: &Rewrite) -> std::io::Result<()> {
    let staged = paths.staged();
    config.permissions.write(&staged, rewrite.text.as_bytes())?;
    if rewrite.needs_reload {
        fs::write(paths.reload_mark(), [])?;
    }
    fs::rename(staged, paths.file(config.number))
}
