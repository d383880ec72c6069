//! Images that carry the files of a stack's project. Each has one uncompressed layer, which is the
//! same on all platforms.
//!
//! Invariant: an image's digest depends on its layer alone.

use super::{BLOB_DIR, INDEX_FILE, LAYOUT_FILE, Source};
use crate::compression::Compression;
use crate::error::{Error, Result};
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{Descriptor, Index, Manifest, OCI_CONFIG, OCI_INDEX, OCI_MANIFEST};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::oci::saved::layer_type;
use skep_tree::{Entry, Format, TarWriter};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

/// The name of the mounted file or directory in the layer.
pub const PROJECT_CONTENT: &str = "content";
/// No registry can have this name (RFC 2606).
pub(super) const REPOSITORY: &str = "skep.invalid/project-files";
/// Each also stands for the platforms that can run it.
const PLATFORMS: [&str; 5] = [
    "linux/amd64",
    "linux/arm64",
    "linux/arm/v5",
    "linux/386",
    "linux/riscv64",
];

/// Such images, in memory. It must be the first source of a bundle.
#[derive(Default)]
pub struct ProjectImages {
    targets: BTreeMap<Digest, Descriptor>,
    blobs: BTreeMap<Digest, Vec<u8>>,
}

impl ProjectImages {
    /// Adds the image of a tar archive, and returns its name.
    pub fn add(&mut self, layer: Vec<u8>) -> Result<String> {
        let layer = self.add_blob(layer_type(Compression::Plain), layer);
        let mut manifests = Vec::new();
        for platform in PLATFORMS {
            let platform: Platform = platform.parse()?;
            let config = config_of(&platform, &layer.digest);
            let manifest = Manifest {
                schema_version: 2,
                media_type: OCI_MANIFEST.into(),
                config: self.add_blob(OCI_CONFIG, config.into_bytes()),
                layers: vec![layer.clone()],
            };
            let mut manifest = self.add_blob(OCI_MANIFEST, to_json(&manifest)?);
            manifest.platform = Some(platform);
            manifests.push(manifest);
        }
        let target = self.add_blob(OCI_INDEX, index(manifests)?);
        let name = name_of(&target.digest);
        self.targets.insert(target.digest, target);
        Ok(name)
    }

    fn add_blob(&mut self, media_type: &str, bytes: Vec<u8>) -> Descriptor {
        let descriptor = Descriptor::new(media_type, Digest::of(&bytes), bytes.len() as u64);
        self.blobs.insert(descriptor.digest, bytes);
        descriptor
    }

    pub fn names(&self) -> Vec<String> {
        self.targets.keys().map(name_of).collect()
    }

    /// Writes the images as an archive for `load`.
    pub fn write_archive(self, writer: impl Write) -> Result<()> {
        let documents = [
            (
                LAYOUT_FILE.to_owned(),
                br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec(),
            ),
            (
                INDEX_FILE.to_owned(),
                index(self.targets.into_values().collect())?,
            ),
        ];
        let blobs = self
            .blobs
            .into_iter()
            .map(|(digest, bytes)| (format!("{BLOB_DIR}{}", digest.hex()), bytes));
        let mut tar = TarWriter::new(writer, Format::Ustar);
        for (path, bytes) in documents.into_iter().chain(blobs) {
            tar.append(&Entry::file(path, bytes.len() as u64), bytes.as_slice())?;
        }
        tar.finish()?;
        Ok(())
    }
}

impl super::BundleImage {
    /// Returns true if the image only carries a project's files, and so fits every platform.
    #[must_use]
    pub fn is_project_files(&self) -> bool {
        // A bundle has no name for an image that is referenced by its digest, as these are.
        let [(layer, _)] = &self.layers[..] else {
            return false;
        };
        let mut platforms = PLATFORMS.iter().filter_map(|text| text.parse().ok());
        platforms.any(|platform| Digest::of(config_of(&platform, layer).as_bytes()) == self.id)
    }
}

fn config_of(platform: &Platform, layer: &Digest) -> String {
    format!(
        r#"{{"architecture":"{}","variant":"{}","os":"linux","config":{{}},"rootfs":{{"type":"layers","diff_ids":["{layer}"]}}}}"#,
        platform.architecture, platform.variant
    )
}

fn name_of(target: &Digest) -> String {
    format!("{REPOSITORY}@{target}")
}

fn index(manifests: Vec<Descriptor>) -> Result<Vec<u8>> {
    to_json(&Index {
        schema_version: 2,
        media_type: OCI_INDEX.into(),
        manifests,
    })
}

fn to_json(document: &impl serde::Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(document).map_err(|e| Error::internal(e.to_string()))
}

impl Source for ProjectImages {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        Ok(name.digest.and_then(|it| self.targets.get(&it).cloned()))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        Ok(self
            .blobs
            .get(blob)
            .map(|it| Box::new(it.as_slice()) as Box<dyn Read>))
    }

    fn name(&self) -> String {
        "the project's files".to_owned()
    }
}

impl Digest {
    /// Returns the digest of all that `reader` yields.
    pub fn of_reader(reader: impl Read) -> io::Result<Self> {
        Ok(HashingReader::new(reader).read_to_digest()?.0)
    }
}
