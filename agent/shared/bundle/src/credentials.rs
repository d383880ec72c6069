//! Recognizes the credentials that skep and minisign write, by their content.
//!
//! Invariant: a file's name never decides, so a copy, a backup of an editor and an uncompressed
//! archive are found too.

use crate::passphrase::{PASSPHRASE_BYTES_MAX, Passphrase};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use memchr::memmem;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// How much of any file is searched, and how much at a time of a disk image, in bytes.
const BLOCK_BYTES: u64 = 1 << 20;
/// More than the longest credential, so that none is missed between two blocks.
const OVERLAP_BYTES: usize = 4 << 10;
const SECTOR_BYTES: u64 = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    AccessKey,
    CaKey,
    JoinToken,
    UnlockKey,
    SigningKey,
    SiteKey,
    Backup,
    CardImage,
    /// No content shows this. Only a comparison with known passphrases does.
    Passphrase,
}

impl Credential {
    pub fn noun(self) -> &'static str {
        match self {
            Self::AccessKey => "an access key",
            Self::CaKey => "the key of a swarm's CA",
            Self::JoinToken => "a join token",
            Self::UnlockKey => "a swarm's unlock key",
            Self::SigningKey => "a minisign secret key",
            Self::SiteKey => "the key of a site, or the roster with those of all sites",
            Self::Backup => "a swarm's backup",
            Self::CardImage => "a card image with a fleet's keys",
            Self::Passphrase => "a passphrase",
        }
    }

    /// Returns how to make a copy that has got out useless.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::AccessKey => {
                "make a new key with `skep access create`, and revoke this one with `skep access rm`"
            }
            Self::CaKey | Self::CardImage | Self::Backup => {
                "replace the CA and the tokens with `skep swarm ca --rotate`"
            }
            Self::JoinToken => {
                "replace it with `skep swarm join-token --rotate worker`, or `manager`"
            }
            Self::UnlockKey => "replace it with `skep swarm unlock-key --rotate`",
            Self::SigningKey => {
                "make a new key with `minisign -G`, and set it with `skep swarm update --bundle-key`"
            }
            Self::SiteKey => {
                "give the sites new keys with `skep sites rm` and `add`, and for a roster run `skep sites rekey`"
            }
            Self::Passphrase => {
                "change the secrets that it has encrypted, and run `skep swarm update --bundle-passphrase-file`"
            }
        }
    }

    /// Searches the start of a regular file, and the boot partition of a disk image.
    /// `is_passphrase` gets the trimmed text of a small file.
    pub fn in_file(path: &Path, is_passphrase: &dyn Fn(&str) -> bool) -> io::Result<Option<Self>> {
        let mut file = File::open(path)?;
        let mut block = Vec::new();
        file.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)?;
        if block.len() as u64 <= PASSPHRASE_BYTES_MAX
            && is_passphrase(&Passphrase::new(&block).text)
        {
            return Ok(Some(Self::Passphrase));
        }
        let Some(end) = boot_partition_end(&block) else {
            return Ok(Self::in_bytes(&block));
        };
        let mut partition = file.take(end.saturating_sub(BLOCK_BYTES));
        loop {
            if Self::in_text(&block).is_some() {
                return Ok(Some(Self::CardImage));
            }
            block.drain(..block.len().saturating_sub(OVERLAP_BYTES));
            if partition
                .by_ref()
                .take(BLOCK_BYTES)
                .read_to_end(&mut block)?
                == 0
            {
                return Ok(None);
            }
        }
    }

    pub fn in_bytes(bytes: &[u8]) -> Option<Self> {
        if matches!(
            bytes.strip_prefix(b"skep-backup-"),
            Some([b'1'..=b'9', b'\n', ..])
        ) {
            return Some(Self::Backup);
        }
        match bytes {
            // PowerShell's `>` writes UTF-16.
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
                Self::in_text(skep_units::text::decode_marking(bytes).as_bytes())
            }
            _ => Self::in_text(bytes),
        }
    }

    fn in_text(bytes: &[u8]) -> Option<Self> {
        let has_private_key = memmem::find(bytes, b"PRIVATE KEY-----").is_some();
        if has_private_key && after(bytes, "\"SkepAccess\"").any(is_json_number) {
            Some(Self::AccessKey)
        } else if has_private_key && after(bytes, "-----BEGIN CERTIFICATE-----").any(is_swarm_ca) {
            Some(Self::CaKey)
        } else if ["\"SkepSite\"", "\"SkepSites\"", "\"SkepSitesKey\""]
            .into_iter()
            .any(|field| after(bytes, field).any(is_json_number))
        {
            Some(Self::SiteKey)
        } else if after(bytes, "SWMTKN-1-").any(is_token) {
            Some(Self::JoinToken)
        } else if after(bytes, "SWMKEY-1-").any(|rest| base64_run(rest) == 43) {
            Some(Self::UnlockKey)
        } else {
            after(bytes, "RW")
                .any(is_minisign_key)
                .then_some(Self::SigningKey)
        }
    }
}

/// Returns what follows each occurrence of `marker`.
fn after<'a>(bytes: &'a [u8], marker: &'static str) -> impl Iterator<Item = &'a [u8]> {
    let starts = memmem::find_iter(bytes, marker);
    starts.filter_map(move |start| bytes.get(start + marker.len()..))
}

fn is_json_number(rest: &[u8]) -> bool {
    let value = rest.trim_ascii_start().strip_prefix(b":");
    matches!(value.map(<[u8]>::trim_ascii_start), Some([b'1'..=b'9', ..]))
}

/// An application's own key and certificate are not skep's to leave out.
fn is_swarm_ca(rest: &[u8]) -> bool {
    let body = rest
        .iter()
        .take(OVERLAP_BYTES)
        .take_while(|byte| **byte != b'-');
    let body: Vec<_> = body
        .copied()
        .filter(|byte| !byte.is_ascii_whitespace())
        .collect();
    let der = STANDARD.decode(body);
    der.is_ok_and(|der| memmem::find(&der, b"swarm-ca").is_some())
}

/// The CA's digest and the secret, in base 36.
fn is_token(rest: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let mut parts = rest.split(|byte| !is_digit(byte)).map(<[u8]>::len);
    rest.get(50) == Some(&b'-') && parts.next() == Some(50) && parts.next() == Some(25)
}

fn base64_run(bytes: &[u8]) -> usize {
    let is_digit = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+/".contains(byte);
    bytes
        .iter()
        .take(OVERLAP_BYTES)
        .take_while(is_digit)
        .count()
}

/// A secret key has 158 bytes. A public key and a signature begin alike, and are shorter.
fn is_minisign_key(rest: &[u8]) -> bool {
    let start = rest
        .get(..6)
        .map(|digits| STANDARD.decode([b"RW", digits].concat()));
    start.is_some_and(|head| head.is_ok_and(|head| head.ends_with(b"B2")))
        && base64_run(rest) == 209
}

/// Returns where the first partition ends, if `start` is that of a disk whose first has FAT.
fn boot_partition_end(start: &[u8]) -> Option<u64> {
    const FAT_TYPES: [u8; 6] = [0x01, 0x04, 0x06, 0x0b, 0x0c, 0x0e];
    let number = |offset: usize| {
        let bytes = start.get(offset..)?.first_chunk()?;
        Some(u64::from(u32::from_le_bytes(*bytes)))
    };
    let is_disk = start.get(510..512) == Some(&[0x55, 0xaa]) && FAT_TYPES.contains(start.get(450)?);
    let sectors = number(454)? + number(458)?;
    is_disk.then_some(sectors * SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_found_in_any_wrapping_and_its_lookalikes_are_not() {
        let keys = skep_ca::create_fleet_keys().unwrap();
        let access = skep_remote::KeyFile::generate("shop", &keys.certificate_pem).unwrap();
        let mut secret_key = [7; 158];
        secret_key[..6].copy_from_slice(b"EdScB2");
        let minisign = |key: &[u8]| format!("untrusted comment: x\n{}\n", STANDARD.encode(key));
        let key_at = keys.founder_pem.find("-----BEGIN PRIVATE").unwrap();
        let table = [
            (
                serde_json::to_string(&access).unwrap(),
                Some(Credential::AccessKey),
            ),
            (keys.founder_pem.clone(), Some(Credential::CaKey)),
            (
                format!("TOKEN={}", keys.worker_token),
                Some(Credential::JoinToken),
            ),
            (
                format!("SWMKEY-1-{}", "a".repeat(43)),
                Some(Credential::UnlockKey),
            ),
            (minisign(&secret_key), Some(Credential::SigningKey)),
            (STANDARD.encode(secret_key), Some(Credential::SigningKey)),
            (minisign(&secret_key[..42]), None),
            (keys.certificate_pem.clone(), None),
            (keys.founder_pem[key_at..].to_owned(), None),
            (
                "docker swarm join --token SWMTKN-1-xxx-yyy".to_owned(),
                None,
            ),
        ];
        for (text, expected) in table {
            let crlf = text.replace('\n', "\r\n");
            let utf16 = format!("\u{feff}{crlf}");
            let utf16: Vec<_> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let archived = [&[0; 512], text.as_bytes(), &[0; 512]].concat();
            for bytes in [text.as_bytes(), crlf.as_bytes(), &utf16, &archived] {
                assert_eq!(Credential::in_bytes(bytes), expected, "{text}");
            }
        }
        assert_eq!(
            Credential::in_bytes(b"skep-backup-2\n\0"),
            Some(Credential::Backup)
        );
    }
}
