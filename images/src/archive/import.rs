//! Creates an image from a tar stream. `import` turns a root file system into a single-layer image.
//! `commit` adds a container's changes on top of its image's layers.

use super::load::{build_record, store_manifest};
use crate::compression::{Compression, Decoder, to_layer_stream};
use crate::error::{Error, Result};
use crate::oci::config::{ContainerDefaults, HistoryStep, ImageConfig};
use crate::oci::config_changes::apply_all;
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{Descriptor, Document, Manifest, OCI_CONFIG, OCI_MANIFEST};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::oci::saved::layer_type;
use crate::store::{
    ImportOptions, LayerRef, Lease, StoreInner, chain_ids, find_by_id, lock, now, record_layers,
};
use std::{io::Read, sync::Arc, time::SystemTime};

/// Docker's default comment for an import.
const DEFAULT_COMMENT: &str = "Imported from -";

pub(crate) fn import(
    inner: &Arc<StoreInner>,
    reader: &mut dyn Read,
    options: &ImportOptions,
) -> Result<Digest> {
    // Do the cheap validation before reading the tar.
    let name = parse_name(options)?;
    let config = import_config(options)?;
    let mut reader = to_layer_stream(reader, inner.limits)?;
    add_layer(
        inner,
        Lease::new(inner),
        &mut reader,
        config,
        Vec::new(),
        name,
    )
}

pub(crate) fn commit(
    inner: &Arc<StoreInner>,
    reader: &mut dyn Read,
    base: &Digest,
    config: ContainerDefaults,
    options: &ImportOptions,
) -> Result<Digest> {
    let name = parse_name(options)?;
    let mut lease = Lease::new(inner);
    lease.pin(*base);
    let (_, variant) = find_by_id(&lock(&inner.state).table, base)
        .ok_or_else(|| Error::not_found(format!("No such image: {base}")))?;
    let manifest = inner.blobs.read_document(&variant.manifest)?;
    let Document::Manifest(manifest) = Document::parse(&manifest)? else {
        let message = format!("{}: not an image manifest", variant.manifest);
        return Err(Error::internal(message));
    };
    let base = ImageConfig {
        parent: base.to_string(),
        ..ImageConfig::parse(&inner.blobs.read_document(base)?)?
    };
    let config = commit_config(base, config, options)?;
    add_layer(inner, lease, reader, config, manifest.layers, name)
}

fn parse_name(options: &ImportOptions) -> Result<Option<Reference>> {
    let name = match &options.name {
        None => return Ok(None),
        Some(name) => name.parse::<Reference>()?.tagged(),
    };
    match name.digest {
        Some(_) => Err(Error::invalid("cannot import digest reference")),
        None => Ok(Some(name)),
    }
}

/// Adds a layer on top of `layers`, which `config` already lists, and stores the resulting image.
fn add_layer(
    inner: &Arc<StoreInner>,
    mut lease: Lease,
    reader: &mut dyn Read,
    mut config: ImageConfig,
    mut layers: Vec<Descriptor>,
    name: Option<Reference>,
) -> Result<Digest> {
    let layer = lease.write(reader, None)?;
    let diff_id = uncompressed_digest(inner, &layer.digest)?;
    config.rootfs.kind = "layers".into();
    config.rootfs.diff_ids.push(diff_id);
    let chain = chain_ids(&config.rootfs.diff_ids);
    let position = LayerRef {
        chain: &chain,
        diff_id,
        blob: layer.digest,
    };
    lease.ensure_unpacked(position, &mut |_| {})?;
    layers.push(Descriptor::new("", layer.digest, layer.size));
    for layer in &mut layers {
        // Docker manifests use different media types, so set the OCI ones.
        layer.media_type = layer_type(inner.blobs.compression(&layer.digest)?).into();
    }
    let bytes = serde_json::to_vec(&config).map_err(|e| Error::internal(e.to_string()))?;
    let stored = lease.write(&mut bytes.as_slice(), None)?;
    let target = store_manifest(
        &mut lease,
        &Manifest {
            schema_version: 2,
            media_type: OCI_MANIFEST.into(),
            config: Descriptor::new(OCI_CONFIG, stored.digest, stored.size),
            layers,
        },
    )?;
    let record = build_record(inner, &mut lease, &target)?;
    inner.blobs.unstage(&record.blobs)?;
    inner.sync()?;
    inner.commit(|table, unpacked| {
        record_layers(table, unpacked, &chain);
        table.records.insert(target.digest, record);
        if let Some(name) = name {
            table.tag(name.to_string(), target.digest, now());
        }
    })?;
    Ok(stored.digest)
}

/// Builds the config of an imported image, without its layer.
fn import_config(options: &ImportOptions) -> Result<ImageConfig> {
    let platform = options
        .platform
        .clone()
        .unwrap_or_else(Platform::host)
        .normalised();
    let created = timestamp();
    let comment = options
        .message
        .clone()
        .filter(|m| !m.is_empty())
        .unwrap_or(DEFAULT_COMMENT.into());
    let mut config = ImageConfig {
        architecture: platform.architecture,
        variant: platform.variant,
        os: platform.os,
        created: Some(created.clone()),
        comment: comment.clone(),
        history: vec![HistoryStep {
            created: Some(created),
            comment,
            ..HistoryStep::default()
        }],
        ..ImageConfig::default()
    };
    apply_all(&options.changes, &mut config.config)?;
    Ok(config)
}

/// Builds the config of a committed image from the parent image's config and the container's
/// settings.
fn commit_config(
    base: ImageConfig,
    config: ContainerDefaults,
    options: &ImportOptions,
) -> Result<ImageConfig> {
    let created = Some(timestamp());
    let comment = options.message.clone().unwrap_or_default();
    let step = HistoryStep {
        created: created.clone(),
        created_by: config.cmd.clone().unwrap_or_default().join(" "),
        author: options.author.clone(),
        comment: comment.clone(),
        empty_layer: false,
    };
    let mut image = ImageConfig {
        author: options.author.clone(),
        comment,
        docker_version: String::new(),
        created,
        config,
        ..base
    };
    // History steps are matched to layers in order, so every layer needs one.
    let history = &mut image.history;
    let listed = history.iter().filter(|step| !step.empty_layer).count();
    let unlisted = image.rootfs.diff_ids.len().saturating_sub(listed);
    history.resize(history.len() + unlisted, HistoryStep::default());
    history.push(step);
    apply_all(&options.changes, &mut image.config)?;
    Ok(image)
}

fn uncompressed_digest(inner: &StoreInner, blob: &Digest) -> Result<Digest> {
    // The digest of an uncompressed blob is already known, which saves a slow disk read.
    if inner.blobs.compression(blob)? == Compression::Plain {
        return Ok(*blob);
    }
    let bytes = HashingReader::new(Decoder::new(inner.blobs.reader(blob)?, inner.limits)?);
    Ok(bytes.read_to_digest()?.0)
}

/// Returns the current time in RFC 3339 with nanoseconds, as Docker writes it.
fn timestamp() -> String {
    let now = jiff::Timestamp::try_from(SystemTime::now()).unwrap_or_default();
    format!("{now:.9}")
}
