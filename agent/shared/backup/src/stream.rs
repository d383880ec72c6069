//! The format of a backup with images or volumes, which is written and read as a stream.
//!
//! ```text
//!   "skep-backup-2\n", or "skep-backup-3\n" if it has volumes
//!   length   of the next field; 8 bytes, big-endian
//!   state    a whole file of version 1 (see `file`)
//!   salt     16 bytes, for a second key with the same rounds
//!   frames   an image archive, or in version 3 the `sections`, in pieces of 64 KiB. The last is
//!            shorter, and may be empty
//! ```
//! Each frame is encrypted with ChaCha20-Poly1305. Its nonce is its number, and its associated data
//! is the SHA-256 of `state`, so frames cannot be dropped, reordered or taken from another backup.

use crate::file::{self, Sealed};
use ring::aead::{Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use ring::digest::{Digest, SHA256, digest};
use skep_bundle::passphrase::{self, SALT_BYTES};
use std::io::{self, Read, Write};

const MAGIC_2: &[u8] = b"skep-backup-2\n";
const MAGIC_3: &[u8] = b"skep-backup-3\n";
const FRAME_BYTES: usize = 64 << 10;

fn read_up_to(from: &mut impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// What follows the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// Version 1.
    Nothing,
    /// Version 2.
    Images,
    /// Version 3.
    Sections,
}

/// Reads a backup of any version up to its frames. Returns the state as a file of version 1.
pub fn read_state(from: &mut impl Read) -> io::Result<(Vec<u8>, Rest)> {
    let magic = read_up_to(from, MAGIC_2.len() as u64)?;
    let rest = match magic.as_slice() {
        MAGIC_2 => Rest::Images,
        MAGIC_3 => Rest::Sections,
        _ => {
            let file = read_up_to(&mut magic.chain(from), file::BYTES_MAX)?;
            return Ok((file, Rest::Nothing));
        }
    };
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let length = u64::from_be_bytes(length).min(file::BYTES_MAX);
    Ok((read_up_to(from, length)?, rest))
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

    /// Writes all that precedes the frames of version 2. `state` is a file of version 1.
    pub fn create(to: &mut impl Write, state: &[u8], passphrase: &str) -> io::Result<Self> {
        Self::create_version(MAGIC_2, to, state, passphrase)
    }

    /// Does the same for version 3.
    pub fn create_for_sections(
        to: &mut impl Write,
        state: &[u8],
        passphrase: &str,
    ) -> io::Result<Self> {
        Self::create_version(MAGIC_3, to, state, passphrase)
    }

    fn create_version(
        magic: &[u8],
        to: &mut impl Write,
        state: &[u8],
        passphrase: &str,
    ) -> io::Result<Self> {
        let salt = passphrase::random_salt().map_err(io::Error::other)?;
        for field in [magic, &(state.len() as u64).to_be_bytes(), state, &salt] {
            to.write_all(field)?;
        }
        Self::new(state, passphrase, &salt)
    }

    /// Continues where [`read_state`] ended.
    pub fn open(from: &mut impl Read, state: &[u8], passphrase: &str) -> io::Result<Self> {
        Self::new(state, passphrase, &read_up_to(from, SALT_BYTES as u64)?)
    }

    pub fn encrypt(self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        let mut writer = self.writer(to);
        io::copy(from, &mut writer)?;
        writer.finish()
    }

    /// Writes only bytes that are authentic.
    pub fn decrypt(self, from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        io::copy(&mut self.reader(from), to).map(drop)
    }

    pub fn writer<W: Write>(self, to: W) -> FrameWriter<W> {
        FrameWriter {
            frames: self,
            to,
            number: 0,
            pending: Vec::new(),
            failure: None,
        }
    }

    pub fn reader<R: Read>(self, from: R) -> FrameReader<R> {
        FrameReader {
            frames: self,
            from,
            number: 0,
            opened: io::Cursor::default(),
            has_ended: false,
        }
    }
}

/// Encrypts a stream. The stream is complete only after [`FrameWriter::finish`].
pub struct FrameWriter<W> {
    frames: Frames,
    to: W,
    number: u64,
    pending: Vec<u8>,
    /// A frame that was written in part spoils all later ones, so they fail too.
    failure: Option<String>,
}

impl<W: Write> FrameWriter<W> {
    fn write_frame(&mut self) -> io::Result<()> {
        let Frames { key, state } = &self.frames;
        let sealed =
            key.seal_in_place_append_tag(nonce(self.number), Aad::from(state), &mut self.pending);
        let written = match sealed {
            Ok(()) => self.to.write_all(&self.pending),
            Err(_) => Err(io::Error::other("failed to encrypt the backup")),
        };
        self.number += 1;
        self.pending.clear();
        written.inspect_err(|error| self.failure = Some(error.to_string()))
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.write_frame()
    }
}

impl<W: Write> Write for FrameWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        let count = bytes.len().min(FRAME_BYTES - self.pending.len());
        self.pending.extend_from_slice(&bytes[..count]);
        if self.pending.len() == FRAME_BYTES {
            self.write_frame()?;
        }
        Ok(count)
    }

    /// Only reports an earlier failure, because a short frame would end the stream.
    fn flush(&mut self) -> io::Result<()> {
        match &self.failure {
            Some(failure) => Err(io::Error::other(failure.clone())),
            None => Ok(()),
        }
    }
}

/// Yields only bytes that are authentic. A truncated or damaged stream is `InvalidData`.
pub struct FrameReader<R> {
    frames: Frames,
    from: R,
    number: u64,
    opened: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<R: Read> Read for FrameReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.opened.position() == self.opened.get_ref().len() as u64;
        if is_used_up && !self.has_ended {
            let Frames { key, state } = &self.frames;
            let mut frame = read_up_to(&mut self.from, (FRAME_BYTES + MAX_TAG_LEN) as u64)?;
            let length = key
                .open_in_place(nonce(self.number), Aad::from(state), &mut frame)
                .map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?
                .len();
            frame.truncate(length);
            self.number += 1;
            self.has_ended = length < FRAME_BYTES;
            self.opened = io::Cursor::new(frame);
        }
        self.opened.read(buffer)
    }
}

fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::num::NonZeroU32;

    pub(crate) fn frames(state: &[u8]) -> Frames {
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
