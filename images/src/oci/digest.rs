//! SHA-256 digests in OCI notation, and streaming hash computation. A `Digest` is always well
//! formed because it was either parsed or computed, so its text is safe to use as a file name.

use crate::error::{Error, Result};
use crate::limits::COPY_BUFFER_BYTES;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{
    fmt,
    io::{self, Read},
    str::FromStr,
    sync::atomic::{AtomicU64, Ordering},
};

static SHA256_BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns how many bytes of images and bundles this process has passed through SHA-256. A CPU
/// without SHA instructions spends most of a load on them.
#[must_use]
pub fn sha256_bytes() -> u64 {
    SHA256_BYTES.load(Ordering::Relaxed)
}

/// `sha256:` and 64 lower-case hex digits, kept as 32 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest {
    bytes: [u8; 32],
}

impl Digest {
    /// Computes the digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = Hasher::new();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Returns the 64 hex digits without the algorithm prefix.
    #[must_use]
    pub fn hex(&self) -> String {
        self.bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Returns the first 12 hex digits, which is Docker's short ID.
    #[must_use]
    pub fn short(&self) -> String {
        self.bytes
            .iter()
            .take(6)
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Returns the first eight bytes, which are enough to identify a digest within one cluster.
    #[must_use]
    pub fn start(&self) -> u64 {
        let first = self.bytes.first_chunk();
        first.map_or(0, |first| u64::from_be_bytes(*first))
    }

    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.bytes
    }

    pub(crate) fn from_bytes(bytes: [u8; 32]) -> Self {
        Self { bytes }
    }

    /// Parses 64 hex digits without the algorithm prefix.
    pub fn from_hex(hex: &str) -> Result<Self> {
        let invalid = || Error::invalid(format!("invalid checksum digest format: {hex:?}"));
        let digits = hex.as_bytes();
        let well_formed = digits.len() == 64
            && digits
                .iter()
                .all(|d| d.is_ascii_digit() || (b'a'..=b'f').contains(d));
        if !well_formed {
            return Err(invalid());
        }
        let mut bytes = [0; 32];
        let (pairs, _) = digits.as_chunks::<2>();
        for (byte, pair) in bytes.iter_mut().zip(pairs) {
            let pair = std::str::from_utf8(pair).map_err(|_| invalid())?;
            *byte = u8::from_str_radix(pair, 16).map_err(|_| invalid())?;
        }
        Ok(Self { bytes })
    }
}

impl FromStr for Digest {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.split_once(':') {
            Some(("sha256", hex)) => Self::from_hex(hex),
            Some((algorithm, _)) => Err(Error::invalid(format!(
                "unsupported digest algorithm {algorithm:?} in {text:?}: only sha256 is \
                 supported"
            ))),
            None => Err(Error::invalid(format!(
                "invalid checksum digest format: {text:?}"
            ))),
        }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

/// An incremental SHA-256 hasher.
#[derive(Clone)]
pub struct Hasher {
    context: ring::digest::Context,
}

impl Default for Hasher {
    fn default() -> Self {
        Self::new()
    }
}

impl Hasher {
    pub fn new() -> Self {
        Self {
            context: ring::digest::Context::new(&ring::digest::SHA256),
        }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        SHA256_BYTES.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.context.update(bytes);
    }

    pub fn finish(self) -> Digest {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.context.finish().as_ref());
        Digest { bytes }
    }
}

/// Hashes and counts what is read through it.
pub(crate) struct HashingReader<R> {
    inner: R,
    hasher: Hasher,
    count: u64,
}

impl<R: Read> HashingReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self {
            inner,
            hasher: Hasher::new(),
            count: 0,
        }
    }

    /// Returns the digest and the number of the bytes read so far.
    pub(crate) fn finish(self) -> (Digest, u64) {
        (self.hasher.finish(), self.count)
    }

    /// Reads the rest of the stream, and returns its digest and size.
    pub(crate) fn read_to_digest(mut self) -> io::Result<(Digest, u64)> {
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        while self.read(&mut buffer)? > 0 {}
        Ok(self.finish())
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.hasher.update(&buf[..n]);
        self.count += n as u64;
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn parses_formats_and_computes_digests() {
        let digest: Digest = EMPTY.parse().unwrap();
        assert_eq!(digest, Digest::of(b""));
        assert_eq!(digest.to_string(), EMPTY);
        assert_eq!(digest.short(), "e3b0c44298fc");
        let reader = HashingReader::new(&b"abc"[..]);
        assert_eq!(reader.read_to_digest().unwrap(), (Digest::of(b"abc"), 3));
    }

    #[test]
    fn rejects_malformed_digests_and_path_traversal() {
        for bad in [
            "",
            "sha256:",
            "sha256:../../etc/passwd",
            "md5:aa",
            &EMPTY.to_uppercase(),
        ] {
            assert!(bad.parse::<Digest>().is_err(), "{bad}");
        }
        assert!(Digest::from_hex(&"é".repeat(32)).is_err());
    }
}
