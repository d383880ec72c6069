//! The format of a backup with images, which is written and read as a stream.
//!
//! ```text
//!   "skep-backup-2\n"
//!   length   of the next field; 8 bytes, big-endian
//!   state    a whole file of version 1 (see `file`)
//!   salt     16 bytes, for a second key with the same rounds
//!   frames   an image archive, in pieces of 64 KiB. The last is shorter, and may be empty
//! ```
//! Each frame is encrypted with ChaCha20-Poly1305. Its nonce is its number, and its associated data
//! is the SHA-256 of `state`, so frames cannot be dropped, reordered or taken from another backup.

use crate::file::{self, Sealed};
use ring::aead::{Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use ring::digest::{Digest, SHA256, digest};
use skep_bundle::passphrase::{self, SALT_BYTES};
use std::io::{self, Read, Write};

const MAGIC: &[u8] = b"skep-backup-2\n";
const FRAME_BYTES: usize = 64 << 10;

fn read_up_to(from: &mut impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a backup of any version up to its images. Returns the state as a file of version 1, and
/// whether images follow.
pub fn read_state(from: &mut impl Read) -> io::Result<(Vec<u8>, bool)> {
    let magic = read_up_to(from, MAGIC.len() as u64)?;
    if magic != MAGIC {
        let file = read_up_to(&mut magic.chain(from), file::BYTES_MAX)?;
        return Ok((file, false));
    }
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let length = u64::from_be_bytes(length).min(file::BYTES_MAX);
    Ok((read_up_to(from, length)?, true))
}

/// The cipher of one backup's frames.
pub struct Frames {
    key: LessSafeKey,
    state: Digest,
}

impl Frames {
    fn new(state: &[u8], passphrase: &str, salt: &[u8]) -> io::Result<Self> {
        let rounds = Sealed::parse(state).map_err(io::Error::other)?.rounds;
        Ok(Self {
            key: passphrase::derive_key(passphrase, salt, rounds).map_err(io::Error::other)?,
            state: digest(&SHA256, state),
        })
    }

    /// Writes all that precedes the frames. `state` is a file of version 1.
    pub fn create(to: &mut impl Write, state: &[u8], passphrase: &str) -> io::Result<Self> {
        let salt = passphrase::random_salt().map_err(io::Error::other)?;
        for field in [MAGIC, &(state.len() as u64).to_be_bytes(), state, &salt] {
            to.write_all(field)?;
        }
        Self::new(state, passphrase, &salt)
    }

    /// Continues where [`read_state`] ended.
    pub fn open(from: &mut impl Read, state: &[u8], passphrase: &str) -> io::Result<Self> {
        Self::new(state, passphrase, &read_up_to(from, SALT_BYTES as u64)?)
    }

    pub fn encrypt(&self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        for number in 0.. {
            let mut frame = read_up_to(from, FRAME_BYTES as u64)?;
            let is_last = frame.len() < FRAME_BYTES;
            self.key
                .seal_in_place_append_tag(nonce(number), Aad::from(self.state), &mut frame)
                .map_err(|_| io::Error::other("failed to encrypt the images"))?;
            to.write_all(&frame)?;
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Writes only bytes that are authentic.
    pub fn decrypt(&self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        for number in 0.. {
            let mut frame = read_up_to(from, (FRAME_BYTES + MAX_TAG_LEN) as u64)?;
            let bytes = self
                .key
                .open_in_place(nonce(number), Aad::from(self.state), &mut frame)
                .map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
            to.write_all(bytes)?;
            if bytes.len() < FRAME_BYTES {
                break;
            }
        }
        Ok(())
    }
}

fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::num::NonZeroU32;

    fn frames(state: &[u8]) -> Frames {
        Frames {
            key: passphrase::derive_key("right", b"salt", NonZeroU32::MIN).unwrap(),
            state: digest(&SHA256, state),
        }
    }

    #[test]
    fn frames_open_only_whole_in_order_and_with_their_state() {
        const STORED: usize = FRAME_BYTES + MAX_TAG_LEN;
        let open = |state: &[u8], mut file: &[u8]| {
            let mut bytes = Vec::new();
            frames(state)
                .decrypt(&mut file, &mut bytes)
                .ok()
                .map(|()| bytes)
        };
        for length in [0, 1, FRAME_BYTES - 1, 2 * FRAME_BYTES, 2 * FRAME_BYTES + 1] {
            let archive = vec![7; length];
            let mut file = Vec::new();
            frames(b"state")
                .encrypt(&mut archive.as_slice(), &mut file)
                .unwrap();
            assert!(open(b"state", &file) == Some(archive));
            assert!(open(b"other", &file).is_none());
            for end in (0..file.len()).step_by(STORED).chain([file.len() - 1]) {
                assert!(open(b"state", &file[..end]).is_none(), "{end} of {length}");
            }
            if let Some(two) = file.get_mut(..2 * STORED) {
                two.rotate_left(STORED);
                assert!(open(b"state", &file).is_none());
            }
        }
    }
}
