//! Limits a source of images to some names, so that each image comes from the one source that was
//! chosen for it.

use crate::output::exit::CliResult;
use skep_images::bundle::Source;
use skep_images::{Descriptor, Digest, Reference, Result};
use std::collections::BTreeMap;
use std::io::Read;
use std::rc::Rc;

pub(crate) struct Selected {
    source: Rc<dyn Source>,
    /// What the source calls each image that it offers, by the image's full name.
    names: BTreeMap<String, Reference>,
}

impl Selected {
    pub(crate) fn new<'a>(
        source: Box<dyn Source>,
        images: impl IntoIterator<Item = &'a String>,
    ) -> CliResult<Self> {
        let mut selected = Self::empty(source.into());
        for image in images {
            selected.offer(image, image)?;
        }
        Ok(selected)
    }

    pub(crate) fn empty(source: Rc<dyn Source>) -> Self {
        let names = BTreeMap::new();
        Self { source, names }
    }

    /// Offers `image`, which the source has as `own_name`.
    pub(crate) fn offer(&mut self, image: &str, own_name: &str) -> CliResult {
        let image = image.parse::<Reference>()?.tagged();
        self.names
            .insert(image.to_string(), own_name.parse::<Reference>()?.tagged());
        Ok(())
    }

    pub(crate) fn offers(&self, image: &str) -> bool {
        let image = image.parse::<Reference>();
        image.is_ok_and(|image| self.names.contains_key(&image.tagged().to_string()))
    }
}

impl Source for Selected {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let own_name = self.names.get(&name.to_string());
        own_name.map_or(Ok(None), |name| self.source.find(name))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        self.source.open(blob)
    }

    fn has(&self, layer: &Digest) -> Result<bool> {
        self.source.has(layer)
    }

    fn name(&self) -> String {
        self.source.name()
    }
}
