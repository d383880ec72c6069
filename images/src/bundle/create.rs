//! Creates a bundle: resolves the images and platforms, then writes them in one pass. The output is
//! deterministic, except for the signature's timestamp.

use super::{
    BASE_ANNOTATION, BASE_LAYERS_ANNOTATION, BASE_PACKED_ANNOTATION, BLOB_FOLDER, Bundle,
    CONTENTS_ANNOTATION, DIFFERENCE_FOLDER, INDEX_FILE, Index, LAYOUT_FILE, SECRETS_TYPE,
    SIGNATURE_FILE, STACK_TYPE, SecretKey, Source, UNCOMPRESSED_ANNOTATION,
    delta::{Difference, Pieces},
    source::document,
    variant::{Layer, Variant},
};
use crate::{
    compression::plain,
    config::ImageConfig,
    digest::{Digest, HashingReader},
    error::{Error, Result},
    manifest::{
        self, Descriptor, Document, INDEX_ENTRIES_MAX, NAME_ANNOTATION, OCI_INDEX, OCI_MANIFEST,
        REF_NAME_ANNOTATION,
    },
    platform::Platform,
    reference::Reference,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{Read, Seek, Write},
    path::Path,
};

/// The inputs and options for creating a bundle.
pub struct Recipe<'a> {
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

/// Writes a bundle to `to`. `progress` receives the layer bytes written so far and the total.
pub fn create(
    recipe: &Recipe<'_>,
    to: &mut dyn Write,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let mut plan = Plan::new(recipe);
    for (media_type, content) in [
        (STACK_TYPE, Some(recipe.stack)),
        (SECRETS_TYPE, recipe.secrets),
    ] {
        if let Some(content) = content {
            let link = plan.document(media_type, content.to_vec());
            plan.index.push(link);
        }
    }
    for name in recipe.images {
        plan.add(name)
            .map_err(|e| e.within(format_args!("image {name}")))?;
    }
    if let Some(base) = recipe.base {
        let known = base.brings();
        plan.layers
            .retain(|layer| !known.contains(&layer.link.digest));
    }
    plan.write(to, progress)
}

/// The image that one source has under a given name.
struct Offer {
    target: Descriptor,
    /// The indexes between the target and its variants.
    indexes: Vec<Vec<u8>>,
    variants: Vec<Variant>,
}

struct Plan<'a> {
    recipe: &'a Recipe<'a>,
    index: Vec<Descriptor>,
    /// Ordered so that each document precedes those that it references.
    documents: Vec<(Digest, Vec<u8>)>,
    layers: Vec<Layer>,
    known: BTreeSet<Digest>,
    is_uncompressed: bool,
    /// Sizes in bytes of the base bundle's layers and of the uncompressed layers read so far.
    sizes: BTreeMap<Digest, u64>,
}

impl<'a> Plan<'a> {
    fn new(recipe: &'a Recipe<'a>) -> Self {
        Self {
            recipe,
            index: Vec::new(),
            documents: Vec::new(),
            layers: Vec::new(),
            known: BTreeSet::new(),
            is_uncompressed: recipe.is_uncompressed
                || recipe.base.is_some_and(Bundle::is_uncompressed),
            sizes: recipe.base.map(Bundle::sizes).unwrap_or_default(),
        }
    }

    fn add(&mut self, text: &str) -> Result<()> {
        let name = text.parse::<Reference>()?.tagged();
        let mut offers = Vec::new();
        for (number, source) in self.recipe.sources.iter().enumerate() {
            let within = |e: Error| e.within(source.name());
            if let Some(target) = source.find(&name).map_err(within)? {
                offers.push(offer(source.as_ref(), number, target).map_err(within)?);
            }
        }
        if offers.is_empty() {
            let asked: Vec<String> = self.recipe.sources.iter().map(|s| s.name()).collect();
            return Err(Error::not_found(format!(
                "it is not in {}",
                asked.join(", ")
            )));
        }
        let chosen = choose(&offers, self.recipe.platforms)?;
        let is_plain = self.is_uncompressed || self.lacks_any(&chosen)?;
        let plain = match is_plain && name.digest.is_none() {
            true => self.uncompressed(&chosen)?,
            false => Vec::new(),
        };
        let target = match chosen {
            _ if !plain.is_empty() => self.take(&plain.iter().collect::<Vec<_>>())?,
            // Keep the original target, and thus its digest, if no variant is omitted or if the
            // stack refers to the image by digest.
            Chosen::Whole(offer) => self.take_whole(offer),
            Chosen::Some(_) if name.digest.is_some() => match offers.first() {
                Some(offer) => self.take_whole(offer),
                None => return Ok(()),
            },
            Chosen::Some(variants) => self.take(&variants)?,
        };
        self.list(&name, target);
        Ok(())
    }

    /// Returns true if the original blob of some layer is in neither the base bundle nor a source.
    fn lacks_any(&self, chosen: &Chosen<'_>) -> Result<bool> {
        let known = self.recipe.base.map(Bundle::brings).unwrap_or_default();
        for layer in chosen.variants().into_iter().flat_map(|one| &one.layers) {
            if !known.contains(&layer.link.digest) && !layer.is_there(self.recipe.sources)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the chosen variants with uncompressed layers, or an empty list if they need no
    /// conversion.
    fn uncompressed(&mut self, chosen: &Chosen<'_>) -> Result<Vec<Variant>> {
        let variants = chosen.variants();
        // The base has all the layers. Converting would save nothing, and would update the service
        // to a new digest of the same image.
        let base = self.recipe.base.map(Bundle::brings).unwrap_or_default();
        let mut layers = variants.iter().flat_map(|one| &one.layers);
        if layers.all(|layer| base.contains(&layer.link.digest)) {
            return Ok(Vec::new());
        }
        let mut plain = Vec::new();
        for one in &variants {
            plain.push(one.uncompressed(self.recipe.sources, &mut self.sizes)?);
        }
        if plain.iter().all(Option::is_none) {
            return Ok(Vec::new());
        }
        let both = plain.into_iter().zip(variants);
        Ok(both
            .map(|(plain, one)| plain.unwrap_or_else(|| one.clone()))
            .collect())
    }

    fn take_whole(&mut self, offer: &Offer) -> Descriptor {
        for text in &offer.indexes {
            self.document(OCI_INDEX, text.clone());
        }
        offer.variants.iter().for_each(|one| self.variant(one));
        match offer.variants.as_slice() {
            // This descriptor includes the media type and platform, which the source may omit.
            [one] if offer.indexes.is_empty() => one.manifest.clone(),
            _ => offer.target.clone(),
        }
    }

    /// Adds the given variants, under a new index if there are several.
    fn take(&mut self, variants: &[&Variant]) -> Result<Descriptor> {
        if let [one] = variants {
            self.variant(one);
            return Ok(one.manifest.clone());
        }
        let index = manifest::Index {
            schema_version: 2,
            media_type: OCI_INDEX.into(),
            manifests: variants.iter().map(|one| one.manifest.clone()).collect(),
        };
        let text = serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?;
        let target = self.document(OCI_INDEX, text);
        variants.iter().for_each(|one| self.variant(one));
        Ok(target)
    }

    fn variant(&mut self, one: &Variant) {
        for text in &one.documents {
            self.document("", text.clone());
        }
        for layer in &one.layers {
            if self.known.insert(layer.link.digest) {
                self.layers.push(layer.clone());
            }
        }
    }

    fn document(&mut self, media_type: &str, text: Vec<u8>) -> Descriptor {
        let link = Descriptor::new(media_type, Digest::of(&text), text.len() as u64);
        if self.known.insert(link.digest) {
            self.documents.push((link.digest, text));
        }
        link
    }

    fn list(&mut self, name: &Reference, mut target: Descriptor) {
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
    fn differences(&self) -> Result<BTreeMap<Digest, Difference>> {
        let mut differences = BTreeMap::new();
        let Some(base) = self.recipe.base.filter(|_| !self.layers.is_empty()) else {
            return Ok(differences);
        };
        let pieces = pieces(base, self.recipe, &self.known)?;
        for layer in &self.layers {
            if let Some(content) = layer.content.filter(|_| !pieces.is_empty()) {
                let compare = || pieces.compare(&content, plain(layer.open(self.recipe.sources)?)?);
                let within = |e: Error| e.within(format_args!("layer {}", layer.link.digest));
                differences.insert(content, compare().map_err(within)?);
            }
        }
        differences.retain(|_, difference| difference.is_worth_it());
        Ok(differences)
    }

    fn write(self, to: &mut dyn Write, progress: &mut dyn FnMut(u64, u64)) -> Result<()> {
        let differences = self.differences()?;
        let mut annotations = BTreeMap::new();
        if let Some(base) = self.recipe.base {
            annotations.insert(BASE_ANNOTATION.to_owned(), base.digest()?.to_string());
            let mut packed = base.contents();
            packed.retain(|layer, content| layer != content);
            let packed: BTreeMap<_, _> = packed.values().zip(packed.keys()).collect();
            let made = differences.iter().map(|(content, of)| (content, of.size));
            let made: BTreeMap<_, _> = made.collect();
            for (name, text) in [
                (CONTENTS_ANNOTATION, serde_json::to_string(&made)),
                (BASE_LAYERS_ANNOTATION, serde_json::to_string(&base.sizes())),
                (BASE_PACKED_ANNOTATION, serde_json::to_string(&packed)),
            ] {
                let text = text.map_err(|e| Error::internal(e.to_string()))?;
                annotations.insert(name.to_owned(), text);
            }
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
        let mut tar = tar::Builder::new(to);
        append(&mut tar, LAYOUT_FILE, br#"{"imageLayoutVersion":"1.0.0"}"#)?;
        append(&mut tar, INDEX_FILE, &index)?;
        if let Some(key) = self.recipe.key {
            let signature = key.sign(&index, self.recipe.comment);
            append(&mut tar, SIGNATURE_FILE, signature.as_bytes())?;
        }
        for (digest, text) in &self.documents {
            append(&mut tar, &format!("{BLOB_FOLDER}{}", digest.hex()), text)?;
        }
        let total = self.layers.iter().map(|layer| layer.link.size).sum();
        let mut written = 0;
        for layer in &self.layers {
            let within = |e: Error| e.within(format_args!("layer {}", layer.link.digest));
            let difference = layer.content.and_then(|content| differences.get(&content));
            copy(&mut tar, layer, self.recipe, difference).map_err(within)?;
            written += layer.link.size;
            progress(written, total);
        }
        tar.finish()?;
        Ok(tar.into_inner()?.flush()?)
    }
}

/// Builds the chunk index of the layers that the recipient has but that the new images no longer
/// use. A base that has a base of its own omits some layers or holds only their deltas. Those
/// layers are read from the image sources, if still available.
fn pieces(base: &Bundle, recipe: &Recipe<'_>, known: &BTreeSet<Digest>) -> Result<Pieces> {
    let mut pieces = Pieces::default();
    let mut elsewhere = base.contents();
    for (digest, layer) in base.whole_layers() {
        if let Some(content) = elsewhere.remove(&digest) {
            pieces.add(content, plain(layer)?)?;
        }
    }
    elsewhere.retain(|digest, _| !known.contains(digest));
    for (digest, content) in elsewhere {
        // For a layer that arrived as a delta, a node has only the uncompressed content.
        let mut blobs = vec![content, digest];
        blobs.dedup();
        let tries = blobs.iter().flat_map(|blob| {
            let sources = recipe.sources.iter();
            sources.filter_map(|source| source.open(blob).transpose())
        });
        if let Some(layer) = { tries }.next() {
            pieces.add(content, plain(layer?)?)?;
        }
    }
    Ok(pieces)
}

/// Resolves `target` in one source, down to the layers of each available variant.
fn offer(source: &dyn Source, number: usize, target: Descriptor) -> Result<Offer> {
    let mut offer = Offer {
        target: target.clone(),
        indexes: Vec::new(),
        variants: Vec::new(),
    };
    let mut ahead = vec![target];
    let mut visited = 0;
    while let Some(link) = ahead.pop() {
        visited += 1;
        if visited > INDEX_ENTRIES_MAX {
            return Err(Error::invalid("its index nests too deep or is too long"));
        }
        // A source may lack some platforms of an index.
        let Some(text) = source.open(&link.digest)? else {
            continue;
        };
        let text = checked(document(text, "manifest")?, &link.digest)?;
        match Document::parse(&text)? {
            Document::Index(index) => {
                offer.indexes.push(text);
                let images = index.manifests.into_iter().filter(Descriptor::is_image);
                // `ahead` is a stack, so push in reverse order.
                let images: Vec<Descriptor> = images.collect();
                ahead.extend(images.into_iter().rev());
            }
            Document::Manifest(manifest) => {
                let digest = manifest.config.digest;
                let config = source.open(&digest)?;
                let config = config
                    .ok_or_else(|| Error::invalid(format!("config {digest} is not there")))?;
                let config = checked(document(config, "config")?, &digest)?;
                let parsed = ImageConfig::parse(&config)?;
                let platform = parsed.platform_under(&link);
                let media_type = match manifest.media_type.as_str() {
                    "" => OCI_MANIFEST,
                    said => said,
                };
                let mut link = Descriptor::new(media_type, link.digest, text.len() as u64);
                link.platform = Some(platform.clone());
                let mut contents = parsed.rootfs.diff_ids.into_iter();
                let layers = manifest.layers.into_iter();
                let layers = layers.map(|link| Layer::new(link, contents.next(), number));
                offer.variants.push(Variant {
                    platform,
                    manifest: link,
                    documents: [text, config],
                    layers: layers.collect(),
                });
            }
        }
    }
    match offer.variants.is_empty() {
        true => Err(Error::invalid("nothing of it is there but its name")),
        false => Ok(offer),
    }
}

enum Chosen<'a> {
    Whole(&'a Offer),
    Some(Vec<&'a Variant>),
}

impl<'a> Chosen<'a> {
    fn variants(&self) -> Vec<&'a Variant> {
        match self {
            Self::Whole(offer) => offer.variants.iter().collect(),
            Self::Some(variants) => variants.clone(),
        }
    }
}

/// Selects the variants for `platforms`. If two have the same platform, the first wins.
fn choose<'a>(offers: &'a [Offer], platforms: &[Platform]) -> Result<Chosen<'a>> {
    let all: Vec<&Variant> = offers.iter().flat_map(|offer| &offer.variants).collect();
    let mut chosen: Vec<&Variant> = Vec::new();
    if platforms.is_empty() {
        for one in &all {
            if !chosen.iter().any(|known| known.platform == one.platform) {
                chosen.push(one);
            }
        }
    }
    for wanted in platforms {
        let ranked = all
            .iter()
            .filter_map(|one| Some((wanted.rank(&one.platform)?, *one)));
        let Some((_, best)) = ranked.min_by_key(|(rank, _)| *rank) else {
            let there: Vec<String> = all.iter().map(|one| one.platform.to_string()).collect();
            return Err(Error::not_found(format!(
                "no image for platform {wanted}, only for {}",
                there.join(", ")
            )));
        };
        if !chosen.iter().any(|known| known.manifest == best.manifest) {
            chosen.push(best);
        }
    }
    let is_whole = |offer: &&Offer| {
        offer.variants.len() == chosen.len()
            && offer.variants.iter().all(|one| {
                chosen
                    .iter()
                    .any(|known| known.manifest.digest == one.manifest.digest)
            })
    };
    Ok(match offers.iter().find(is_whole) {
        Some(offer) => Chosen::Whole(offer),
        None => Chosen::Some(chosen),
    })
}

fn checked(text: Vec<u8>, expected: &Digest) -> Result<Vec<u8>> {
    let found = Digest::of(&text);
    match found == *expected {
        true => Ok(text),
        false => Err(Error::invalid(format!(
            "{expected}: its content has the digest {found}"
        ))),
    }
}

/// Writes a layer, either as a delta or in full, and verifies its digest.
fn copy(
    tar: &mut tar::Builder<&mut dyn Write>,
    layer: &Layer,
    recipe: &Recipe<'_>,
    difference: Option<&Difference>,
) -> Result<()> {
    let (link, sources) = (&layer.link, recipe.sources);
    let spooled = difference.map(|difference| spool(difference, layer, recipe));
    if let Some((new, size)) = spooled.transpose()?
        && size < link.size / 4 * 3
    {
        let path = format!("{DIFFERENCE_FOLDER}{}", link.digest.hex());
        return Ok(tar.append_data(&mut header(size), path, new)?);
    }
    let mut bytes = HashingReader::new(layer.open(sources)?.take(link.size));
    let path = format!("{BLOB_FOLDER}{}", link.digest.hex());
    tar.append_data(&mut header(link.size), path, &mut bytes)?;
    match bytes.finish() {
        (found, size) if found == link.digest && size == link.size => Ok(()),
        (found, size) => Err(Error::invalid(format!(
            "its content has the digest {found} and {size} bytes of {}",
            link.size
        ))),
    }
}

/// Writes a layer's delta to an unlinked temporary file. Returns the file and its size in bytes.
fn spool(difference: &Difference, layer: &Layer, recipe: &Recipe<'_>) -> Result<(File, u64)> {
    let spool = File::create_new(recipe.spool);
    let spool = spool.and_then(|file| fs::remove_file(recipe.spool).map(|()| file));
    let mut spool = spool.map_err(|e| Error::from(e).within(recipe.spool.display()))?;
    difference.write(plain(layer.open(recipe.sources)?)?, &spool)?;
    let size = spool.stream_position()?;
    spool.rewind()?;
    Ok((spool, size))
}

fn append(tar: &mut tar::Builder<&mut dyn Write>, path: &str, content: &[u8]) -> Result<()> {
    Ok(tar.append_data(&mut header(content.len() as u64), path, content)?)
}

/// Returns a tar header with fixed metadata, so that the output is reproducible.
pub(super) fn header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}
