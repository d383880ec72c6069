//! The bytes of a Raft entry: the version marker, the time, the changes, and the caller if there is one.

use super::marker::{add_marker, split_marker};
use super::{Malformed, decode, encode, split};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_model::WallTime;

/// The payload of a Raft entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a, Change> {
    /// The leader's wall-clock time, for display.
    pub(crate) time: WallTime,
    pub(crate) changes: Vec<Change>,
    /// Who ordered the changes, for the history. Empty if no user did.
    pub(crate) caller: &'a str,
}

impl<'a, Change: Serialize + DeserializeOwned> Entry<'a, Change> {
    /// `version` is the format version that the changes need.
    pub(crate) fn to_bytes(&self, version: u16) -> Vec<u8> {
        let mut bytes = add_marker(version, encode(&(self.time, &self.changes)));
        if !self.caller.is_empty() {
            bytes.extend(encode(self.caller));
        }
        bytes
    }

    pub(crate) fn read(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let (_, payload) = split_marker(bytes);
        let ((time, changes), rest) = split(payload)?;
        Ok(Self {
            time,
            changes,
            caller: decode(rest).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caller_follows_the_changes() {
        for (caller, bytes) in [("", &b"\x02\x01\x07"[..]), ("a", b"\x02\x01\x07\x01a")] {
            let entry = Entry {
                time: WallTime(1),
                changes: vec![7_u8],
                caller,
            };
            assert_eq!(entry.to_bytes(1), bytes);
            assert_eq!(Entry::read(bytes), Ok(entry));
        }
    }
}
