//! Image sources for creating a bundle: local archives and OCI layouts in the formats that `load`
//! reads, or any other [`Source`] of blobs by digest. Files are read in place, without unpacking or
//! copying.

use crate::compression::Compression;
use crate::error::{Error, Result};
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{
    DOCUMENT_BYTES_MAX, Descriptor, INDEX_ENTRIES_MAX, Index, Manifest, OCI_CONFIG, OCI_MANIFEST,
};
use crate::oci::reference::Reference;
use crate::oci::saved::{DockerManifestEntry, annotated_name, layer_type};
use skep_tree::{Kind, TarReader};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

/// Maximum number of links followed to find one file. Legacy Docker archives never chain links.
const LINKS_MAX: usize = 8;
/// Maximum number of files in an archive. Real ones have a few per layer.
const FILES_MAX: usize = 20_000;

/// A provider of images and their blobs.
pub trait Source {
    /// Resolves a name to its manifest or index. Returns `None` if this source lacks the image.
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>>;
    /// Opens a blob. Returns `None` if this source lacks it.
    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>>;
    /// Returns true if the source has the exact blob that the manifest lists, not just its
    /// uncompressed content.
    fn has(&self, _layer: &Digest) -> Result<bool> {
        Ok(true)
    }
    /// Returns true if each manifest that is read counts against a rate limit.
    fn counts_pulls(&self) -> bool {
        false
    }
    /// Returns the source's name for error messages.
    fn name(&self) -> String;
}

/// An archive file or an OCI layout directory.
pub struct Archive {
    path: PathBuf,
    files: Files,
    /// Images by name.
    images: Vec<(Reference, Descriptor)>,
    /// Images without a name, which is how Docker saves `NAME@DIGEST`.
    unnamed: Vec<Descriptor>,
    /// Paths of the blobs that are not at their standard OCI layout path.
    blob_paths: BTreeMap<Digest, String>,
    /// Manifests generated for a legacy archive, which has none.
    generated_manifests: BTreeMap<Digest, Vec<u8>>,
}

enum Files {
    Dir(PathBuf),
    Tar {
        file: Arc<File>,
        /// Maps each path to the offset and length of its data, in bytes.
        ranges: BTreeMap<String, (u64, u64)>,
        links: BTreeMap<String, String>,
    },
}

impl Archive {
    /// Opens an archive and reads its image list. Layers are read only in legacy archives, to
    /// compute their digests.
    pub fn open(path: &Path) -> Result<Self> {
        let add_context = |e: Error| e.within(path.display());
        let files = Files::open(path).map_err(add_context)?;
        let mut archive = Self {
            path: path.into(),
            files,
            images: Vec::new(),
            unnamed: Vec::new(),
            blob_paths: BTreeMap::new(),
            generated_manifests: BTreeMap::new(),
        };
        archive.read_index().map_err(add_context)?;
        if archive.images.is_empty() {
            archive.read_legacy_manifest().map_err(add_context)?;
        }
        if archive.images.is_empty() && archive.unnamed.is_empty() {
            Err(add_context(Error::invalid(
                "it has no image with a name: neither in an index.json nor in a manifest.json",
            )))
        } else {
            Ok(archive)
        }
    }

    fn read_index(&mut self) -> Result<()> {
        let Some(text) = self.files.read_document("index.json")? else {
            return Ok(());
        };
        let index = Index::parse(&text).map_err(|e| e.within("index.json"))?;
        // A layout often names its images by tag only. Its file name then supplies the repository.
        let base = self.path.file_stem();
        let base = base.map(|base| base.to_string_lossy().to_lowercase());
        for desc in index.manifests.into_iter().filter(Descriptor::is_image) {
            if let Some(name) = annotated_name(&desc, base.as_deref())? {
                self.images.push((name, desc));
            } else {
                self.unnamed.push(desc);
            }
        }
        Ok(())
    }

    fn read_legacy_manifest(&mut self) -> Result<()> {
        let Some(text) = self.files.read_document("manifest.json")? else {
            return Ok(());
        };
        let all: Vec<DockerManifestEntry> = serde_json::from_slice(&text)
            .map_err(|e| Error::invalid(format!("manifest.json: {e}")))?;
        for saved in all.iter().take(INDEX_ENTRIES_MAX) {
            let (digest, size) = self.index_file(&saved.config)?;
            let config = Descriptor::new(OCI_CONFIG, digest, size);
            let mut layers = Vec::new();
            for path in &saved.layers {
                let (digest, size) = self.index_file(path)?;
                let mut head = Vec::new();
                self.files
                    .open_required(path)?
                    .take(8)
                    .read_to_end(&mut head)?;
                let media_type = layer_type(Compression::sniff(&head)?);
                layers.push(Descriptor::new(media_type, digest, size));
            }
            let manifest = Manifest {
                schema_version: 2,
                media_type: OCI_MANIFEST.into(),
                config,
                layers,
            };
            let text = serde_json::to_vec(&manifest).map_err(|e| Error::internal(e.to_string()))?;
            let desc = Descriptor::new(OCI_MANIFEST, Digest::of(&text), text.len() as u64);
            self.generated_manifests.insert(desc.digest, text);
            for name in &saved.repo_tags {
                self.images
                    .push((name.parse::<Reference>()?.tagged(), desc.clone()));
            }
        }
        Ok(())
    }

    /// Computes a file's digest and size, and records its path under that digest.
    fn index_file(&mut self, path: &str) -> Result<(Digest, u64)> {
        let mut bytes = HashingReader::new(self.files.open_required(path)?);
        io::copy(&mut bytes, &mut io::sink())?;
        let (digest, size) = bytes.finish();
        self.blob_paths.insert(digest, path.into());
        Ok((digest, size))
    }
}

impl Source for Archive {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let matches_name = |(known, link): &&(Reference, Descriptor)| match name.digest {
            Some(digest) => link.digest == digest,
            None => known.repository() == name.repository() && known.tag == name.tag,
        };
        let named = self.images.iter().find(matches_name).map(|(_, link)| link);
        let unnamed = || {
            self.unnamed
                .iter()
                .find(|it| Some(it.digest) == name.digest)
        };
        Ok(named.or_else(unnamed).cloned())
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        if let Some(text) = self.generated_manifests.get(blob) {
            return Ok(Some(Box::new(text.as_slice())));
        }
        let path = match self.blob_paths.get(blob) {
            Some(path) => path.clone(),
            None => format!("{}{}", super::BLOB_DIR, blob.hex()),
        };
        self.files.open_file(&path)
    }

    fn name(&self) -> String {
        self.path.display().to_string()
    }
}

impl Files {
    fn open(path: &Path) -> Result<Self> {
        if path.is_dir() {
            return Ok(Self::Dir(path.into()));
        }
        let file = Arc::new(File::open(path)?);
        let mut head = Vec::new();
        file.as_ref().take(8).read_to_end(&mut head)?;
        if Compression::sniff(&head)? != Compression::Plain {
            return Err(Error::invalid(
                "the archive is compressed, but it is read with random access: decompress \
                 it first (\"gunzip\", \"unzstd\")",
            ));
        }
        let mut ranges = BTreeMap::new();
        let mut links = BTreeMap::new();
        io::Seek::rewind(&mut file.as_ref())?;
        let mut tar = TarReader::seeking(file.as_ref());
        while let Some(member) = tar.next_member()? {
            let entry = &member.entry;
            if ranges.len() + links.len() == FILES_MAX {
                return Err(Error::invalid(format!(
                    "it has more than {FILES_MAX} files"
                )));
            }
            let name = String::from_utf8_lossy(&entry.path).into_owned();
            let name = name.trim_prefix("./").to_owned();
            if member.body.is_sparse() {
                return Err(Error::invalid(format!(
                    "{name:?} is stored as a sparse file, but the archive is read with random \
                     access: extract it, and name its directory"
                )));
            }
            let link = String::from_utf8_lossy(&entry.link).into_owned();
            match entry.kind {
                Kind::Symlink => {
                    let target = resolve_symlink(&name, &link);
                    links.insert(name, target);
                }
                Kind::HardLink => {
                    links.insert(name, link);
                }
                _ => {
                    ranges.insert(name, (member.data_offset, entry.size));
                }
            }
        }
        Ok(Self::Tar {
            file,
            ranges,
            links,
        })
    }

    fn open_file(&self, path: &str) -> Result<Option<Box<dyn Read + '_>>> {
        match self {
            Self::Dir(dir) => match File::open(dir.join(path)) {
                Ok(file) => Ok(Some(Box::new(file))),
                Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(e) => Err(Error::from(e).within(path)),
            },
            Self::Tar {
                file,
                ranges,
                links,
            } => {
                let mut path = path;
                for _ in 0..LINKS_MAX {
                    if let Some((offset, size)) = ranges.get(path) {
                        return Ok(Some(Box::new(FileRange::new(file, *offset, *size))));
                    }
                    match links.get(path) {
                        Some(target) => path = target,
                        None => break,
                    }
                }
                Ok(None)
            }
        }
    }

    fn open_required(&self, path: &str) -> Result<Box<dyn Read + '_>> {
        self.open_file(path)?
            .ok_or_else(|| Error::invalid(format!("open {path}: no such file or directory")))
    }

    fn read_document(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let Some(file) = self.open_file(path)? else {
            return Ok(None);
        };
        read_document(file, path).map(Some)
    }
}

/// Reads a JSON document of at most `DOCUMENT_BYTES_MAX` bytes.
pub(super) fn read_document(reader: impl Read, name: &str) -> Result<Vec<u8>> {
    let mut text = Vec::new();
    reader.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut text)?;
    if text.len() as u64 > DOCUMENT_BYTES_MAX {
        Err(Error::invalid(format!(
            "{name}: JSON document is too large: more than {DOCUMENT_BYTES_MAX} bytes"
        )))
    } else {
        Ok(text)
    }
}

/// Resolves a symlink's target to a path relative to the archive's root.
fn resolve_symlink(name: &str, link: &str) -> String {
    let mut path: Vec<&str> = name.split('/').collect();
    path.pop();
    for part in link.split('/') {
        match part {
            ".." => drop(path.pop()),
            "." | "" => {}
            part => path.push(part),
        }
    }
    path.join("/")
}

/// A byte range of a file, read regardless of the file's position.
pub(super) struct FileRange {
    file: Arc<File>,
    offset: u64,
    remaining: u64,
}

impl FileRange {
    pub(super) fn new(file: &Arc<File>, offset: u64, size: u64) -> Self {
        Self {
            file: Arc::clone(file),
            offset,
            remaining: size,
        }
    }

    /// Returns the number of unread bytes.
    pub(super) fn size(&self) -> u64 {
        self.remaining
    }
}

impl Read for FileRange {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let max_len =
            usize::try_from(self.remaining).map_or(buf.len(), |remaining| remaining.min(buf.len()));
        if max_len == 0 {
            return Ok(0);
        }
        let count = crate::sys::read_at(
            &self.file,
            buf.get_mut(..max_len).unwrap_or_default(),
            self.offset,
        )?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.offset += count as u64;
        self.remaining -= count as u64;
        Ok(count)
    }
}
