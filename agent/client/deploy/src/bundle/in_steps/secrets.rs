//! Finds the content of a bundle's secrets: with the user's passphrase, with the swarm's, or in the
//! swarm.
//!
//! Invariant: the client applies each secret in the bundle, or prints a warning or an error.

use crate::bundle::deploy::PROMPT;
use skep_bundle::passphrase::{self, Passphrase, Secrets};
use skep_bundle::stack_file::{BundledSecret, StackFile};
use skep_client::Client;
use skep_compose::Specs;
use skep_console::exit::{self, CliResult};
use skep_images::bundle::Bundle;
use skep_project::PassphraseSource;
use skep_types::stack::SealedSecrets;
use std::collections::BTreeSet;

/// Leaves in `specs` only the secrets whose content is known. Returns those for the leader to decrypt.
pub(super) fn fill(
    client: &Client,
    bundle: &Bundle,
    file: &StackFile,
    specs: &mut Specs,
    given: Option<Passphrase>,
    source: &PassphraseSource,
) -> CliResult<Option<SealedSecrets>> {
    let secrets = file.take_secrets(specs);
    let mut missing = BTreeSet::new();
    for secret in &secrets {
        match client.inspect_file(secret.file.kind, &secret.file.spec.name) {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                missing.insert(secret.key.clone());
            }
            Err(error) => return Err(error.into()),
        }
    }
    let contents = match (bundle.secrets()?, given) {
        (None, _) => Secrets::new(),
        (Some(encrypted), Some(given)) => given.decrypt(encrypted)?,
        (Some(encrypted), None) => {
            let sealed = BundledSecret::sealed(&secrets, encrypted);
            match client.check_sealed_secrets(&sealed) {
                Ok(()) => return Ok(Some(sealed)),
                Err(error) if error.status == Some(400) => {
                    ask(source, encrypted, passphrase::NOT_THE_FLEETS)?
                }
                Err(error) if !error.is_not_found() => return Err(error.into()),
                Err(_) if !missing.is_empty() => ask(source, encrypted, passphrase::NONE_GIVEN)?,
                Err(_) => {
                    exit::warn(passphrase::NOT_APPLIED);
                    Secrets::new()
                }
            }
        }
    };
    BundledSecret::fill(specs, secrets, contents, &missing)?;
    Ok(None)
}

fn ask(source: &PassphraseSource, encrypted: &[u8], reason: &str) -> CliResult<Secrets> {
    let given = source.read_if_given(PROMPT)?;
    Ok(given
        .ok_or_else(|| passphrase::ask_for(reason))?
        .decrypt(encrypted)?)
}
