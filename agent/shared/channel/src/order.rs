//! The file of an order: JSON with the sealed order, its signature and the grant of the signing
//! key. All is in one file, so an upload is either whole or refused.
//!
//! Version 1 is sealed with the key of the enrolment, and version 2 to the site's key pair.

use crate::keys::{Signer, SiteKey, read_grant};
use crate::{order_path, pairs};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use skep_model::site::{Enrolment, KeyPair, Order};
use skep_site_control::fingerprint;

/// The largest file of an order, in bytes. Without values and secrets, one has about 2 kB.
pub const ORDER_BYTES_MAX: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct OrderFile {
    /// The version of the format.
    skep_order: u32,
    sealed: String,
    signature: String,
    grant: String,
    /// The public half of the owner's key pair. Empty in version 1.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    owner_key: String,
}

/// A public key has a fixed length, so no two files that open have the same text.
fn signed_text(owner_key: &str, sealed: &str) -> Vec<u8> {
    [owner_key, sealed].concat().into_bytes()
}

impl Signer {
    /// # Errors
    /// The site would refuse the order for its size.
    pub fn write_order(&self, site: &str, key: &str, order: &Order) -> Result<Vec<u8>, String> {
        let content = serde_json::to_vec(order).map_err(|error| error.to_string())?;
        let (version, key, owner_key) = match &order.seal {
            Some(seal) => (
                2,
                pairs::agree(&self.pair, &seal.site_key, key)?,
                self.pair.public.as_str(),
            ),
            None => (1, SiteKey::parse(key)?, ""),
        };
        let sealed = STANDARD.encode(key.seal(&order_path(site), content)?);
        let file = OrderFile {
            skep_order: version,
            signature: self.key.sign(&signed_text(owner_key, &sealed), "order"),
            owner_key: owner_key.to_owned(),
            sealed,
            grant: self.grant.clone(),
        };
        let bytes = serde_json::to_vec(&file).map_err(|error| error.to_string())?;
        if bytes.len() > ORDER_BYTES_MAX {
            Err(format!(
                "the order of site {site} would have {} bytes, and at most {ORDER_BYTES_MAX} fit: \
                 give it smaller values and secrets",
                bytes.len()
            ))
        } else {
            Ok(bytes)
        }
    }
}

/// Returns whether these bytes begin as an order does, which a portal's page does not.
pub fn resembles_order(bytes: &[u8]) -> bool {
    let start = br#"{"SkepOrder""#;
    bytes.starts_with(start) || start.starts_with(bytes)
}

/// Verifies and decrypts a site's order. The leader checks its serial.
///
/// # Errors
/// The file is not an order of this site's owner for this site.
pub fn open_order(bytes: &[u8], site: &Enrolment, pair: &KeyPair) -> Result<Order, String> {
    let path = order_path(&site.name);
    verify(bytes, site, pair, &path).map_err(|reason| format!("{path} is refused: {reason}"))
}

fn verify(bytes: &[u8], site: &Enrolment, pair: &KeyPair, path: &str) -> Result<Order, String> {
    if bytes.len() > ORDER_BYTES_MAX {
        return Err(format!("it has more than {ORDER_BYTES_MAX} bytes"));
    }
    let file: OrderFile = serde_json::from_slice(bytes).map_err(|error| {
        if error.is_eof() {
            format!("it ends after {} bytes: upload it again", bytes.len())
        } else {
            "it is no order: check the URL, and what the server or a proxy sends".to_owned()
        }
    })?;
    if !matches!(file.skep_order, 1 | 2) {
        return Err(format!("its format {} needs a newer skep", file.skep_order));
    }
    let (signer, serials) = read_grant(&file.grant, &site.recovery_key)?;
    let verified = signer.verify(&signed_text(&file.owner_key, &file.sealed), &file.signature);
    verified.map_err(|error| error.message)?;
    let sealed = STANDARD.decode(&file.sealed).unwrap_or_default();
    let content = if file.skep_order == 1 {
        let content = SiteKey::parse(&site.key)?.open(path, &sealed);
        content.ok_or("it is for another site, or for another key of this one")?
    } else {
        let key = pairs::agree(pair, &file.owner_key, &site.key).ok();
        key.and_then(|key| key.open(path, &sealed)).ok_or_else(|| {
            format!(
                "it is for another site, or for another card of this one: if this card is new, \
                 give its fingerprint {} to \"skep sites set --accept-key\"",
                fingerprint(&pair.public)
            )
        })?
    };
    let mut order: Order = serde_json::from_slice(&content).map_err(|error| error.to_string())?;
    if let Some(seal) = &mut order.seal {
        seal.owner_key = file.owner_key;
    }
    if serials.contains(&order.serial) {
        Ok(order)
    } else {
        Err(format!("its key may not sign the serial {}", order.serial))
    }
}
