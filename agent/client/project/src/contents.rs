//! What goes into a bundle, apart from the images.

use crate::files::known_passphrases::KnownPassphrases;
use crate::{Project, check};
use skep_bundle::passphrase::Secrets;
use skep_bundle::stack_file::{self, ANY_NAME};
use skep_compose::{BundleSettings, NewFile, Specs, is_open};
use skep_console::exit::CliResult;
use skep_model::FileKind;
use skep_units::error_text;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

pub struct Contents {
    pub stack_file: String,
    pub specs: Specs,
    pub secrets: Secrets,
    /// The names of the services' images.
    pub images: Vec<String>,
}

impl Contents {
    /// Reads the stack's configs and, `with_secrets`, its secrets.
    pub fn read(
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
                file.spec.data = read_content(file)?;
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
            check::validate(&specs)?;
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
            images: images.collect::<BTreeSet<_>>().into_iter().collect(),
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
             project's secrets",
            config.spec.name,
            credential.noun()
        )
        .into()),
        None => Ok(()),
    }
}

/// Returns the content of a secret or config.
pub fn read_content(file: &NewFile) -> CliResult<Vec<u8>> {
    let Some(path) = &file.path else {
        return Ok(file.spec.data.clone());
    };
    let failed = |verb: &str, error| {
        let noun = file.kind.noun();
        format!(
            "{noun} {}: {verb} {path}: {}",
            file.spec.name,
            error_text(&error)
        )
    };
    let opened = File::open(path).map_err(|error| failed("open", error))?;
    let mut bytes = Vec::new();
    // One byte past the limit lets the check of the specs see that the content is too large.
    let read = opened
        .take(file.kind.bytes_max() as u64 + 1)
        .read_to_end(&mut bytes);
    read.map_err(|error| failed("read", error))?;
    Ok(bytes)
}
