//! Converts an OCI layout directory into an archive that a node can load.

use crate::error::{Error, Result};
use crate::oci::manifest::{DOCUMENT_BYTES_MAX, Index, NAME_ANNOTATION};
use crate::oci::saved::annotated_name;
use skep_tree::{Entry, Format, TarWriter, tar_path};
use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::Path,
};

const INDEX: &str = "index.json";
const BLOBS: &str = "blobs/sha256";

/// An OCI layout directory with a valid index.
pub struct OciLayout {
    index: Vec<u8>,
    blobs: fs::ReadDir,
}

impl OciLayout {
    /// Opens a layout. Images that it names only by a tag get the directory's name as their
    /// repository.
    ///
    /// # Errors
    /// The directory is not an OCI layout.
    pub fn open(dir: &Path) -> Result<Self> {
        let not_layout = |what: &str, e: io::Error| {
            let dir = dir.display();
            Error::invalid(format!(
                "the directory {dir} is not an OCI layout: {what}: {e}"
            ))
        };
        let mut text = Vec::new();
        File::open(dir.join(INDEX))
            .and_then(|file| file.take(DOCUMENT_BYTES_MAX).read_to_end(&mut text))
            .map_err(|e| not_layout(INDEX, e))?;
        let mut index = Index::parse(&text).map_err(|e| e.within(INDEX))?;
        let canonical = dir.canonicalize()?;
        let base = canonical
            .file_name()
            .map(|name| name.to_string_lossy().to_lowercase());
        for descriptor in index
            .manifests
            .iter_mut()
            .filter(|descriptor| descriptor.is_image())
        {
            if let Some(name) = annotated_name(descriptor, base.as_deref())? {
                descriptor
                    .annotations
                    .insert(NAME_ANNOTATION.into(), name.to_string());
            }
        }
        Ok(Self {
            index: serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?,
            blobs: fs::read_dir(dir.join(BLOBS)).map_err(|e| not_layout(BLOBS, e))?,
        })
    }

    /// Writes the layout as a tar archive.
    ///
    /// # Errors
    /// A blob cannot be read, or writing to `writer` fails.
    pub fn pack(self, writer: impl Write) -> Result<()> {
        let mut tar = TarWriter::new(writer, Format::Gnu);
        tar.append(
            &Entry::file(INDEX, self.index.len() as u64),
            &self.index[..],
        )?;
        for blob in self.blobs {
            let blob = blob?;
            let with_path = |e: io::Error| Error::from(e).within(blob.path().display());
            let metadata = fs::metadata(blob.path()).map_err(with_path)?;
            if metadata.is_file() {
                let file = File::open(blob.path()).map_err(with_path)?;
                let path = tar_path(&Path::new(BLOBS).join(blob.file_name()));
                tar.append(&Entry::file(path, metadata.len()), file)?;
            }
        }
        tar.finish()?;
        Ok(())
    }
}
