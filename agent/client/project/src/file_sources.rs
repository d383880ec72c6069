//! Gives the sources of secrets and configs Compose's meaning: one may be empty, and it is needed only
//! to create a service that mounts it.

use crate::Project;
use skep_compose::{Content, Service};
use skep_console::exit::CliResult;
use skep_model::{EMPTY_LABEL, FileKind};
use skep_units::error_text;
use std::fs;

/// A secret or config whose content this computer does not have.
#[derive(Clone)]
pub(crate) struct MissingSource {
    kind: FileKind,
    key: String,
    problem: String,
}

/// Returns whether the source is empty, or why it is missing.
fn is_source_empty(content: &Content) -> Result<bool, String> {
    let variable = &content.environment;
    if !variable.name.is_empty() {
        let value = variable.value().map(str::is_empty);
        return value.ok_or_else(|| format!("variable {} is not set", variable.name));
    }
    if content.file.is_empty() {
        return Ok(false);
    }
    // A pipe has no length either, and only reading it would tell.
    fs::metadata(&content.file)
        .map(|metadata| metadata.is_file() && metadata.len() == 0)
        .map_err(|error| format!("open {}: {}", content.file, error_text(&error)))
}

impl Project {
    /// Labels the empty sources, and records the missing ones for [`Self::check_file_sources`].
    pub(crate) fn survey_file_sources(&mut self) {
        let project = self.name.as_deref().unwrap_or_default();
        let stack = &mut self.loaded.stack;
        for (kind, contents) in [
            (FileKind::Secret, &mut stack.secrets),
            (FileKind::Config, &mut stack.configs),
        ] {
            for (key, content) in contents {
                match is_source_empty(content) {
                    _ if content.external.is_external => {}
                    Ok(false) => {}
                    Ok(true) => {
                        let labels = &mut content.labels.0;
                        labels.insert(EMPTY_LABEL.to_owned(), true.to_string());
                    }
                    Err(problem) => {
                        // A deploy sends no content for an external object, and leaves the fleet's alone.
                        let mut external = Content::default();
                        external.external.is_external = true;
                        external.name = match content.name.as_str() {
                            "" => format!("{project}_{key}"),
                            name => name.to_owned(),
                        };
                        *content = external;
                        self.missing_sources.push(MissingSource {
                            kind,
                            key: key.clone(),
                            problem,
                        });
                    }
                }
            }
        }
    }

    /// Fails if the service with this `key` mounts a secret or config whose source is missing.
    pub fn check_file_sources(&self, key: &str, service: &Service) -> CliResult {
        for missing in &self.missing_sources {
            let references = match missing.kind {
                FileKind::Secret => &service.secrets.0,
                FileKind::Config => &service.configs.0,
            };
            if references.iter().any(|used| used.source == missing.key) {
                return Err(format!(
                    "{} {}, which service {key} needs: {}: provide it, or name only the other services",
                    missing.kind.noun(),
                    missing.key,
                    missing.problem
                )
                .into());
            }
        }
        Ok(())
    }
}
