//! Creates a bundle: resolves the images and platforms, then writes them in one pass. The output is
//! deterministic, except for the signature's timestamp.

use super::delta::{ChunkIndex, Delta};
use super::source::read_document;
use super::variant::{Layer, Variant};
use super::{
    Archive, BASE_ANNOTATION, BASE_COMPRESSED_ANNOTATION, BASE_LAYERS_ANNOTATION, BLOB_DIR, Bundle,
    CONTENTS_ANNOTATION, DELTA_DIR, INDEX_FILE, Index, LAYOUT_FILE, Recipient, SECRETS_TYPE,
    SIGNATURE_FILE, STACK_TYPE, SecretKey, Source, UNCOMPRESSED_ANNOTATION,
};
use crate::compression::decompress;
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{
    self, Descriptor, Document, INDEX_ENTRIES_MAX, NAME_ANNOTATION, OCI_INDEX, OCI_MANIFEST,
    REF_NAME_ANNOTATION,
};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use skep_tree::{Entry, Format, Kind, TarWriter};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read, Seek, Write},
    path::Path,
};

/// Layers of fewer bytes are sent faster than a recipient's chunk lists are fetched.
const DELTA_BYTES_MIN: u64 = 256 << 10;

/// The inputs and options for creating a bundle.
pub struct BundleOptions<'a> {
    /// The stack file to deploy.
    pub stack: &'a [u8],
    /// The stack's secrets, already encrypted.
    pub secrets: Option<&'a [u8]>,
    /// Image names as written in the stack's services.
    pub images: &'a [String],
    /// The platforms to include. Empty means all available platforms.
    pub platforms: &'a [Platform],
    /// The image sources, queried in this order.
    pub sources: &'a [Box<dyn Source + 'a>],
    /// An earlier bundle that the recipient already has.
    pub base: Option<&'a Bundle>,
    /// Path for a temporary file. A layer delta is written there first, because its size is not
    /// known in advance.
    pub spool: &'a Path,
    /// Stores layers uncompressed, which uses less disk space on nodes. Implied if the base bundle
    /// was created with this option.
    pub is_uncompressed: bool,
    pub key: Option<&'a SecretKey>,
    /// A one-line comment that the signature covers.
    pub comment: &'a str,
}

/// Writes a bundle to `writer`. `progress` receives the layer bytes written so far and the total.
pub fn create(
    options: &BundleOptions<'_>,
    writer: &mut dyn Write,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    create_for(None, options, writer, progress)
}

/// Like [`create`]. With a `recipient`, the bundle is for its platforms, and holds only what it
/// lacks.
pub fn create_for(
    recipient: Option<&dyn Recipient>,
    options: &BundleOptions<'_>,
    writer: &mut dyn Write,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let mut plan = BundlePlan::new(options, recipient);
    plan.add_stack();
    for name in options.images {
        plan.add(name)
            .map_err(|e| e.within(format_args!("image {name}")))?;
    }
    plan.omit_base_layers();
    if let Some(recipient) = recipient {
        // A node that has a layer's content does without its compressed form.
        let forms = |layer: &Layer| [layer.descriptor.digest].into_iter().chain(layer.diff_id);
        let missing = recipient.missing(&plan.layers.iter().flat_map(forms).collect::<Vec<_>>())?;
        plan.used_contents = plan
            .layers
            .iter()
            .filter_map(|layer| layer.diff_id)
            .collect();
        plan.layers
            .retain(|layer| forms(layer).all(|blob| missing.contains(&blob)));
    }
    plan.write(writer, progress)
}

/// Writes the whole bundle at `path` as a delta against `base`, without a signature. Its images keep
/// their digests. `spool` is as in [`BundleOptions`].
pub fn create_delta(
    path: &Path,
    base: &Bundle,
    spool: &Path,
    writer: &mut dyn Write,
) -> Result<()> {
    let bundle = Bundle::open(path, &[])?;
    let sources: [Box<dyn Source>; 1] = [Box::new(Archive::open(path)?)];
    let options = BundleOptions {
        stack: bundle.stack()?,
        secrets: bundle.secrets()?,
        images: &[],
        platforms: &[],
        sources: &sources,
        base: Some(base),
        spool,
        is_uncompressed: false,
        key: None,
        comment: "",
    };
    let mut plan = BundlePlan::new(&options, None);
    plan.is_uncompressed = bundle.is_uncompressed();
    plan.add_stack();
    for target in bundle.image_targets()? {
        plan.add_whole(&resolve_image(sources[0].as_ref(), 0, target.clone(), &[])?);
        plan.index.push(target.clone());
    }
    plan.omit_base_layers();
    plan.write(writer, &mut |_, _| {})
}

/// Returns whether the image that a bundle would get under `name` exposes a port.
pub fn exposes_port(options: &BundleOptions<'_>, name: &str) -> Result<bool> {
    let mut plan = BundlePlan::new(options, None);
    plan.add(name)
        .map_err(|e| e.within(format_args!("image {name}")))?;
    let mut configs = plan
        .documents
        .iter()
        .filter_map(|(_, document)| ImageConfig::parse(document).ok());
    Ok(configs.any(|config| config.exposes_port()))
}

/// The image that one source has under a given name.
pub(super) struct SourceImage {
    target: Descriptor,
    /// The indexes between the target and its variants.
    indexes: Vec<Vec<u8>>,
    pub(super) variants: Vec<Variant>,
    /// Its index has variants that were not read.
    is_partial: bool,
}

struct BundlePlan<'a> {
    options: &'a BundleOptions<'a>,
    recipient: Option<&'a dyn Recipient>,
    /// With a recipient, the diff IDs of all layers, including those that it has.
    used_contents: BTreeSet<Digest>,
    index: Vec<Descriptor>,
    /// Ordered so that each document precedes those that it references.
    documents: Vec<(Digest, Vec<u8>)>,
    layers: Vec<Layer>,
    added: BTreeSet<Digest>,
    is_uncompressed: bool,
    /// Sizes in bytes of the base bundle's layers and of the uncompressed layers read so far.
    sizes: BTreeMap<Digest, u64>,
}

impl<'a> BundlePlan<'a> {
    fn new(options: &'a BundleOptions<'a>, recipient: Option<&'a dyn Recipient>) -> Self {
        Self {
            options,
            recipient,
            used_contents: BTreeSet::new(),
            index: Vec::new(),
            documents: Vec::new(),
            layers: Vec::new(),
            added: BTreeSet::new(),
            is_uncompressed: options.is_uncompressed
                || options.base.is_some_and(Bundle::is_uncompressed),
            sizes: options.base.map(Bundle::sizes).unwrap_or_default(),
        }
    }

    fn add_stack(&mut self) {
        for (media_type, content) in [
            (STACK_TYPE, Some(self.options.stack)),
            (SECRETS_TYPE, self.options.secrets),
        ] {
            if let Some(content) = content {
                let descriptor = self.add_document(media_type, content.to_vec());
                self.index.push(descriptor);
            }
        }
    }

    fn omit_base_layers(&mut self) {
        let in_base = self.options.base.map(Bundle::brings).unwrap_or_default();
        self.layers
            .retain(|layer| !in_base.contains(&layer.descriptor.digest));
    }

    fn add(&mut self, text: &str) -> Result<()> {
        let name = text.parse::<Reference>()?.tagged();
        // A registry counts each manifest as a pull. An image that is named by its digest keeps
        // its index, and so all its variants.
        let wanted = match self.recipient {
            _ if name.digest.is_some() => Vec::new(),
            Some(recipient) => recipient.platforms(),
            None => self.options.platforms.to_vec(),
        };
        let mut images = Vec::new();
        for (source_index, source) in self.options.sources.iter().enumerate() {
            let within = |e: Error| e.within(source.name());
            if let Some(target) = source.find(&name).map_err(within)? {
                let image = resolve_image(source.as_ref(), source_index, target, &wanted);
                images.push(image.map_err(within)?);
                // The other sources would ask a registry for it.
                if text.starts_with(super::project::REPOSITORY) {
                    break;
                }
            }
        }
        if images.is_empty() {
            let mut sources: Vec<String> = self.options.sources.iter().map(|s| s.name()).collect();
            sources.dedup();
            return Err(Error::not_found(format!(
                "it is not in {}",
                sources.join(", nor in ")
            )));
        }
        let platforms = match self.recipient {
            Some(recipient) => available(&images, recipient.platforms()),
            None => self.options.platforms.to_vec(),
        };
        let selected = select_variants(&images, &platforms)?;
        let is_plain = self.is_uncompressed || self.lacks_any_blob(&selected)?;
        let plain = if is_plain && name.digest.is_none() {
            self.uncompressed(&selected)?
        } else {
            Vec::new()
        };
        let target = match selected {
            _ if !plain.is_empty() => self.add_variants(&plain.iter().collect::<Vec<_>>())?,
            // Keep the original target, and thus its digest, if no variant is omitted or if the
            // stack refers to the image by digest.
            Selection::All(image) => self.add_whole(image),
            Selection::Subset(_) if name.digest.is_some() => match images.first() {
                Some(image) => self.add_whole(image),
                None => return Ok(()),
            },
            Selection::Subset(variants) => self.add_variants(&variants)?,
        };
        self.add_to_index(&name, target);
        Ok(())
    }

    /// Returns true if the original blob of some layer is in neither the base bundle nor a source.
    fn lacks_any_blob(&self, selected: &Selection<'_>) -> Result<bool> {
        let in_base = self.options.base.map(Bundle::brings).unwrap_or_default();
        for layer in selected
            .variants()
            .into_iter()
            .flat_map(|variant| &variant.layers)
        {
            if !in_base.contains(&layer.descriptor.digest)
                && !layer.is_in_source(self.options.sources)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the chosen variants with uncompressed layers, or an empty list if they need no
    /// conversion.
    fn uncompressed(&mut self, selected: &Selection<'_>) -> Result<Vec<Variant>> {
        let variants = selected.variants();
        // The base has all the layers. Converting would save nothing, and would update the service
        // to a new digest of the same image.
        let base = self.options.base.map(Bundle::brings).unwrap_or_default();
        let mut layers = variants.iter().flat_map(|variant| &variant.layers);
        if layers.all(|layer| base.contains(&layer.descriptor.digest)) {
            return Ok(Vec::new());
        }
        let mut plain = Vec::new();
        for variant in &variants {
            plain.push(variant.uncompressed(self.options.sources, &mut self.sizes)?);
        }
        if plain.iter().all(Option::is_none) {
            return Ok(Vec::new());
        }
        let both = plain.into_iter().zip(variants);
        Ok(both
            .map(|(plain, variant)| plain.unwrap_or_else(|| variant.clone()))
            .collect())
    }

    fn add_whole(&mut self, image: &SourceImage) -> Descriptor {
        for text in &image.indexes {
            self.add_document(OCI_INDEX, text.clone());
        }
        image
            .variants
            .iter()
            .for_each(|variant| self.add_variant(variant));
        match image.variants.as_slice() {
            // This descriptor includes the media type and platform, which the source may omit.
            [variant] if image.indexes.is_empty() => variant.manifest.clone(),
            _ => image.target.clone(),
        }
    }

    /// Adds the given variants, under a new index if there are several.
    fn add_variants(&mut self, variants: &[&Variant]) -> Result<Descriptor> {
        if let [variant] = variants {
            self.add_variant(variant);
            return Ok(variant.manifest.clone());
        }
        let index = manifest::Index {
            schema_version: 2,
            media_type: OCI_INDEX.into(),
            manifests: variants
                .iter()
                .map(|variant| variant.manifest.clone())
                .collect(),
        };
        let text = serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?;
        let target = self.add_document(OCI_INDEX, text);
        variants
            .iter()
            .for_each(|variant| self.add_variant(variant));
        Ok(target)
    }

    fn add_variant(&mut self, variant: &Variant) {
        for text in &variant.documents {
            self.add_document("", text.clone());
        }
        for layer in &variant.layers {
            if self.added.insert(layer.descriptor.digest) {
                self.layers.push(layer.clone());
            }
        }
    }

    fn add_document(&mut self, media_type: &str, text: Vec<u8>) -> Descriptor {
        let descriptor = Descriptor::new(media_type, Digest::of(&text), text.len() as u64);
        if self.added.insert(descriptor.digest) {
            self.documents.push((descriptor.digest, text));
        }
        descriptor
    }

    fn add_to_index(&mut self, name: &Reference, mut target: Descriptor) {
        target.annotations = BTreeMap::new();
        if name.tag.is_some() {
            let name = Reference {
                digest: None,
                ..name.clone()
            };
            target
                .annotations
                .insert(NAME_ANNOTATION.into(), name.to_string());
            target
                .annotations
                .insert(REF_NAME_ANNOTATION.into(), name.familiar());
        }
        if !self.index.contains(&target) {
            self.index.push(target);
        }
    }

    /// Computes deltas for the layers that share much of their content with the base bundle. The
    /// result is keyed by diff ID.
    fn compute_deltas(&self) -> Result<BTreeMap<Digest, Delta>> {
        let mut deltas = BTreeMap::new();
        let chunks = match (self.options.base, self.recipient) {
            _ if self.layers.is_empty() => return Ok(deltas),
            (Some(base), _) => index_base_chunks(base, self.options, &self.added)?,
            (None, Some(recipient)) => self.index_older_layers(recipient),
            (None, None) => return Ok(deltas),
        };
        for layer in &self.layers {
            if let Some(content) = layer.diff_id.filter(|_| !chunks.is_empty()) {
                let compare =
                    || chunks.diff(&content, decompress(layer.open(self.options.sources)?)?);
                let within = |e: Error| e.within(format_args!("layer {}", layer.descriptor.digest));
                deltas.insert(content, compare().map_err(within)?);
            }
        }
        deltas.retain(|_, delta| delta.is_worthwhile());
        Ok(deltas)
    }

    /// Builds the chunk index of the recipient's layers that the new images no longer use.
    fn index_older_layers(&self, recipient: &dyn Recipient) -> ChunkIndex {
        let mut chunks = ChunkIndex::default();
        let bytes: u64 = self.layers.iter().map(|layer| layer.descriptor.size).sum();
        if bytes < DELTA_BYTES_MIN {
            return chunks;
        }
        for older in recipient.older_layers() {
            // A layer whose list cannot be had, for whatever reason, is merely no base for a delta.
            if !self.used_contents.contains(&older)
                && let Ok(Some(list)) = recipient.chunks(&older)
            {
                chunks.add_list(older, &list);
            }
        }
        chunks
    }

    fn write(self, writer: &mut dyn Write, progress: &mut dyn FnMut(u64, u64)) -> Result<()> {
        let deltas = match self.compute_deltas() {
            // A recipient takes whole layers too. A layer that is itself unreadable fails below.
            Err(_) if self.recipient.is_some() => BTreeMap::new(),
            computed => computed?,
        };
        let mut annotations = BTreeMap::new();
        if let Some(base) = self.options.base {
            annotations.insert(BASE_ANNOTATION.to_owned(), base.digest()?.to_string());
            let mut compressed = base.diff_ids();
            compressed.retain(|layer, content| layer != content);
            let compressed: BTreeMap<_, _> = compressed.values().zip(compressed.keys()).collect();
            for (name, text) in [
                (BASE_LAYERS_ANNOTATION, serde_json::to_string(&base.sizes())),
                (
                    BASE_COMPRESSED_ANNOTATION,
                    serde_json::to_string(&compressed),
                ),
            ] {
                let text = text.map_err(|e| Error::internal(e.to_string()))?;
                annotations.insert(name.to_owned(), text);
            }
        }
        if self.options.base.is_some() || !deltas.is_empty() {
            let sizes = deltas.iter().map(|(content, delta)| (content, delta.size));
            let text = serde_json::to_string(&sizes.collect::<BTreeMap<_, _>>());
            let text = text.map_err(|e| Error::internal(e.to_string()))?;
            annotations.insert(CONTENTS_ANNOTATION.to_owned(), text);
        }
        if self.is_uncompressed {
            annotations.insert(UNCOMPRESSED_ANNOTATION.to_owned(), "true".to_owned());
        }
        let index = Index {
            schema_version: 2,
            media_type: OCI_INDEX.into(),
            manifests: self.index,
            annotations,
        };
        let index = serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?;
        let mut tar = TarWriter::new(writer, Format::Ustar);
        append(&mut tar, LAYOUT_FILE, br#"{"imageLayoutVersion":"1.0.0"}"#)?;
        append(&mut tar, INDEX_FILE, &index)?;
        if let Some(key) = self.options.key {
            let signature = key.sign(&index, self.options.comment);
            append(&mut tar, SIGNATURE_FILE, signature.as_bytes())?;
        }
        for (digest, text) in &self.documents {
            append(&mut tar, &format!("{BLOB_DIR}{}", digest.hex()), text)?;
        }
        let total = self.layers.iter().map(|layer| layer.descriptor.size).sum();
        let mut written = 0;
        for layer in &self.layers {
            let within = |e: Error| e.within(format_args!("layer {}", layer.descriptor.digest));
            let layer_delta = layer.diff_id.and_then(|content| deltas.get(&content));
            write_layer(&mut tar, layer, self.options, layer_delta).map_err(within)?;
            written += layer.descriptor.size;
            progress(written, total);
        }
        tar.finish()?;
        Ok(())
    }
}

/// Builds the chunk index of the layers that the recipient has but that the new images no longer
/// use. A base that has a base of its own omits some layers or holds only their deltas. Those
/// layers are read from the image sources, if still available.
fn index_base_chunks(
    base: &Bundle,
    options: &BundleOptions<'_>,
    known: &BTreeSet<Digest>,
) -> Result<ChunkIndex> {
    let mut chunks = ChunkIndex::default();
    let mut remaining = base.diff_ids();
    for (digest, layer) in base.full_layers() {
        if let Some(content) = remaining.remove(&digest) {
            chunks.add_layer(content, decompress(layer)?)?;
        }
    }
    remaining.retain(|digest, _| !known.contains(digest));
    for (digest, content) in remaining {
        // For a layer that arrived as a delta, a node has only the uncompressed content.
        let mut blobs = vec![content, digest];
        blobs.dedup();
        let tries = blobs.iter().flat_map(|blob| {
            let sources = options.sources.iter();
            sources.filter_map(|source| source.open(blob).transpose())
        });
        if let Some(layer) = { tries }.next() {
            chunks.add_layer(content, decompress(layer?)?)?;
        }
    }
    Ok(chunks)
}

/// Returns the best of an index's `variants` for each `wanted` platform, and those of unknown platform.
/// If no platform has one, all stay, so that an error can name what the image has.
fn best_variants(variants: &[Descriptor], wanted: &[Platform]) -> Vec<Descriptor> {
    let best_for = |node: &Platform| {
        let rank = |variant: &Descriptor| node.rank(variant.platform.as_ref()?);
        let runnable = variants.iter().filter(|variant| rank(variant).is_some());
        runnable.min_by_key(|variant| rank(variant))
    };
    let best: Vec<&Descriptor> = wanted.iter().filter_map(best_for).collect();
    let is_kept = |variant: &&Descriptor| {
        best.is_empty() || variant.platform.is_none() || best.contains(variant)
    };
    variants.iter().filter(is_kept).cloned().collect()
}

/// Resolves `target` in one source, down to the layers of each available variant. From a registry,
/// it reads only the best variants for the `wanted` platforms.
pub(super) fn resolve_image(
    source: &dyn Source,
    source_index: usize,
    target: Descriptor,
    wanted: &[Platform],
) -> Result<SourceImage> {
    let mut image = SourceImage {
        target: target.clone(),
        indexes: Vec::new(),
        variants: Vec::new(),
        is_partial: false,
    };
    let mut pending = vec![target];
    let mut visited = 0;
    while let Some(descriptor) = pending.pop() {
        visited += 1;
        if visited > INDEX_ENTRIES_MAX {
            return Err(Error::invalid("its index nests too deep or is too long"));
        }
        // A source may lack some platforms of an index.
        let Some(text) = source.open(&descriptor.digest)? else {
            continue;
        };
        let text = verify_digest(read_document(text, "manifest")?, &descriptor.digest)?;
        match Document::parse(&text)? {
            Document::Index(index) => {
                image.indexes.push(text);
                let images = index.manifests.into_iter().filter(Descriptor::is_image);
                // `pending` is a stack, so push in reverse order.
                let mut images: Vec<Descriptor> = images.collect();
                if source.counts_pulls() {
                    let best = best_variants(&images, wanted);
                    image.is_partial |= best.len() < images.len();
                    images = best;
                }
                pending.extend(images.into_iter().rev());
            }
            Document::Manifest(manifest) if manifest.is_artifact() => {}
            Document::Manifest(manifest) => {
                let digest = manifest.config.digest;
                let config = source.open(&digest)?;
                let config = config
                    .ok_or_else(|| Error::invalid(format!("config {digest} is not there")))?;
                let config = verify_digest(read_document(config, "config")?, &digest)?;
                let parsed = ImageConfig::parse(&config)?;
                let platform = parsed.resolve_platform(&descriptor);
                let media_type = match manifest.media_type.as_str() {
                    "" => OCI_MANIFEST,
                    declared => declared,
                };
                let mut descriptor =
                    Descriptor::new(media_type, descriptor.digest, text.len() as u64);
                descriptor.platform = Some(platform.clone());
                let mut contents = parsed.rootfs.diff_ids.into_iter();
                let layers = manifest.layers.into_iter();
                let layers =
                    layers.map(|descriptor| Layer::new(descriptor, contents.next(), source_index));
                image.variants.push(Variant {
                    platform,
                    manifest: descriptor,
                    documents: [text, config],
                    layers: layers.collect(),
                });
            }
        }
    }
    if image.variants.is_empty() {
        Err(Error::invalid(
            "the source has its name but none of its manifests",
        ))
    } else {
        Ok(image)
    }
}

enum Selection<'a> {
    All(&'a SourceImage),
    Subset(Vec<&'a Variant>),
}

impl<'a> Selection<'a> {
    fn variants(&self) -> Vec<&'a Variant> {
        match self {
            Self::All(image) => image.variants.iter().collect(),
            Self::Subset(variants) => variants.clone(),
        }
    }
}

/// Returns those of `platforms` that have a variant, or all if none has. In a swarm of several
/// platforms, an image runs on those that it has.
fn available(images: &[SourceImage], mut platforms: Vec<Platform>) -> Vec<Platform> {
    let has_variant = |platform: &Platform| {
        let mut variants = images.iter().flat_map(|image| &image.variants);
        variants.any(|variant| platform.rank(&variant.platform).is_some())
    };
    if platforms.iter().any(has_variant) {
        platforms.retain(has_variant);
    }
    platforms
}

/// Selects the variants for `platforms`. If two have the same platform, the first wins.
fn select_variants<'a>(images: &'a [SourceImage], platforms: &[Platform]) -> Result<Selection<'a>> {
    let all: Vec<&Variant> = images.iter().flat_map(|image| &image.variants).collect();
    let mut selected: Vec<&Variant> = Vec::new();
    if platforms.is_empty() {
        for variant in &all {
            if !selected
                .iter()
                .any(|other| other.platform == variant.platform)
            {
                selected.push(variant);
            }
        }
    }
    for requested in platforms {
        let ranked = all
            .iter()
            .filter_map(|variant| Some((requested.rank(&variant.platform)?, *variant)));
        let Some((_, best)) = ranked.min_by_key(|(rank, _)| *rank) else {
            let available: Vec<String> = all
                .iter()
                .map(|variant| variant.platform.to_string())
                .collect();
            return Err(Error::not_found(format!(
                "no image for platform {requested}, only for {}",
                available.join(", ")
            )));
        };
        if !selected.iter().any(|other| other.manifest == best.manifest) {
            selected.push(best);
        }
    }
    let is_whole = |image: &&SourceImage| {
        !image.is_partial
            && image.variants.len() == selected.len()
            && image.variants.iter().all(|variant| {
                selected
                    .iter()
                    .any(|other| other.manifest.digest == variant.manifest.digest)
            })
    };
    Ok(match images.iter().find(is_whole) {
        Some(image) => Selection::All(image),
        None => Selection::Subset(selected),
    })
}

fn verify_digest(text: Vec<u8>, expected: &Digest) -> Result<Vec<u8>> {
    let found = Digest::of(&text);
    if found == *expected {
        Ok(text)
    } else {
        Err(Error::invalid(format!(
            "{expected}: its content has the digest {found}"
        )))
    }
}

/// Writes a layer, either as a delta or in full, and verifies its digest.
fn write_layer(
    tar: &mut TarWriter<&mut dyn Write>,
    layer: &Layer,
    options: &BundleOptions<'_>,
    delta: Option<&Delta>,
) -> Result<()> {
    let descriptor = &layer.descriptor;
    let sources = options.sources;
    let spooled = delta.map(|delta| spool_delta(delta, layer, options));
    // The whole layer stands in for a delta that could not be written.
    if let Some(Ok((new, size))) = spooled
        && size < descriptor.size / 4 * 3
    {
        let path = format!("{DELTA_DIR}{}", descriptor.digest.hex());
        return Ok(tar.append(&tar_entry(&path, size), new)?);
    }
    let mut bytes = HashingReader::new(layer.open(sources)?.take(descriptor.size));
    let path = format!("{BLOB_DIR}{}", descriptor.digest.hex());
    // A source that is too short is padded, so that the check below reports it.
    tar.append(
        &tar_entry(&path, descriptor.size),
        (&mut bytes).chain(io::repeat(0)),
    )?;
    match bytes.finish() {
        (found, size) if found == descriptor.digest && size == descriptor.size => Ok(()),
        (found, size) => Err(Error::invalid(format!(
            "its content has the digest {found} and {size} bytes of {}",
            descriptor.size
        ))),
    }
}

/// Writes a layer's delta to an unlinked temporary file. Returns the file and its size in bytes.
fn spool_delta(delta: &Delta, layer: &Layer, options: &BundleOptions<'_>) -> Result<(File, u64)> {
    let spool = File::create_new(options.spool);
    let spool = spool.and_then(|file| fs::remove_file(options.spool).map(|()| file));
    let mut spool = spool.map_err(|e| Error::from(e).within(options.spool.display()))?;
    delta.write(decompress(layer.open(options.sources)?)?, &spool)?;
    let size = spool.stream_position()?;
    spool.rewind()?;
    Ok((spool, size))
}

fn append(tar: &mut TarWriter<&mut dyn Write>, path: &str, content: &[u8]) -> Result<()> {
    Ok(tar.append(&tar_entry(path, content.len() as u64), content)?)
}

/// Returns an entry with fixed metadata, so that every version writes the same bytes.
pub(super) fn tar_entry(path: &str, size: u64) -> Entry {
    Entry {
        // The type flag of a regular file before POSIX, which bundles have always had.
        kind: Kind::Other(0),
        ..Entry::file(path, size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_best_variant_for_each_platform_is_pulled() {
        let platforms = |names: &str| -> Vec<Platform> {
            let parse = |name| format!("linux/{name}").parse().unwrap();
            names.split_whitespace().map(parse).collect()
        };
        let all = "386 amd64 arm/v6 arm/v7 arm64 s390x";
        let variant = |platform: Platform| {
            let digest = Digest::of(platform.to_string().as_bytes());
            let mut descriptor = Descriptor::new(OCI_MANIFEST, digest, 1);
            descriptor.platform = Some(platform);
            descriptor
        };
        for (index, wanted, pulled) in [
            (all, "arm64", "arm64"),
            (all, "amd64 arm/v7", "amd64 arm/v7"),
            ("amd64 arm/v6 arm/v7", "arm64", "arm/v7"),
            (all, "riscv64", all),
            (all, "", all),
        ] {
            let variants: Vec<_> = platforms(index).into_iter().map(variant).collect();
            let best = best_variants(&variants, &platforms(wanted));
            let found: Vec<_> = best.into_iter().filter_map(|own| own.platform).collect();
            assert_eq!(found, platforms(pulled), "{wanted}");
        }
    }
}
