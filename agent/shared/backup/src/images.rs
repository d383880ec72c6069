//! Joins the archives of images into one.

use serde::Deserialize;
use serde_json::{Value, json};
use skep_tree::{Entry, Format, TarReader, TarWriter};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};

pub(crate) const INDEX_FILE: &str = "index.json";
/// It has half a kilobyte for each image.
const INDEX_BYTES_MAX: u64 = 16 << 20;

pub struct JoinedImages<W: Write> {
    to: TarWriter<W>,
    seen: BTreeSet<Vec<u8>>,
    /// The entries of the archives' `index.json`.
    pub(crate) manifests: Vec<Value>,
    bytes: u64,
}

impl<W: Write> JoinedImages<W> {
    pub fn new(to: W) -> Self {
        Self {
            to: TarWriter::new(to, Format::Ustar),
            seen: BTreeSet::new(),
            manifests: Vec::new(),
            bytes: 0,
        }
    }

    /// Fails unless the archive is a whole tar.
    pub fn add(&mut self, archive: &mut dyn Read) -> io::Result<()> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Listed {
            manifests: Vec<Value>,
        }
        let mut archive = TarReader::strict(archive);
        while let Some(member) = archive.next_member()? {
            if member.entry.path == INDEX_FILE.as_bytes() {
                let listed: Listed =
                    serde_json::from_reader(io::BufReader::new(member.body.take(INDEX_BYTES_MAX)))
                        .unwrap_or_default();
                self.manifests.extend(listed.manifests);
            } else if self.seen.insert(member.entry.path.clone()) {
                self.bytes += member.entry.size;
                self.to.append(&member.entry, member.body)?;
            }
        }
        Ok(())
    }

    /// Returns the bytes of the images.
    pub fn finish(mut self) -> io::Result<u64> {
        let index = index_file(&self.manifests)?;
        self.to
            .append(&Entry::file(INDEX_FILE, index.len() as u64), &index[..])?;
        self.to.finish().map(|_| self.bytes)
    }
}

pub(crate) fn index_file(manifests: &[Value]) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": manifests,
    }))?)
}
