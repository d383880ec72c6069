//! The bytes of a [`Message`]: its kind, its head, and then the fields that were added later. A
//! reader ignores what follows the fields that it knows, and skips a kind that it does not know.

use super::{decode, encode, split};
use crate::wire::{Assign, ClusterInfo, InfoChanges, Message, Report, ReportAck, VERSION};
use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};
use skep_model::*;
use std::fmt;
use std::sync::Arc;

/// The start of each message. Add variants at the end, and fields only after the head.
#[derive(Deserialize)]
#[cfg_attr(test, derive(Serialize))]
enum Head {
    Consensus(#[serde(with = "serde_bytes")] Vec<u8>),
    Gossip(#[serde(with = "serde_bytes")] Vec<u8>),
    Assign(Box<Assign>),
    #[serde(rename = "Bulletin")]
    ClusterInfo(Box<ClusterInfo>),
    Report(Box<Report>),
    Reported(ReportAck),
    Leaving,
    InfoChanges(Box<InfoChanges>),
    #[cfg(feature = "next")]
    Next(String),
}

/// The indexes of [`Head`]'s variants. The writer uses them, so that it need not copy a message.
const CONSENSUS: u32 = 0;
const GOSSIP: u32 = 1;
const ASSIGN: u32 = 2;
const CLUSTER_INFO: u32 = 3;
const REPORT: u32 = 4;
const REPORTED: u32 = 5;
const LEAVING: u32 = 6;
const INFO_CHANGES: u32 = 7;
#[cfg(feature = "next")]
const NEXT: u32 = 8;
/// Number of kinds that this version knows.
const KINDS: u32 = if cfg!(feature = "next") { 9 } else { 8 };
/// The first byte of a frame that only fills a packet. No message gets this kind, so every version
/// skips it.
pub const PADDING_KIND: u8 = 127;

/// Why a frame could not be decoded as a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// A message kind of a newer version. This is not a protocol violation.
    Unknown(u32),
    /// The frame is malformed.
    Garbage,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown(kind) => write!(
                f,
                "a message of kind {kind}, which this program's version {VERSION} does not know"
            ),
            Self::Garbage => write!(f, "a message that cannot be read"),
        }
    }
}

impl Message {
    /// Encodes the message as a frame payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a frame payload, ignoring trailing fields from newer versions.
    ///
    /// # Errors
    /// The message kind is unknown, in which case the caller should skip it, or the payload is
    /// malformed.
    pub fn read(bytes: &[u8]) -> Result<Self, DecodeError> {
        if let Ok(kind @ KINDS..) = decode::<u32>(bytes) {
            return Err(DecodeError::Unknown(kind));
        }
        let (head, rest) = split(bytes).map_err(|_| DecodeError::Garbage)?;
        Ok(match head {
            Head::Consensus(bytes) => Self::Consensus(bytes),
            Head::Gossip(bytes) => Self::Gossip(bytes),
            Head::Assign(assign) => Self::Assign(assign),
            Head::ClusterInfo(info) => Self::ClusterInfo {
                info,
                records: decode(rest).unwrap_or_default(),
            },
            Head::Report(report) => Self::Report {
                report,
                storage: decode_storage(rest).map(Arc::new),
            },
            Head::Reported(ack) => Self::Reported(ack),
            Head::Leaving => Self::Leaving,
            Head::InfoChanges(changes) => Self::InfoChanges(changes),
            #[cfg(feature = "next")]
            Head::Next(text) => Self::Next(text),
        })
    }
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Consensus(bytes) => (CONSENSUS, Bytes { bytes }).serialize(serializer),
            Self::Gossip(bytes) => (GOSSIP, Bytes { bytes }).serialize(serializer),
            Self::Assign(assign) => (ASSIGN, assign).serialize(serializer),
            Self::ClusterInfo { info, records } => {
                (CLUSTER_INFO, info, records).serialize(serializer)
            }
            Self::Report {
                report,
                storage: None,
            } => (REPORT, report).serialize(serializer),
            Self::Report {
                report,
                storage: Some(storage),
            } => {
                let NodeStorage {
                    disk_error,
                    volumes,
                    paths,
                    copies,
                    notes,
                    data,
                } = &**storage;
                // These two are JSON, so that they can gain fields. `null` stands for none.
                let notes = serde_json::to_string(notes).map_err(S::Error::custom)?;
                let data = serde_json::to_string(data).map_err(S::Error::custom)?;
                let storage = (disk_error, volumes, paths, copies, notes, data);
                (REPORT, report, storage).serialize(serializer)
            }
            Self::Reported(ack) => (REPORTED, ack).serialize(serializer),
            Self::Leaving => LEAVING.serialize(serializer),
            Self::InfoChanges(changes) => (INFO_CHANGES, changes).serialize(serializer),
            #[cfg(feature = "next")]
            Self::Next(text) => (NEXT, text).serialize(serializer),
        }
    }
}

/// Is written in one piece, where a slice would be written byte by byte.
struct Bytes<'a> {
    bytes: &'a [u8],
}

impl Serialize for Bytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.bytes)
    }
}

fn decode_storage(bytes: &[u8]) -> Option<NodeStorage> {
    let ((disk_error, volumes, paths, copies), rest) = split(bytes).ok()?;
    let (notes, rest): (&str, _) = split(rest).unwrap_or_default();
    let data: &str = decode(rest).unwrap_or_default();
    Some(NodeStorage {
        disk_error,
        volumes,
        paths,
        copies,
        notes: serde_json::from_str(notes).ok(),
        data: serde_json::from_str(data).ok(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn ignores_trailing_fields_and_reports_unknown_message_kinds() {
        let last = Message::InfoChanges(Box::default());
        let mut bytes = last.to_bytes();
        assert_eq!(u32::from(bytes[0]) + 1, KINDS, "the last kind");
        bytes.extend([1, 2, 3]);
        assert_eq!(Message::read(&bytes), Ok(last));
        assert_eq!(Message::read(&[8, 1, 2]), Err(DecodeError::Unknown(8)));
        let error = Message::read(&[200, 1]).unwrap_err();
        assert_eq!(error, DecodeError::Unknown(200));
        assert!(error.to_string().contains("kind 200"));
        for garbage in [&[][..], &[1, 9], &[0x80]] {
            assert_eq!(Message::read(garbage), Err(DecodeError::Garbage));
        }
    }

    #[test]
    fn records_and_storage_follow_the_head() {
        let records = Message::ClusterInfo {
            info: Box::default(),
            records: Arc::new(BTreeMap::from([("a".into(), vec![7])])),
        };
        let storage = Message::Report {
            report: Box::default(),
            storage: Some(Arc::new(NodeStorage {
                disk_error: Some("e".to_owned()),
                ..NodeStorage::default()
            })),
        };
        let cases: [(_, _, &[u8]); 2] = [
            (
                records,
                Head::ClusterInfo(Box::default()),
                b"\x01\x01a\x01\x07",
            ),
            (
                storage,
                Head::Report(Box::default()),
                b"\x01\x01e\0\0\0\x04null\x04null",
            ),
        ];
        for (message, head, tail) in cases {
            let bytes = message.to_bytes();
            assert_eq!(bytes, [&encode(&head), tail].concat());
            assert_eq!(Message::read(&bytes), Ok(message));
        }
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<Head>("wire-message");
        skep_compat::postcard::<crate::wire::StreamKind>("stream-kind");
        skep_compat::postcard::<InfoChanges>("info-changes");
    }

    #[test]
    fn the_writer_begins_each_message_with_its_head() {
        let fixture = std::fs::read_to_string(skep_compat::path("format1/wire-message.jsonl"));
        for line in fixture.unwrap().lines() {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            let head = skep_compat::from_base64(line["bytes"].as_str().unwrap());
            let written = Message::read(&head).unwrap().to_bytes();
            assert!(written.starts_with(&head), "{}", line["value"]);
        }
    }
}
