//! Creates the networks, secrets and configs that a backup's services need, and that belong to none of its stacks.
//! The leader cannot check a deploy without them.

use super::applications::stack_of;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_client::Client;
use skep_client::filters::Filters;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_control::state::Application;
use skep_model::{FileKind, FileSpec, Labels};
use skep_types::secret;

/// Dropping it removes what it has created, so that a refused restore has changed nothing.
pub(super) struct External<'a> {
    client: &'a Client,
    networks: Vec<String>,
    files: Vec<(FileKind, String)>,
}

impl<'a> External<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self {
            client,
            networks: Vec::new(),
            files: Vec::new(),
        }
    }

    /// Creates those of an application's objects that are missing and not its stack's.
    pub(super) fn create(&mut self, application: &Application) -> CliResult {
        let client = self.client;
        let is_external =
            |labels: &Labels| application.stack.is_empty() || stack_of(labels) != application.stack;
        for (name, spec) in &application.networks {
            if is_external(&spec.labels)
                && client
                    .networks(&Filters::none())?
                    .iter()
                    .all(|network| network.name != *name)
            {
                notices::note(format!("Creating network {name}"));
                client.create_network(spec)?;
                self.networks.push(name.clone());
            }
        }
        for (kind, files) in [
            (FileKind::Secret, &application.secrets),
            (FileKind::Config, &application.configs),
        ] {
            for (name, file) in files {
                if is_external(&file.labels) && id_of(client, kind, name)?.is_none() {
                    notices::note(format!("Creating {} {name}", kind.noun()));
                    client.create_file(kind, &file_spec(file))?;
                    self.files.push((kind, name.clone()));
                }
            }
        }
        Ok(())
    }

    pub(super) fn keep(&mut self) {
        self.networks.clear();
        self.files.clear();
    }
}

impl Drop for External<'_> {
    fn drop(&mut self) {
        for name in &self.networks {
            if let Err(error) = self.client.remove_network(name) {
                notices::warn(format!("network {name} is left over: {error}"));
            }
        }
        for (kind, name) in &self.files {
            if let Err(error) = self.client.remove_file(*kind, name) {
                notices::warn(format!("{} {name} is left over: {error}", kind.noun()));
            }
        }
    }
}

/// Returns the ID of the secret or config with exactly this name.
pub(super) fn id_of(client: &Client, kind: FileKind, name: &str) -> CliResult<Option<String>> {
    let mut all = client.files(kind, &Filters::none())?.into_iter();
    Ok(all.find(|file| file.spec.name == name).map(|file| file.id))
}

pub(super) fn file_spec(file: &FileSpec) -> secret::Spec {
    secret::Spec {
        data: Some(STANDARD.encode(&file.data)),
        driver: None,
        labels: file.labels.clone(),
        name: file.name.clone(),
        templating: file.templating.clone(),
    }
}
