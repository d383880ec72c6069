//! An OS release as a bundle. A document takes the place of the stack, the packages are the layer of
//! its only image, and the profiles are its secrets.
//!
//! Invariant: the document is no Compose file, so a version without OS releases refuses the bundle.

use crate::passphrase::Secrets;
use serde::{Deserialize, Serialize};
use skep_images::bundle::Bundle;
use skep_model::os::{OsRelease, Profile};
use std::io::Read;

const DOCUMENT_START: &[u8] = br#"{"skep-os-release":"#;
const FORMAT: u32 = 1;
/// The name of the secret that has all profiles.
const PROFILES_SECRET: &str = "profiles";

#[derive(Serialize, Deserialize)]
struct Document {
    #[serde(rename = "skep-os-release")]
    format: u32,
    release: OsRelease,
}

/// Returns whether a bundle's stack stands for an OS release.
pub fn is_document(stack: &[u8]) -> bool {
    stack.starts_with(DOCUMENT_START)
}

/// Returns a bundle's stack, and the secrets to encrypt.
pub fn split(mut release: OsRelease) -> Result<(Vec<u8>, Secrets), String> {
    let profiles = std::mem::take(&mut release.profiles);
    let mut secrets = Secrets::new();
    if !profiles.is_empty() {
        let json = serde_json::to_vec(&profiles).map_err(|error| error.to_string())?;
        secrets.insert(PROFILES_SECRET.to_owned(), json);
    }
    let document = serde_json::to_vec(&Document {
        format: FORMAT,
        release,
    });
    Ok((document.map_err(|error| error.to_string())?, secrets))
}

/// Returns the release without its profiles, or `None` if the bundle has a stack.
pub fn read(bundle: &Bundle) -> Result<Option<OsRelease>, String> {
    let stack = bundle.stack().map_err(|error| error.message)?;
    if !is_document(stack) {
        return Ok(None);
    }
    match serde_json::from_slice::<Document>(stack) {
        Ok(document) if document.format == FORMAT => Ok(Some(document.release)),
        _ => Err("the bundle's OS release is for a newer skep".to_owned()),
    }
}

/// Returns the profiles in a bundle's decrypted secrets.
pub fn profiles(secrets: &Secrets) -> Result<Vec<Profile>, String> {
    let json = secrets.get(PROFILES_SECRET);
    let profiles = json.and_then(|json| serde_json::from_slice(json).ok());
    profiles.ok_or_else(|| "the bundle's profiles are damaged".to_owned())
}

/// Returns the archive of the packages that has `digest`.
pub fn packages(bundle: &Bundle, digest: &str) -> Result<Box<dyn Read + Send>, String> {
    let layer = digest
        .parse()
        .ok()
        .and_then(|digest| bundle.open_layer(&digest));
    Ok(Box::new(layer.ok_or("the bundle lacks its packages")?))
}
