//! Loads and saves image archives. Loading has two phases: `ingest` streams every file into the
//! blob store, in any order, and `load` then parses the metadata and creates the images. The store
//! itself is independent of archive formats.

mod import;
mod ingest;
mod load;
mod save;

pub(crate) use ingest::ArchiveContents;
pub(crate) use load::commit_images;
pub(crate) use save::variant_blobs;

use crate::error::{Error, Result};
use crate::oci::config::ContainerDefaults;
use crate::oci::digest::Digest;
use crate::oci::platform::Platform;
use crate::store::{
    ImportOptions, Lease, LoadProgress, LoadedImage, Store, find_by_id, lock, record_layers,
};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::PathBuf;

impl Store {
    /// Loads a `docker save` archive (legacy or current) or an OCI layout archive, optionally
    /// compressed. Either all of its images are added or none.
    pub fn load(
        &self,
        mut reader: impl Read,
        progress: &mut dyn FnMut(LoadProgress),
    ) -> Result<Vec<LoadedImage>> {
        load::load_stream(&self.inner, &mut reader, progress)
    }

    /// Writes the named images as one archive that `docker load` accepts: an OCI layout plus
    /// Docker's `manifest.json`. Includes all local variants, or only the one for `platform`.
    pub fn save(
        &self,
        names: &[String],
        platform: Option<&Platform>,
        mut writer: impl Write,
    ) -> Result<()> {
        save::save(self, &self.inner, names, platform, &mut writer)
    }

    /// Like [`Store::save`], but every image keeps its digest and all its tags. A compressed layer
    /// may be written as its content, which only [`Store::load`] accepts.
    pub fn save_as_stored(&self, names: &[String], mut writer: impl Write) -> Result<()> {
        save::save_as_stored(&self.inner, names, &mut writer)
    }

    /// Returns the entries of `index.json` and the blobs that [`Store::save_as_stored`] would write.
    pub fn outline_as_stored(
        &self,
        name: &str,
    ) -> Result<(Vec<serde_json::Value>, BTreeSet<Digest>)> {
        save::outline_as_stored(&self.inner, name)
    }

    /// Creates a single-layer image from a tar of a root file system.
    pub fn import(&self, mut reader: impl Read, options: &ImportOptions) -> Result<Digest> {
        import::import(&self.inner, &mut reader, options)
    }

    /// Creates an image from the base image with ID `base` and one more layer that holds a
    /// container's changes. `config` is the container's configuration.
    pub fn commit(
        &self,
        mut reader: impl Read,
        base: &Digest,
        config: ContainerDefaults,
        options: &ImportOptions,
    ) -> Result<Digest> {
        import::commit(&self.inner, &mut reader, base, config, options)
    }

    /// Returns the image's layer directories, bottom first, for use as overlayfs lower directories.
    /// Unpacks missing layers. Also works for an image that was force-removed while a container
    /// uses it.
    pub fn layers(&self, id: &Digest) -> Result<Vec<PathBuf>> {
        let (record, variant) = find_by_id(&lock(&self.inner.state).table, id)
            .ok_or_else(|| Error::not_found(format!("No such image: {id}")))?;
        let is_missing = |chain: &Digest| !lock(&self.inner.state).table.layers.contains_key(chain);
        if variant.chain.iter().any(is_missing) {
            let mut lease = Lease::new(&self.inner);
            load::unpack_variant(&self.inner, &mut lease, &variant, &mut |_| {})?;
            self.inner.sync()?;
            self.inner.commit(|table, unpacked| {
                if table.records.contains_key(&record.target.digest) {
                    record_layers(table, unpacked, &variant.chain);
                }
            })?;
        }
        Ok(variant
            .chain
            .iter()
            .map(|chain| self.inner.layers.path(chain))
            .collect())
    }
}
