//! Finds the content of a bundle's secrets: with the user's passphrase, with the swarm's, or in the
//! swarm.
//!
//! Invariant: a secret that the bundle carries is applied, or the user is told that it was not.

use super::passphrase::{self, Secrets};
use crate::args::command::Invocation;
use crate::client::percent_encode;
use crate::commands::stack::file_body;
use crate::output::exit::{self, CliResult, Exit};
use serde::de::IgnoredAny;
use skep_control::compose::{NewFile, Specs, Stack};
use skep_control::model::FileKind;
use skep_images::bundle::Bundle;
use skep_types::stack::{CHECK_SECRETS_PATH, SealedSecrets};

const ADVICE: &str = "run \"skep bundle deploy\" in a terminal or with --passphrase-file, or give \
    the agent --bundle-passphrase-file";

/// Leaves in `specs` only the secrets whose content is known. Returns those for the leader to decrypt.
pub(super) fn fill(
    inv: &Invocation,
    bundle: &Bundle,
    stack: &Stack,
    specs: &mut Specs,
) -> CliResult<Option<SealedSecrets>> {
    // The specs have the same order.
    let keys = stack
        .secrets
        .iter()
        .filter(|(_, it)| !it.external.is_external);
    let files = specs.files.extract_if(.., |it| it.kind == FileKind::Secret);
    let secrets: Vec<(String, NewFile)> = keys.map(|(key, _)| key.clone()).zip(files).collect();
    let mut missing = Vec::new();
    for (key, file) in &secrets {
        match inv
            .client
            .get(&format!("/secrets/{}", percent_encode(&file.spec.name)))
        {
            Ok(_) => {}
            Err(error) if error.is_not_found() => missing.push(key.clone()),
            Err(error) => return Err(error.into()),
        }
    }
    let mut contents = Secrets::new();
    if let Some(encrypted) = bundle.secrets()? {
        let bodies = secrets.iter().map(|(key, it)| (key.clone(), file_body(it)));
        let sealed = SealedSecrets {
            encrypted: String::from_utf8_lossy(encrypted).into_owned(),
            specs: bodies.collect(),
        };
        match decrypt(inv, &sealed, !missing.is_empty())? {
            Some(decrypted) => contents = decrypted,
            None => return Ok(Some(sealed)),
        }
    }
    for (key, mut file) in secrets.into_iter().rev() {
        if let Some(content) = contents.remove(&key) {
            file.spec.data = content;
            file.path = None;
            specs.files.insert(0, file);
        } else if missing.contains(&key) {
            return Err(Exit::failure(format!(
                "secret {0} is neither in the bundle nor in the swarm: make it \
                 (\"secret create {0} FILE\"), or recreate the bundle with --with-secrets",
                file.spec.name
            )));
        }
    }
    Ok(None)
}

/// Returns `None` if the leader has the passphrase. Asks for it only if a secret `is_missing`, or if
/// the leader has another one.
fn decrypt(
    inv: &Invocation,
    sealed: &SealedSecrets,
    is_missing: bool,
) -> CliResult<Option<Secrets>> {
    let mut problem = "the bundle's secrets are encrypted and the passphrase is empty";
    if !inv.flags.changed("passphrase-file") {
        match inv.client.post_as::<IgnoredAny>(CHECK_SECRETS_PATH, sealed) {
            Ok(_) => return Ok(None),
            Err(error) if error.status == Some(400) => {
                problem = "the fleet's passphrase does not decrypt the bundle's secrets";
            }
            Err(error) if !error.is_not_found() => return Err(error.into()),
            Err(_) if is_missing => {}
            Err(_) => {
                exit::warn(
                    "WARNING: the bundle's secrets were not applied for lack of the passphrase, so \
                     the swarm keeps its own: give --passphrase-file, or the agent \
                     --bundle-passphrase-file",
                );
                return Ok(Some(Secrets::new()));
            }
        }
    }
    let passphrase = passphrase::read_if_given(inv, "Passphrase of the secrets: ")?;
    let passphrase = passphrase.ok_or_else(|| format!("{problem}: {ADVICE}"))?;
    passphrase.decrypt(sealed.encrypted.as_bytes()).map(Some)
}
