//! Autolock: the key that encrypts a manager's secrets on disk.

use crate::*;
use std::fmt;

/// Length of an unlock key in bytes.
pub const UNLOCK_KEY_BYTES: usize = 32;

/// The random key that decrypts a manager's data on disk. Shown only on explicit request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnlockKey {
    bytes: [u8; UNLOCK_KEY_BYTES],
}

impl UnlockKey {
    pub fn new(bytes: [u8; UNLOCK_KEY_BYTES]) -> Self {
        Self { bytes }
    }
    pub fn bytes(&self) -> &[u8; UNLOCK_KEY_BYTES] {
        &self.bytes
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(…)")
    }
}

/// Specifies how a node protects its secrets on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// `None` means unlocked: access to the disk is enough to read the secrets.
    pub key: Option<UnlockKey>,
    /// Log index of the change that set this value. The higher version wins. 0 means that the value
    /// does not come from the Raft log and cancels any earlier one.
    pub version: u64,
}
