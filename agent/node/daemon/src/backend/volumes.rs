//! Implements [`Volumes`] with the executor.

use super::Node;
use skep_backend::{ExportRequest, ExportStream, Volume, VolumeCreate, Volumes};
use skep_base::error::Result;

impl Volumes for Node {
    async fn volumes(&self, sizes: bool) -> Vec<Volume> {
        self.executor().volumes().list(sizes).await
    }

    async fn volume(&self, name: &str) -> Result<Volume> {
        self.executor().volumes().inspect(name).await
    }

    async fn volume_create(&self, create: VolumeCreate) -> Result<Volume> {
        self.executor().volumes().create(create).await
    }

    async fn volume_export(&self, name: &str, request: ExportRequest) -> Result<ExportStream> {
        self.executor().export_volume(name, request).await
    }

    async fn volume_remove(&self, name: &str, force: bool) -> Result<()> {
        self.executor().volumes().remove(name, force).await
    }
}
