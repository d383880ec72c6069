//! Loads and saves image archives. Loading has two phases: `ingest` streams every file into the
//! blob store, in any order, and `load` then parses the metadata and creates the images. The store
//! itself is independent of archive formats.

mod import;
mod ingest;
mod load;
mod oci_layout;
mod save;

pub(crate) use ingest::Contents;
pub(crate) use load::{Saved, finish, layer_type, name_of};
pub use oci_layout::Layout;
pub(crate) use save::parts;

use crate::config::ContainerDefaults;
use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::platform::Platform;
use crate::store::{ImportOptions, Lease, LoadProgress, Loaded, Store, find_id, lock, note_layers};
use std::io::{Read, Write};
use std::path::PathBuf;

impl Store {
    /// Loads a `docker save` archive (legacy or current) or an OCI layout archive, optionally
    /// compressed. Either all of its images are added or none.
    pub fn load(
        &self,
        mut from: impl Read,
        progress: &mut dyn FnMut(LoadProgress),
    ) -> Result<Vec<Loaded>> {
        load::load_stream(&self.inner, &mut from, progress)
    }

    /// Writes the named images as one archive that `docker load` accepts: an OCI layout plus
    /// Docker's `manifest.json`. Includes all local variants, or only the one for `platform`.
    pub fn save(
        &self,
        names: &[String],
        platform: Option<&Platform>,
        mut to: impl Write,
    ) -> Result<()> {
        save::save(self, &self.inner, names, platform, &mut to)
    }

    /// Creates a single-layer image from a tar of a root file system.
    pub fn import(&self, mut from: impl Read, options: &ImportOptions) -> Result<Digest> {
        import::import(&self.inner, &mut from, options)
    }

    /// Creates an image from the base image with ID `below` and one more layer that holds a
    /// container's changes. `config` is the container's configuration.
    pub fn commit(
        &self,
        mut from: impl Read,
        below: &Digest,
        config: ContainerDefaults,
        options: &ImportOptions,
    ) -> Result<Digest> {
        import::commit(&self.inner, &mut from, below, config, options)
    }

    /// Returns the image's layer directories, bottom first, for use as overlayfs lower directories.
    /// Unpacks missing layers. Also works for an image that was force-removed while a container
    /// uses it.
    pub fn layers(&self, id: &Digest) -> Result<Vec<PathBuf>> {
        let (record, variant) = find_id(&lock(&self.inner.state).table, id)
            .ok_or_else(|| Error::not_found(format!("No such image: {id}")))?;
        let absent = |chain: &Digest| !lock(&self.inner.state).table.layers.contains_key(chain);
        if variant.chain.iter().any(absent) {
            let mut lease = Lease::new(&self.inner);
            load::unpack_variant(&self.inner, &mut lease, &variant, &mut |_| {})?;
            self.inner.sync()?;
            self.inner.commit(|table, unpacked| {
                if table.records.contains_key(&record.target.digest) {
                    note_layers(table, unpacked, &variant.chain);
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
