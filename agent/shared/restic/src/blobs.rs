//! Where each blob is: in memory, and as an index file.

use crate::Id;
use crate::key::OVERHEAD_BYTES;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Data,
    Tree,
}

/// A tree and a piece of a file may have the same content, and are two blobs then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Handle {
    pub(crate) id: Id,
    pub(crate) kind: Kind,
}

impl Handle {
    pub(crate) fn data(id: Id) -> Self {
        Self {
            id,
            kind: Kind::Data,
        }
    }

    pub(crate) fn tree(id: Id) -> Self {
        Self {
            id,
            kind: Kind::Tree,
        }
    }
}

/// A blob in its pack.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PackedBlob {
    pub(crate) id: Id,
    #[serde(rename = "type")]
    pub(crate) kind: Kind,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    /// Only a compressed blob has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uncompressed_length: Option<u32>,
}

impl PackedBlob {
    pub(crate) fn handle(&self) -> Handle {
        Handle {
            id: self.id,
            kind: self.kind,
        }
    }

    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.length)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IndexedPack {
    pub(crate) id: Id,
    pub(crate) blobs: Vec<PackedBlob>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct IndexFile {
    pub(crate) packs: Vec<IndexedPack>,
}

/// There is one for each 256 KiB of data, so it is small.
#[derive(Clone, Copy)]
pub(crate) struct Location {
    /// Its place in [`Blobs::packs`].
    pub(crate) pack: u32,
    offset: u32,
    pub(crate) length: u32,
    /// 0 unless it is compressed.
    uncompressed_length: u32,
    /// A tree that was marked has it.
    pub(crate) is_used: bool,
    /// This process was asked to store it.
    pub(crate) is_touched: bool,
}

impl Location {
    pub(crate) fn plain_length(self) -> u32 {
        match self.uncompressed_length {
            0 => self.length.saturating_sub(OVERHEAD_BYTES as u32),
            length => length,
        }
    }

    pub(crate) fn packed(self, handle: Handle) -> PackedBlob {
        PackedBlob {
            id: handle.id,
            kind: handle.kind,
            offset: self.offset,
            length: self.length,
            uncompressed_length: Some(self.uncompressed_length).filter(|length| *length > 0),
        }
    }
}

pub(crate) struct Pack {
    pub(crate) id: Id,
    /// The bytes of its blobs.
    pub(crate) bytes: u64,
    pub(crate) blob_count: usize,
    /// `None` until an index file names it.
    pub(crate) index_file: Option<Id>,
    pub(crate) is_dropped: bool,
}

/// Invariant: of the packs that are not dropped, no two have the same blob. So an index file can be written from this.
#[derive(Default)]
pub(crate) struct Blobs {
    pub(crate) packs: Vec<Pack>,
    pub(crate) locations: HashMap<Handle, Location>,
}

impl Blobs {
    pub(crate) fn add(&mut self, pack: &IndexedPack, index_file: Option<Id>) {
        for blob in &pack.blobs {
            let location = Location {
                pack: self.packs.len() as u32,
                offset: blob.offset,
                length: blob.length,
                uncompressed_length: blob.uncompressed_length.unwrap_or(0),
                is_used: false,
                is_touched: index_file.is_none(),
            };
            self.locations.insert(blob.handle(), location);
        }
        self.packs.push(Pack {
            id: pack.id,
            bytes: pack.blobs.iter().map(|blob| u64::from(blob.length)).sum(),
            blob_count: pack.blobs.len(),
            index_file,
            is_dropped: false,
        });
    }

    /// Returns the packs that are not dropped, each with its number.
    pub(crate) fn live_packs(&self) -> impl Iterator<Item = (u32, &Pack)> {
        (0..).zip(&self.packs).filter(|(_, pack)| !pack.is_dropped)
    }

    /// Returns the blobs of the packs with these numbers, each in their order.
    pub(crate) fn of_packs(&self, numbers: &[u32]) -> BTreeMap<u32, Vec<PackedBlob>> {
        let mut all: BTreeMap<u32, Vec<PackedBlob>> =
            numbers.iter().map(|number| (*number, Vec::new())).collect();
        for (handle, location) in &self.locations {
            if let Some(blobs) = all.get_mut(&location.pack) {
                blobs.push(location.packed(*handle));
            }
        }
        for blobs in all.values_mut() {
            blobs.sort_unstable_by_key(|blob| blob.offset);
        }
        all
    }
}

pub(crate) fn pack_path(id: Id) -> String {
    format!("data/{:02x}/{id}", id.bytes[0])
}

pub(crate) fn index_paths(id: Id) -> [String; 2] {
    [format!("index/{id}"), format!("index-copies/{id}")]
}
