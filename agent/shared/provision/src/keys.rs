//! Reads and checks the key files of a provisioning directory.

use crate::{read_text, read_text_marking};
use serde::{Deserialize, Serialize};
use skep_base::disk::io_error;
use skep_base::error::{Error, Result};
use skep_base::provision::{
    BACKUP_FILE, BACKUP_PASSPHRASE_FILE, FOUNDER_FILE, PASSPHRASE_FILE, SITE_FILE, TOKEN_FILE,
};
use skep_ca::{JoinToken, RootCa};
use skep_images::Digest;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The line at which the key begins in the founder's file.
const KEY_START: &str = "-----BEGIN PRIVATE KEY-----";

/// The secrets of a provisioning directory.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Keys {
    pub token: String,
    /// Only the founder has it.
    pub ca: Option<CaPem>,
    /// That of the founder's bundles, or of a member's backup.
    pub passphrase: Option<String>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct CaPem {
    pub certificate: String,
    pub key: String,
}

pub enum Card {
    NoToken,
    /// The record has or had these keys.
    Used,
    New(JoinToken, Keys),
}

pub fn hash(token: &JoinToken) -> String {
    Digest::of(token.text.as_bytes()).to_string()
}

/// Reads and checks the key files. `used` is the hash of the last token that was taken.
pub fn read_card(dir: &Path, used: &str) -> Result<Card> {
    let read_with =
        |reader: fn(&Path) -> io::Result<String>, name: &str| match reader(&dir.join(name)) {
            Ok(text) => Ok(Some(text)),
            Err(e) if e.kind() == ErrorKind::NotFound => match crate::misnamed(dir, name) {
                Some(advice) => Err(Error::invalid(advice)),
                None => Ok(None),
            },
            Err(e) => Err(io_error("read", &dir.join(name), &e)),
        };
    let read = |name| read_with(read_text, name);
    let read_passphrase = |name| read_with(read_text_marking, name);
    let Some(text) = read(TOKEN_FILE)? else {
        return Ok(Card::NoToken);
    };
    if !used.is_empty() && text.bytes().all(|byte| byte == 0) {
        return Ok(Card::Used);
    }
    let token = text.parse::<JoinToken>();
    let token = token.map_err(|e| e.context(dir.join(TOKEN_FILE).display()))?;
    if hash(&token) == used {
        return Ok(Card::Used);
    }
    let ca = read(FOUNDER_FILE)?.map(|pem| parse_ca(&pem, &token));
    let backup = dir.join(BACKUP_FILE);
    let refuse = |why: String| Error::invalid(why).context(backup.display());
    let passphrase = match (skep_base::files::may_exist(&backup), &ca) {
        (false, _) => read_passphrase(PASSPHRASE_FILE)?,
        (true, None) => {
            let missing = || {
                refuse(format!(
                    "put its passphrase beside it, in the file {BACKUP_PASSPHRASE_FILE}"
                ))
            };
            Some(read_passphrase(BACKUP_PASSPHRASE_FILE)?.ok_or_else(missing)?)
        }
        (true, Some(_)) => {
            return Err(refuse(format!(
                "{FOUNDER_FILE} would found a new swarm instead: remove one of the two"
            )));
        }
    };
    let keys = Keys {
        token: token.text.clone(),
        ca: (ca.transpose()).map_err(|e| e.context(dir.join(FOUNDER_FILE).display()))?,
        passphrase,
    };
    Ok(Card::New(token, keys))
}

/// Returns the checked text of the file that makes a swarm a site, if the directory has one.
pub fn read_site(dir: &Path) -> Result<Option<String>, String> {
    let path = dir.join(SITE_FILE);
    let text = match read_text(&path) {
        // A power cut has interrupted its erasure.
        Ok(text) if !text.is_empty() && text.bytes().all(|byte| byte == 0) => return Ok(None),
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return crate::misnamed(dir, SITE_FILE).map_or(Ok(None), Err);
        }
        Err(error) => return Err(io_error("read", &path, &error).message),
    };
    let checked = skep_channel::parse_enrolment(&text);
    checked.map_err(|reason| format!("{}: {reason}", path.display()))?;
    Ok(Some(text))
}

fn parse_ca(pem: &str, token: &JoinToken) -> Result<CaPem> {
    let start = pem.find(KEY_START);
    let (certificate, key) = pem.split_at(start.ok_or_else(|| Error::invalid("it has no key"))?);
    if RootCa::load(certificate, key)?.digest() != token.digest {
        let message = format!("it belongs to another fleet than {TOKEN_FILE}");
        return Err(Error::invalid(message));
    }
    Ok(CaPem {
        certificate: certificate.to_owned(),
        key: key.to_owned(),
    })
}
