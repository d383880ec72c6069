//! Implements [`ContainerFiles`] with the executor.

use super::Node;
use skep_backend::{ArchivePutOptions, ByteStream, Change, ContainerFiles, PathStat, Reader};
use skep_base::error::Result;
use skep_images::ImportOptions;
use skep_model::Config;
use skep_types::container::{FetchedFile, WrittenFiles};

impl ContainerFiles for Node {
    async fn container_changes(&self, container: &str) -> Result<Vec<Change>> {
        self.executor().fs().changes(container).await
    }

    async fn container_commit(
        &self,
        container: &str,
        config: Config,
        pause: bool,
        options: ImportOptions,
    ) -> Result<String> {
        self.executor()
            .commit(container, config, pause, options)
            .await
    }

    async fn container_export(&self, container: &str) -> Result<ByteStream> {
        self.executor().fs().export(container).await
    }

    async fn written_files(&self, container: &str) -> Result<WrittenFiles> {
        self.executor().written_files(container).await
    }

    async fn record_fetched(&self, container: &str, files: Vec<FetchedFile>) -> Result<()> {
        self.executor().record_fetched(container, files).await
    }

    async fn archive_stat(&self, container: &str, path: &str) -> Result<PathStat> {
        self.executor().fs().archive_stat(container, path).await
    }

    async fn archive_get(&self, container: &str, path: &str) -> Result<(PathStat, ByteStream)> {
        self.executor().fs().archive_get(container, path).await
    }

    async fn archive_put(
        &self,
        container: &str,
        path: &str,
        options: ArchivePutOptions,
        body: Reader,
    ) -> Result<()> {
        self.executor()
            .fs()
            .archive_put(container, path, options, body)
            .await
    }
}
