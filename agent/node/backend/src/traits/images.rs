//! The operations on images.

use crate::Handle;
use skep_base::error::Result;
use skep_control::distribution::copies::Removal;
use skep_control::engine::Contact;
use skep_images::transfer::Transfer;
use skep_images::{Digest, Distribution, ImageUse, Platform, Store};
use skep_types::bundle::LatestLoad;
use skep_types::image_copies::ImageCopies;
use smol::channel::Sender;

/// This node's own images.
pub trait Images: Handle {
    /// The image store; cheap to clone, but its calls block (use `unblock`).
    fn images(&self) -> &Store;
    /// This node's access to registries; cheap to clone, and its calls block too.
    fn registries(&self) -> &skep_registry::Registries;
    /// Returns the images used by containers, running or not.
    fn images_in_use(&self) -> later!(Vec<ImageUse>);
    /// Verifies this node's images. Returns false if that continues in the background.
    fn verify_images(&self) -> later!(bool);
}

/// The images that nodes pass to each other.
pub trait SwarmImages: Images {
    /// Resolves an image name to its latest load in the swarm.
    fn resolve_image(&self, name: &str) -> later!(Result<Distribution>);
    /// Fetches an image from another node into the store and reports layer progress to the given
    /// channel. Returns `NotFound` if no node has it. Only managers can resolve a name without a
    /// digest. Dropping the future cancels the transfer unless other callers need the image too.
    fn fetch_image(
        &self,
        name: &str,
        platform: Option<Platform>,
        moves: Sender<Transfer>,
    ) -> later!(Result<()>);
    /// Like `fetch_image`, for one layer that a bundle omits. Works on any node. `size` is the size
    /// that the bundle declares.
    fn fetch_layer(
        &self,
        layer: Digest,
        size: Option<u64>,
        moves: Sender<Transfer>,
    ) -> later!(Result<()>);
    /// Makes node `to` fetch an image. `name` includes the digest.
    fn send_image(&self, to: &Contact, name: &str) -> later!(Result<()>);
    /// Records on the leader that a user has given `image` this tag here. Fails without a leader.
    fn announce_tag(&self, name: &str, image: &str) -> later!(Result<()>);
    /// Returns a pinned reference to a tag's latest load, if this node has an earlier one.
    fn newer_image(&self, name: &str) -> later!(Option<String>);
    /// Returns the image that was last loaded under a tag, on any node.
    fn latest_load(&self, name: &str) -> later!(Option<LatestLoad>);
    /// Returns why the swarm needs this image or tag here, or `None` if it may be removed now.
    fn release_image(&self, name: &str, removal: Removal) -> later!(Option<String>);
    /// Lists the images that the swarm needs and, on the leader, their copies.
    fn image_copies(&self) -> later!(Vec<ImageCopies>);
    /// Fetches a service's image to this manager. Returns `NotFound` if no node has it.
    fn gather_image(&self, name: &str, architecture: &str) -> later!(Result<Digest>);
}
