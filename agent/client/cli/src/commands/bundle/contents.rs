//! What `bundle create` and `skep up` put into a bundle, apart from the images.

use crate::commands::stack::project_files::known_passphrases::KnownPassphrases;
use crate::commands::stack::{self, Project};
use crate::output::exit::CliResult;
use skep_bundle::passphrase::Secrets;
use skep_bundle::stack_file::{self, ANY_NAME};
use skep_control::compose::{BundleSettings, NewFile, Specs, is_open};
use skep_control::model::FileKind;
use std::collections::BTreeSet;
use std::path::Path;

pub(crate) struct Contents {
    pub(crate) stack_file: String,
    pub(crate) specs: Specs,
    pub(crate) secrets: Secrets,
    /// The names of the services' images.
    pub(crate) images: Vec<String>,
}

impl Contents {
    /// Reads the stack's configs and, `with_secrets`, its secrets.
    pub(crate) fn read(
        project: &Project,
        settings: &BundleSettings,
        with_secrets: bool,
    ) -> CliResult<Self> {
        let stack = &project.loaded.stack;
        let specs = project
            .loaded
            .specs(settings.stack.as_deref().unwrap_or(ANY_NAME));
        let mut specs = specs.map_err(|problem| problem.to_string())?;
        let passphrases = KnownPassphrases::find(&project.dir, &[]);
        for file in &mut specs.files {
            if file.kind == FileKind::Config {
                refuse_credential(file, &passphrases)?;
            }
            if with_secrets || file.kind == FileKind::Config {
                file.spec.data = stack::read_content(file)?;
                file.path = None;
            }
        }
        let is_open_secret = |file: &&NewFile| {
            file.kind == FileKind::Secret && is_open(&String::from_utf8_lossy(&file.spec.data))
        };
        if let Some(secret) = specs.files.iter().find(is_open_secret) {
            return Err(format!(
                "secret {} comes from a variable of x-skep-site: give it to each site with \"skep \
                 sites set --secret\", and create the bundle without --with-secrets",
                secret.spec.name
            )
            .into());
        }
        if !is_open(&stack.to_yaml()) {
            stack::check::validate(&specs)?;
        }
        // The specs begin with the secrets, in the same order.
        let declared = stack.secrets.iter();
        let declared = declared.filter(|(_, secret)| with_secrets && !secret.external.is_external);
        let secrets = declared.zip(&specs.files);
        let secrets = secrets.map(|((key, _), file)| (key.clone(), file.spec.data.clone()));
        let images = stack.services.values().map(|service| service.image.clone());
        Ok(Self {
            stack_file: stack_file::print(stack, settings, &specs)?,
            secrets: secrets.collect(),
            images: Vec::from_iter(images.collect::<BTreeSet<_>>()),
            specs,
        })
    }
}

/// A bundle has its configs in the clear.
fn refuse_credential(config: &NewFile, passphrases: &KnownPassphrases) -> CliResult {
    let path = config
        .path
        .as_deref()
        .map(Path::new)
        .filter(|path| path.is_file());
    // The next step names a file that cannot be read.
    match path.and_then(|path| passphrases.credential_in(path).ok().flatten()) {
        Some(credential) => Err(format!(
            "config {} is {}, which skep never packs: if a service needs it, give it as one of the \
             stack's secrets",
            config.spec.name,
            credential.noun()
        )
        .into()),
        None => Ok(()),
    }
}
