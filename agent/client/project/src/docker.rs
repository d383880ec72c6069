//! What the pipeline needs of this computer's Docker.

use jiff::Timestamp;
use serde::Deserialize;
use skep_console::exit::CliResult;
use skep_images::Platform;
use skep_images::bundle::{ImageVariant, Source};
use std::process::Command;

pub trait Docker {
    /// Returns the platform whose programs it runs without emulation.
    fn platform(&self) -> Option<&Platform>;
    /// Returns true if it gives every image a `RepoDigests` entry, also one that it has built.
    fn has_containerd_store(&self) -> bool;
    /// Returns true if the images that it saves keep the digests that they have in their registries.
    fn keeps_digests(&self) -> bool;
    /// With a `platform`, a daemon that has several variants describes that one.
    fn inspect(&self, image: &str, platform: Option<&Platform>) -> CliResult<Option<DockerImage>>;
    /// Returns those of `images` that it has.
    fn sources(&self, images: &[String], platforms: &[Platform])
    -> CliResult<Vec<Box<dyn Source>>>;
    /// Returns Docker's client, set up for this daemon, or why the daemon cannot build.
    fn client(&self) -> Result<Command, String>;
}

/// The part of an image's description that every version of Docker has.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerImage {
    /// The digest of its config, or with containerd's store that of its index.
    pub id: String,
    os: String,
    architecture: String,
    variant: String,
    pub created: String,
    /// Empty unless it has been in a registry.
    pub repo_digests: Vec<String>,
    #[serde(rename = "RootFS")]
    root_fs: RootFs,
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RootFs {
    layers: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Metadata {
    last_tag_time: String,
}

impl DockerImage {
    /// Returns when it last got a name. A build from the cache leaves `created` in the past.
    pub(crate) fn tagged_at(&self) -> Option<Timestamp> {
        let times = [&self.metadata.last_tag_time, &self.created].into_iter();
        times.filter_map(|time| time.parse().ok()).max()
    }

    /// Returns true if it has the files and the date of `variant`. containerd's store does not show
    /// the digest of an image's config, which would tell for sure.
    pub(crate) fn looks_like(&self, variant: &ImageVariant) -> bool {
        let seconds = |time: &str| time.parse().ok().map(Timestamp::as_second);
        let layers = variant.diff_ids.iter().map(ToString::to_string);
        layers.eq(self.root_fs.layers.iter().cloned())
            && seconds(&self.created) == variant.created.as_deref().and_then(seconds)
    }

    pub fn platform(&self) -> Platform {
        let mut platform = Platform::default();
        platform.os.clone_from(&self.os);
        platform.architecture.clone_from(&self.architecture);
        platform.variant.clone_from(&self.variant);
        platform.normalised()
    }
}
