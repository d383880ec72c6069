//! How a saved archive names and describes its images.

use super::config::null_as_default;
use super::manifest::{
    Descriptor, NAME_ANNOTATION, OCI_LAYER, OCI_LAYER_GZIP, OCI_LAYER_ZSTD, REF_NAME_ANNOTATION,
};
use super::reference::Reference;
use crate::compression::Compression;
use crate::error::{Error, Result};
use serde::Deserialize;

/// One entry of Docker's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerManifestEntry {
    pub(crate) config: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(crate) repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(crate) layers: Vec<String>,
}

/// Returns the image name from an index entry's annotations. The OCI annotation may be a bare tag,
/// in which case `base` (the layout directory's name) supplies the repository.
pub(crate) fn annotated_name(
    descriptor: &Descriptor,
    base: Option<&str>,
) -> Result<Option<Reference>> {
    let annotation = |key| descriptor.annotations.get(key).map(String::as_str);
    let text = match (
        annotation(NAME_ANNOTATION),
        annotation(REF_NAME_ANNOTATION),
        base,
    ) {
        (Some(name), _, _) => name.to_owned(),
        (None, Some(name), _) if name.contains([':', '/']) => name.to_owned(),
        (None, Some(tag), Some(base)) => format!("{base}:{tag}"),
        _ => return Ok(None),
    };
    parse_name(&text).map(Some)
}

pub(crate) fn parse_name(text: &str) -> Result<Reference> {
    let name: Reference = text
        .parse()
        .map_err(|e: Error| e.within(format_args!("invalid tag {text:?}")))?;
    Ok(Reference {
        digest: None,
        ..name
    }
    .tagged())
}

pub(crate) fn layer_type(compression: Compression) -> &'static str {
    match compression {
        Compression::Plain => OCI_LAYER,
        Compression::Gzip => OCI_LAYER_GZIP,
        Compression::Zstd => OCI_LAYER_ZSTD,
    }
}
