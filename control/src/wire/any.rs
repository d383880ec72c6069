//! The extensible forms of a message and of a stream's kind. The released [`Message`] and
//! [`StreamKind`] cannot gain a variant, because programs may match on all of them.
//!
//! Invariant: what has a released form is encoded exactly as that form is.

use super::*;
use serde::ser::Error as _;
use std::collections::BTreeMap;

/// The bodies of the records that the leader sends to every node, by key.
pub type NodeRecords = Arc<BTreeMap<FileId, Vec<u8>>>;

/// Any message between engines. A new variant is encoded as a kind number from 16, which older
/// nodes skip, and then its fields. New fields of a released message follow that message, where
/// older nodes ignore them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyMessage {
    Released(Message),
    /// Leader → node: a [`Message::Bulletin`], followed by the records at the same log index.
    ClusterInfo(Box<ClusterInfo>, NodeRecords),
    /// Node → leader: a [`Message::Report`] with a description, followed by the node's storage.
    Report(Box<Report>, Arc<NodeStorage>),
}

impl From<Message> for AnyMessage {
    fn from(message: Message) -> Self {
        Self::Released(message)
    }
}

impl AnyMessage {
    /// Returns what a released node reads of this message, if anything.
    pub fn into_released(self) -> Option<Message> {
        match self {
            Self::Released(message) => Some(message),
            Self::ClusterInfo(info, _) => Some(Message::Bulletin(info)),
            Self::Report(report, _) => Some(Message::Report(report)),
        }
    }

    /// Returns the protocol version that a peer needs for this message.
    pub fn since(&self) -> u16 {
        match self {
            Self::Released(message) => message.since(),
            Self::ClusterInfo(..) | Self::Report(..) => VERSION_MIN,
        }
    }

    pub fn channel(&self) -> Channel {
        match self {
            Self::Released(message) => message.lane(),
            Self::ClusterInfo(..) | Self::Report(..) => Channel::Control,
        }
    }

    /// Returns true if this message is allowed on `channel`, as [`Channel::carries`] does.
    pub fn belongs_on(&self, channel: Channel) -> bool {
        self.channel().one_way() == channel.one_way()
    }

    /// Returns true if a node with this role may send the message.
    pub fn may_send(&self, role: NodeRole) -> bool {
        match self {
            Self::Released(message) => message.may_send(role),
            Self::ClusterInfo(..) => role == NodeRole::Manager,
            Self::Report(..) => true,
        }
    }

    /// Encodes the message as a frame payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Writing to memory cannot fail for types of known length.
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Decodes a frame payload, ignoring trailing fields from newer versions.
    ///
    /// # Errors
    /// As [`Message::read`].
    pub fn read(bytes: &[u8]) -> Result<Self, DecodeError> {
        Ok(match Message::take(bytes)? {
            (Message::Bulletin(info), rest) => match postcard::from_bytes(rest) {
                Ok(records) => Self::ClusterInfo(info, records),
                Err(_) => Message::Bulletin(info).into(),
            },
            (Message::Report(report), rest) => match postcard::take_from_bytes(rest) {
                Ok((storage, rest)) => {
                    let (notes, rest): (&str, _) =
                        postcard::take_from_bytes(rest).unwrap_or_default();
                    let data = postcard::from_bytes(rest).unwrap_or_default();
                    let storage = NodeStorage {
                        notes: serde_json::from_str(notes).ok(),
                        data: serde_json::from_str(data).ok(),
                        ..storage
                    };
                    Self::Report(report, Arc::new(storage))
                }
                Err(_) => Message::Report(report).into(),
            },
            (message, _) => message.into(),
        })
    }
}

impl Serialize for AnyMessage {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        /// The index of [`Message::Bulletin`].
        const BULLETIN: u32 = 3;
        /// The index of [`Message::Report`].
        const REPORT: u32 = 4;
        match self {
            Self::Released(message) => message.serialize(serializer),
            Self::ClusterInfo(info, records) => (BULLETIN, info, records).serialize(serializer),
            Self::Report(report, storage) => {
                // Missing notes are `null`, which every version reads as none.
                let notes = serde_json::to_string(&storage.notes).map_err(S::Error::custom)?;
                let data = serde_json::to_string(&storage.data).map_err(S::Error::custom)?;
                match (&storage.notes, &storage.data) {
                    (None, None) => (REPORT, report, storage).serialize(serializer),
                    (_, None) => (REPORT, report, storage, notes).serialize(serializer),
                    _ => (REPORT, report, storage, notes, data).serialize(serializer),
                }
            }
        }
    }
}

/// The purpose of any stream. It begins with the variants of [`StreamKind`], which describes them,
/// in the same order. Add variants at the end: an older node refuses such a stream and keeps the
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnyStream {
    Messages(Channel),
    Api,
    Join,
    File,
    Frames,
    Image,
    Exchange(Channel),
    /// One round of replicated volumes, from their primary to a replica.
    Round,
    /// One request of a volume's primary about its restore points.
    Point,
}

impl From<StreamKind> for AnyStream {
    fn from(kind: StreamKind) -> Self {
        match kind {
            StreamKind::Messages(channel) => Self::Messages(channel),
            StreamKind::Api => Self::Api,
            StreamKind::Join => Self::Join,
            StreamKind::File => Self::File,
            StreamKind::Frames => Self::Frames,
            StreamKind::Image => Self::Image,
            StreamKind::Exchange(channel) => Self::Exchange(channel),
        }
    }
}

impl AnyStream {
    /// Returns true if a peer with this role may open the stream. `None` means unauthenticated.
    pub fn may_open(self, role: Option<NodeRole>) -> bool {
        match self {
            Self::Join => true,
            Self::Messages(Channel::Consensus) => role == Some(NodeRole::Manager),
            Self::Exchange(channel) => channel.has_answers() && role.is_some(),
            Self::Messages(_)
            | Self::Api
            | Self::File
            | Self::Frames
            | Self::Image
            | Self::Round
            | Self::Point => role.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(value: &impl Serialize) -> Vec<u8> {
        postcard::to_vec(value).unwrap()
    }

    #[test]
    fn released_messages_and_streams_keep_their_bytes() {
        for message in [Message::Leaving, Message::Bulletin(Box::default())] {
            let any = AnyMessage::from(message.clone());
            assert_eq!(encode(&any), message.to_bytes());
            assert_eq!(AnyMessage::read(&message.to_bytes()), Ok(any));
        }
        let kinds = (0..=u8::MAX).filter_map(|n| postcard::from_bytes(&[n, 2]).ok());
        let kinds: Vec<StreamKind> = kinds.collect();
        assert_eq!(kinds.len(), 7);
        for kind in kinds {
            assert_eq!(encode(&AnyStream::from(kind)), encode(&kind));
        }
    }

    #[test]
    fn a_released_node_reads_the_cluster_info_before_the_records() {
        let records = Arc::new(BTreeMap::from([("note.a".into(), vec![1, 2])]));
        let message = AnyMessage::ClusterInfo(Box::default(), records);
        let bytes = encode(&message);
        assert_eq!(Message::read(&bytes), Ok(Message::Bulletin(Box::default())));
        assert!(!message.may_send(NodeRole::Worker));
        assert_eq!(AnyMessage::read(&bytes), Ok(message));
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<super::AnyStream>("stream-kind");
    }
}
