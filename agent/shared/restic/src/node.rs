//! One entry of a directory, as restic's trees have it.

use crate::{Id, base64_bytes};
use serde::{Deserialize, Serialize};
use skep_tree::{Device, Entry, Kind, Time, Xattr};
use std::fmt::Write as _;

/// A kind of file, with its name in a tree and its bits in Go's `FileMode`.
const KINDS: [(Kind, &str, u32); 7] = [
    (Kind::File, "file", 0),
    (Kind::Directory, "dir", 1 << 31),
    (Kind::Symlink, "symlink", 1 << 27),
    (Kind::BlockDevice, "dev", 1 << 26),
    (Kind::CharDevice, "chardev", 1 << 26 | 1 << 21),
    (Kind::Fifo, "fifo", 1 << 25),
    (Kind::Socket, "socket", 1 << 24),
];
/// The setuid, setgid and sticky bits of Unix and of Go.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
/// Go reads only the years from 0 to 9999.
const SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_000_000;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredNode", into = "StoredNode")]
pub struct Node {
    /// Its `path` is the name in the directory.
    pub entry: Entry,
    /// The blobs of a regular file.
    pub content: Vec<Id>,
    /// The tree of a directory.
    pub subtree: Option<Id>,
    /// The number of a regular file's names. If it has several, they have the same `inode`, which no other file has.
    pub links: u64,
    pub inode: u64,
    /// While the file has this stamp on its board, it is unchanged. 0 means unknown.
    pub stamp: u64,
}

impl Node {
    pub fn name(&self) -> &[u8] {
        &self.entry.path
    }

    /// Returns a directory that only its owner may enter.
    pub fn directory(name: impl Into<Vec<u8>>, tree: Id) -> Self {
        Self {
            entry: Entry {
                path: name.into(),
                kind: Kind::Directory,
                mode: 0o700,
                ..Entry::default()
            },
            subtree: Some(tree),
            ..Self::default()
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredNode {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    mode: u32,
    mtime: String,
    /// restic sets it in a restore.
    #[serde(skip_deserializing)]
    atime: String,
    uid: u32,
    gid: u32,
    #[serde(skip_serializing_if = "is_zero")]
    inode: u64,
    #[serde(skip_serializing_if = "is_zero")]
    size: u64,
    #[serde(skip_serializing_if = "is_zero")]
    links: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    linktarget: String,
    /// It takes the place of a target that is no UTF-8.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "base64_bytes")]
    linktarget_raw: Vec<u8>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    extended_attributes: Vec<StoredXattr>,
    #[serde(skip_serializing_if = "is_zero")]
    device: u64,
    content: Option<Vec<Id>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    subtree: Option<Id>,
    /// restic ignores it.
    #[serde(skip_serializing_if = "is_zero")]
    skep_stamp: u64,
}

#[derive(Serialize, Deserialize)]
struct StoredXattr {
    name: String,
    #[serde(with = "base64_bytes")]
    value: Vec<u8>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Returns what stands between the quotes of a Go string with these bytes.
fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_ascii_control() || matches!(letter, '"' | '\\') {
                let _ = write!(text, "\\x{:02x}", u32::from(letter));
            } else {
                text.push(letter);
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Undoes [`escape`].
fn unescape(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(2)) {
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend_from_slice(rest.as_bytes());
    }
    bytes
}

pub(crate) fn time_text(time: Time) -> String {
    let seconds = time.seconds.clamp(*SECONDS.start(), *SECONDS.end());
    let time = jiff::Timestamp::new(seconds, time.nanos.cast_signed());
    time.unwrap_or_default().to_string()
}

fn parse_time(text: &str) -> Time {
    const NANOS: i128 = 1_000_000_000;
    let nanos = text
        .parse::<jiff::Timestamp>()
        .unwrap_or_default()
        .as_nanosecond();
    Time {
        seconds: nanos.div_euclid(NANOS) as i64,
        nanos: nanos.rem_euclid(NANOS) as u32,
    }
}

/// Returns Linux's `dev_t`.
fn device_number(device: Device) -> u64 {
    let major = u64::from(device.major);
    let minor = u64::from(device.minor);
    (major & 0xffff_f000) << 32 | (major & 0xfff) << 8 | (minor & 0xffff_ff00) << 12 | minor & 0xff
}

fn device_of(number: u64) -> Device {
    Device {
        major: (number >> 32 & 0xffff_f000 | number >> 8 & 0xfff) as u32,
        minor: (number >> 12 & 0xffff_ff00 | number & 0xff) as u32,
    }
}

impl From<Node> for StoredNode {
    fn from(node: Node) -> Self {
        let entry = node.entry;
        let known = KINDS.into_iter().find(|(kind, ..)| *kind == entry.kind);
        let (_, kind, kind_bits) = known.unwrap_or(KINDS[KINDS.len() - 1]);
        let special = SPECIAL_BITS
            .iter()
            .filter(|(unix, _)| entry.mode & unix != 0);
        let (linktarget, linktarget_raw) = match String::from_utf8(entry.link) {
            Ok(text) => (text, Vec::new()),
            Err(error) => (String::new(), error.into_bytes()),
        };
        let xattrs = entry.xattrs.into_iter().map(|xattr| StoredXattr {
            name: escape(&xattr.name),
            value: xattr.value,
        });
        let mtime = time_text(entry.mtime);
        Self {
            name: escape(&entry.path),
            kind: kind.to_owned(),
            mode: special.fold(entry.mode & 0o777 | kind_bits, |mode, (_, go)| mode | go),
            atime: mtime.clone(),
            mtime,
            uid: entry.uid,
            gid: entry.gid,
            inode: node.inode,
            size: entry.size,
            links: node.links,
            linktarget,
            linktarget_raw,
            extended_attributes: xattrs.collect(),
            device: entry.device.map_or(0, device_number),
            content: (entry.kind == Kind::File).then_some(node.content),
            subtree: node.subtree,
            skep_stamp: node.stamp,
        }
    }
}

impl From<StoredNode> for Node {
    fn from(stored: StoredNode) -> Self {
        let known = KINDS.into_iter().find(|(_, name, _)| *name == stored.kind);
        let special = SPECIAL_BITS.iter().filter(|(_, go)| stored.mode & go != 0);
        let xattrs = stored.extended_attributes.into_iter().map(|xattr| Xattr {
            name: unescape(&xattr.name),
            value: xattr.value,
        });
        let entry = Entry {
            path: unescape(&stored.name),
            kind: known.map_or(Kind::Socket, |(kind, ..)| kind),
            link: [stored.linktarget.into_bytes(), stored.linktarget_raw].concat(),
            mode: special.fold(stored.mode & 0o777, |mode, (unix, _)| mode | unix),
            uid: stored.uid,
            gid: stored.gid,
            mtime: parse_time(&stored.mtime),
            device: Some(device_of(stored.device)),
            size: stored.size,
            xattrs: xattrs.collect(),
        };
        Self {
            entry,
            content: stored.content.unwrap_or_default(),
            subtree: stored.subtree,
            links: stored.links,
            inode: stored.inode,
            stamp: stored.skep_stamp,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_keeps_any_name_time_and_mode() {
        for (kind, ..) in KINDS {
            let odd = b"\\x41 \"\n\xff\xc3\xa4\\".to_vec();
            let node = Node {
                entry: Entry {
                    path: odd.clone(),
                    kind,
                    link: odd.clone(),
                    mode: 0o7654,
                    uid: u32::MAX,
                    gid: 5,
                    mtime: Time {
                        seconds: -2,
                        nanos: 7,
                    },
                    device: Some(Device {
                        major: 0x12345,
                        minor: 0x6789a,
                    }),
                    size: 9,
                    xattrs: vec![Xattr {
                        name: odd.clone(),
                        value: odd,
                    }],
                },
                stamp: u64::MAX,
                ..Node::default()
            };
            let json = serde_json::to_string(&node).unwrap();
            assert_eq!(serde_json::from_str::<Node>(&json).unwrap(), node, "{json}");
        }
    }
}
