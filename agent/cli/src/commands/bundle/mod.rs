//! The `bundle` commands. A bundle is one file with a stack and every image that it needs.
//!
//! [`skep_images::bundle`] defines the format. This module handles the files, the node and the
//! stack, which is resolved at creation and deployed like any other.

mod create;
mod deploy;
mod node;
mod passphrase;

use super::inspect;
use crate::args::command::{Arity, Command, Invocation};
use crate::opts::files;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::template::Scope;
use serde_json::json;
use skep_images::bundle::{Bundle, PublicKey};
use std::path::Path;

/// Maximum size of a key file. A real one is about a tenth of this.
const KEY_BYTES_MAX: u64 = 4 << 10;
/// Label on a config in a bundle's stack whose binary content is stored as base64.
const BASE64_LABEL: &str = "skep.bundle.base64";
const KEY_FLAGS: &str =
    ". key list Require a signature by this minisign public key, or by the key in this file";

pub(super) const COMMANDS: &[Command] = &[
    create::COMMAND,
    deploy::COMMAND,
    Command::new(
        &["bundle inspect"],
        "[OPTIONS] BUNDLE [BUNDLE...]",
        "Show the contents of bundles",
        Arity::AtLeast(1),
        &[inspect::FLAGS],
        |inv| {
            inspect::print_each(inv, &inv.operands, |name| match describe(name) {
                Ok(text) => Ok((text, Scope::document())),
                Err(e) => Err(crate::client::RequestError::local(e.message)),
            })
        },
    ),
    Command::new(
        &["bundle verify"],
        "[OPTIONS] BUNDLE",
        "Verify the integrity and signature of a bundle",
        Arity::Exactly(1),
        &[KEY_FLAGS],
        verify,
    ),
];

impl From<skep_images::Error> for Exit {
    fn from(e: skep_images::Error) -> Self {
        Self::failure(e.message)
    }
}

fn describe(path: &str) -> Result<String, skep_images::Error> {
    let bundle = Bundle::open(Path::new(path), &[])?;
    let images = bundle.images()?.into_iter().map(|image| {
        let layers = image.layers.iter();
        json!({
            "Name": image.name,
            "Platform": image.platform.to_string(),
            "Id": image.id,
            "Layers": layers.clone().map(|(digest, _)| digest).collect::<Vec<_>>(),
            "Size": layers.map(|(_, size)| size).sum::<u64>(),
        })
    });
    let images: Vec<_> = images.collect();
    let description = json!({
        "Id": bundle.digest()?,
        "Base": bundle.base()?,
        "SignedBy": bundle.signer(),
        "HasSecrets": bundle.secrets()?.is_some(),
        "Images": images,
        "LeftOut": bundle.left_out(),
        "Stack": String::from_utf8_lossy(bundle.stack()?),
    });
    Ok(description.to_string())
}

fn verify(inv: &Invocation) -> CliResult {
    let path = &inv.operands[0];
    let keys = parse_keys(inv.flags.list("key"))?;
    let bundle = Bundle::open(Path::new(path), &keys)?;
    bundle
        .verify(&mut |_| {})
        .map_err(|e| Exit::failure(format!("{path}: {e}")))?;
    let signed = match (bundle.signer(), keys.is_empty()) {
        (None, _) => "not signed".to_owned(),
        (Some(key), true) => {
            format!("signed by {key}, which was not checked: pass its public key with --key")
        }
        (Some(key), false) => format!("signed by {key}"),
    };
    exit::print_line(&format!("{path} is intact, {signed}"))
}

/// Parses public keys, each given literally or as a file path.
pub(super) fn parse_keys(values: &[String]) -> CliResult<Vec<PublicKey>> {
    let read = |text: &String| -> CliResult<PublicKey> {
        if let Ok(key) = text.parse() {
            return Ok(key);
        }
        let file = files::read(text, KEY_BYTES_MAX)?;
        let key = String::from_utf8_lossy(&file).parse::<PublicKey>();
        key.map_err(|e| Exit::failure(format!("{text}: {e}")))
    };
    values.iter().map(read).collect()
}
