//! The format of a backup file, which is the swarm's state encrypted with a passphrase.
//!
//! ```text
//!   "skep-backup-1\n"   the number is the format version
//!   rounds              of PBKDF2-HMAC-SHA-256; 4 bytes, big-endian
//!   salt                16 bytes
//!   ciphertext and tag  ChaCha20-Poly1305, with all of the above as associated data
//!   checksum            SHA-256 of all of the above
//! ```
//! The checksum protects nothing. It tells a damaged file from a wrong passphrase.

use ring::aead::Aad;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use skep_bundle::passphrase::{self, ROUNDS, ROUNDS_MAX, SALT_BYTES};
use skep_control::state::BACKUP_BYTES_MAX;
use std::num::NonZeroU32;

const MAGIC: &[u8] = b"skep-backup-";
const VERSION: &[u8] = b"1\n";
const HEADER_BYTES: usize = MAGIC.len() + VERSION.len() + size_of::<u32>() + SALT_BYTES;

/// Maximum size of a file: the largest state, and room for the rest.
pub const BYTES_MAX: u64 = BACKUP_BYTES_MAX as u64 + 1024;

/// Returns the file for `state`.
pub fn seal(mut state: Vec<u8>, passphrase: &str) -> Result<Vec<u8>, String> {
    let salt = passphrase::random_salt()?;
    let mut file = [MAGIC, VERSION, &ROUNDS.get().to_be_bytes(), &salt].concat();
    passphrase::derive_key(passphrase, &salt, ROUNDS)?
        .seal_in_place_append_tag(passphrase::nonce(), Aad::from(&file), &mut state)
        .map_err(|_| "the backup is too large to encrypt")?;
    file.append(&mut state);
    file.extend_from_slice(digest(&SHA256, &file).as_ref());
    Ok(file)
}

/// A complete file of a known version.
pub struct Sealed<'a> {
    header: &'a [u8],
    pub(crate) rounds: NonZeroU32,
    salt: &'a [u8],
    ciphertext: &'a [u8],
}

impl<'a> Sealed<'a> {
    /// Checks all that needs no passphrase. The error completes a sentence about the file.
    pub fn parse(file: &'a [u8]) -> Result<Self, &'static str> {
        const DAMAGED: &str = "is truncated or damaged: use another copy";
        let versioned = file.strip_prefix(MAGIC);
        let versioned = versioned.ok_or("is not a file of \"skep swarm backup\"")?;
        if versioned.len() >= VERSION.len() && !versioned.starts_with(VERSION) {
            return Err("has a newer format: restore it with a newer version of skep");
        }
        let (content, checksum) = file
            .split_last_chunk::<SHA256_OUTPUT_LEN>()
            .ok_or(DAMAGED)?;
        if digest(&SHA256, content).as_ref() != checksum {
            return Err(DAMAGED);
        }
        let (header, ciphertext) = content.split_at_checked(HEADER_BYTES).ok_or(DAMAGED)?;
        let (rest, salt) = header.split_last_chunk::<SALT_BYTES>().ok_or(DAMAGED)?;
        let rounds = u32::from_be_bytes(*rest.last_chunk().ok_or(DAMAGED)?);
        let rounds = NonZeroU32::new(rounds).filter(|rounds| rounds.get() <= ROUNDS_MAX);
        Ok(Self {
            header,
            rounds: rounds.ok_or(DAMAGED)?,
            salt,
            ciphertext,
        })
    }

    /// Returns the state.
    pub fn open(&self, passphrase: &str) -> Result<Vec<u8>, String> {
        let mut state = self.ciphertext.to_vec();
        let length = passphrase::derive_key(passphrase, self.salt, self.rounds)?
            .open_in_place(passphrase::nonce(), Aad::from(self.header), &mut state)
            .map_err(|_| "failed to decrypt the backup: wrong passphrase")?
            .len();
        state.truncate(length);
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(file: &[u8]) -> &'static str {
        Sealed::parse(file).err().unwrap_or_default()
    }

    /// Overwrites bytes of a file, and corrects its checksum.
    fn rewrite(file: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
        let mut file = file[..file.len() - SHA256_OUTPUT_LEN].to_vec();
        file[at..at + bytes.len()].copy_from_slice(bytes);
        file.extend_from_slice(digest(&SHA256, &file).as_ref());
        file
    }

    #[test]
    fn only_a_whole_file_opens_and_only_with_its_passphrase() {
        let file = seal(b"state".to_vec(), "right").unwrap();
        let sealed = Sealed::parse(&file).unwrap();
        assert_eq!(sealed.open("right").unwrap(), b"state");
        let error = sealed.open("wrong").unwrap_err();
        assert!(error.contains("wrong passphrase"), "{error:?}");

        for length in MAGIC.len()..file.len() {
            assert!(problem(&file[..length]).contains("truncated"), "{length}");
        }
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert_ne!(problem(&flipped), "", "{at}");
        }
        assert!(problem(b"").contains("is not a file of"));
        assert!(problem(&rewrite(&file, MAGIC.len(), b"4")).contains("newer format"));
        for rounds in [[0; 4], [0xff; 4]] {
            let file = rewrite(&file, MAGIC.len() + VERSION.len(), &rounds);
            assert!(problem(&file).contains("damaged"));
        }
    }
}
