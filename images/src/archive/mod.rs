//! Whole archives in and out. Reading one has two halves: `intake` stores
//! every file of it as a blob while it streams by, whatever the order, and
//! `load` then reads what the files say and makes images of them. What is kept
//! is the store's; it knows nothing of archives.

mod folder;
mod import;
mod intake;
mod load;
mod save;

pub use folder::Layout;
pub(crate) use intake::Contents;
pub(crate) use load::{Saved, finish, layer_type, name_of};
pub(crate) use save::parts;

use crate::config::ContainerDefaults;
use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::platform::Platform;
use crate::store::{ImportOptions, Lease, LoadProgress, Loaded, Store, find_id, lock, note_layers};
use std::io::{Read, Write};
use std::path::PathBuf;

impl Store {
    /// Reads an archive: `docker save`'s, old or new, or an OCI layout's,
    /// plain or compressed. Either all its images are here afterwards or none.
    pub fn load(
        &self,
        mut from: impl Read,
        progress: &mut dyn FnMut(LoadProgress),
    ) -> Result<Vec<Loaded>> {
        load::load_stream(&self.inner, &mut from, progress)
    }

    /// Writes the named images as one archive that `docker load` accepts: an
    /// OCI layout with Docker's `manifest.json`. All variants that are here,
    /// or the one for `platform`.
    pub fn save(
        &self,
        names: &[String],
        platform: Option<&Platform>,
        mut to: impl Write,
    ) -> Result<()> {
        save::save(self, &self.inner, names, platform, &mut to)
    }

    /// Makes an image of one layer from a root file system's tar.
    pub fn import(&self, mut from: impl Read, options: &ImportOptions) -> Result<Digest> {
        import::import(&self.inner, &mut from, options)
    }

    /// Makes an image of another one, named by its id, and one more layer: what a
    /// container changed. `config` is what the container was like.
    pub fn commit(
        &self,
        mut from: impl Read,
        below: &Digest,
        config: ContainerDefaults,
        options: &ImportOptions,
    ) -> Result<Digest> {
        import::commit(&self.inner, &mut from, below, config, options)
    }

    /// The folders of the image's layers, bottom first, ready as overlayfs
    /// lower folders; unpacks what is not there yet. Also for an image that
    /// was removed by force while a container uses it.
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
