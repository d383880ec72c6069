//! The operations on volumes.

use crate::{ExportRequest, ExportStream, Handle, Volume, VolumeCreate};
use skep_base::error::Result;

/// This node's named volumes.
pub trait Volumes: Handle {
    /// Returns all volumes. Sizes are computed only if `sizes` is set.
    fn volumes(&self, sizes: bool) -> later!(Vec<Volume>);
    /// Returns a volume, or 404 `get X: no such volume`.
    fn volume(&self, name: &str) -> later!(Result<Volume>);
    /// Creates a volume, with a generated name if the name is empty. Succeeds if a volume with the
    /// same name and driver exists.
    fn volume_create(&self, create: VolumeCreate) -> later!(Result<Volume>);
    /// Streams one instant of a volume as a tar. No pause of its containers exceeds `max_pause`.
    fn volume_export(&self, name: &str, request: ExportRequest) -> later!(Result<ExportStream>);
    /// Removes a volume. Fails with 409 if it is in use, or with 404 if it is missing and `force`
    /// is not set.
    fn volume_remove(&self, name: &str, force: bool) -> later!(Result<()>);
}
