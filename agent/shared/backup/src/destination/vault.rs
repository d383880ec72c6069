//! Seals the files of a series, and reads and removes the objects that 0.5.0 has written as streams of parts.

use super::Files;
use super::index::Object;
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use std::io::{self, Cursor, Read};
use std::sync::Arc;

/// The directory of one series, with its key.
#[derive(Clone)]
pub(super) struct Vault {
    pub(super) files: Arc<dyn Files>,
    pub(super) number: usize,
    pub(super) key: Arc<LessSafeKey>,
}

impl Vault {
    pub(super) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.number)
    }

    pub(super) fn seal(&self, name: &str, bytes: &mut Vec<u8>) -> io::Result<()> {
        let random: [u8; NONCE_LEN] = skep_restic::random()?;
        let nonce = Nonce::assume_unique_for_key(random);
        self.key
            .seal_in_place_append_tag(nonce, Aad::from(name), bytes)
            .map_err(|_| io::Error::other("failed to encrypt the backup"))?;
        bytes.extend_from_slice(&random);
        Ok(())
    }

    pub(super) fn unseal(&self, name: &str, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let (content, random) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*random);
        let opened = self.key.open_in_place(nonce, Aad::from(name), content);
        let length = opened.ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }

    /// Writes a file, and reads it back.
    pub(super) fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.path(name);
        self.files.put(&path, bytes)?;
        if self
            .files
            .get(&path)?
            .is_some_and(|stored| are_equal(&stored, bytes))
        {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "its file {path} does not read back as it was written: check the disk or the server"
        )))
    }

    fn has_part(&self, object: &str, number: u64) -> io::Result<bool> {
        self.files.has(&self.path(&part_name(object, number)))
    }

    /// Removes the last part first, so that the next attempt finds all that this one leaves.
    pub(super) fn remove(&self, object: &str) -> io::Result<()> {
        /// Ends the search on a server that claims to have every file.
        const PARTS_MAX: u64 = 1 << 18;
        let mut count = 0;
        while count < PARTS_MAX && self.has_part(object, count + 1)? {
            count += 1;
        }
        let mut names = (1..=count).rev().map(|number| part_name(object, number));
        names.try_for_each(|name| self.files.delete(&self.path(&name)))
    }

    /// A missing or damaged part is `InvalidData`.
    pub(super) fn reader(&self, object: &Object) -> ObjectReader {
        ObjectReader {
            vault: self.clone(),
            object: object.clone(),
            parts_read: 0,
            part: Cursor::default(),
        }
    }
}

/// The C library of the static binary compares byte by byte, which is slower than to hash.
fn are_equal(one: &[u8], other: &[u8]) -> bool {
    let (one_words, one_rest) = one.as_chunks();
    let (other_words, other_rest) = other.as_chunks();
    let mut pairs = one_words.iter().zip(other_words);
    one.len() == other.len()
        && one_rest == other_rest
        && pairs.all(|(one, other)| u128::from_ne_bytes(*one) == u128::from_ne_bytes(*other))
}

fn part_name(object: &str, number: u64) -> String {
    format!("{object}.{number}")
}

pub(super) struct ObjectReader {
    vault: Vault,
    object: Object,
    parts_read: u64,
    part: Cursor<Vec<u8>>,
}

impl Read for ObjectReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.part.position() == self.part.get_ref().len() as u64;
        if is_used_up && self.parts_read < self.object.parts {
            self.part = Cursor::default();
            let name = part_name(&self.object.name, self.parts_read + 1);
            let path = self.vault.path(&name);
            let sealed = self.vault.files.get(&path)?;
            let content = sealed.and_then(|sealed| self.vault.unseal(&name, sealed));
            self.part = Cursor::new(content.ok_or_else(|| {
                let reason = format!("its file {path} is missing or damaged");
                io::Error::new(io::ErrorKind::InvalidData, reason)
            })?);
            self.parts_read += 1;
        }
        self.part.read(buffer)
    }
}
