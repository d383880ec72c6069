//! Implements [`Images`] and [`SwarmImages`] with the image store and `image_sharing`.

use super::Node;
use skep_backend::{Images, SwarmImages};
use skep_base::error::Result;
use skep_control::distribution::copies::Removal;
use skep_control::engine::Contact;
use skep_images::transfer::Transfer;
use skep_images::{Digest, Distribution, ImageUse, Platform, Store};
use skep_types::bundle::LatestLoad;
use skep_types::image_copies::ImageCopies;
use smol::channel::Sender;

impl Images for Node {
    fn images(&self) -> &Store {
        &self.subsystems.images
    }

    fn registries(&self) -> &skep_registry::Registries {
        self.executor().registries()
    }

    async fn images_in_use(&self) -> Vec<ImageUse> {
        self.executor().image_uses()
    }

    async fn verify_images(&self) -> bool {
        self.subsystems.image_sharing.verify_images().await
    }
}

impl SwarmImages for Node {
    async fn resolve_image(&self, name: &str) -> Result<Distribution> {
        self.subsystems.image_sharing.resolve_latest(name).await
    }

    async fn fetch_image(
        &self,
        name: &str,
        platform: Option<Platform>,
        progress: Sender<Transfer>,
    ) -> Result<()> {
        let on_progress = send_to(progress);
        self.subsystems
            .image_sharing
            .download_image(name, platform, on_progress)
            .await
    }

    async fn fetch_layer(
        &self,
        layer: Digest,
        size: Option<u64>,
        progress: Sender<Transfer>,
    ) -> Result<()> {
        let on_progress = send_to(progress);
        self.subsystems
            .image_sharing
            .download_base_layer(layer, size, on_progress)
            .await
    }

    async fn send_image(&self, to: &Contact, name: &str) -> Result<()> {
        self.subsystems.image_sharing.send_image(to, name).await
    }

    async fn announce_tag(&self, name: &str, image: &str) -> Result<()> {
        self.subsystems
            .image_sharing
            .announce_tag(name, image)
            .await
    }

    async fn newer_image(&self, name: &str) -> Option<String> {
        self.subsystems.image_sharing.newer_image(name).await
    }

    async fn latest_load(&self, name: &str) -> Option<LatestLoad> {
        self.subsystems.image_sharing.describe_load(name).await
    }

    async fn release_image(&self, name: &str, removal: Removal) -> Option<String> {
        self.subsystems
            .image_sharing
            .release_image(name, removal)
            .await
    }

    async fn image_copies(&self) -> Vec<ImageCopies> {
        self.subsystems.image_sharing.image_copies().await
    }

    async fn gather_image(&self, name: &str, architecture: &str) -> Result<Digest> {
        self.subsystems
            .image_sharing
            .gather_image(name, architecture)
            .await
    }
}

/// Returns a callback that sends progress updates, and drops them if the client is slow.
fn send_to(progress: Sender<Transfer>) -> impl Fn(Transfer) {
    move |transfer| _ = progress.try_send(transfer)
}
