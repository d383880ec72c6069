//! The operations on a container's files.

use crate::{ArchivePutOptions, ByteStream, Change, Handle, PathStat, Reader};
use skep_base::error::Result;
use skep_images::ImportOptions;
use skep_model::Config;
use skep_types::container::{FetchedFile, WrittenFiles};

/// A container's file system.
pub trait ContainerFiles: Handle {
    /// Returns the filesystem changes relative to the image.
    fn container_changes(&self, container: &str) -> later!(Result<Vec<Change>>);
    /// Creates an image from the container's changes on top of its image, and returns the ID.
    /// `config` overrides the container's configuration. `pause` freezes the container while its
    /// files are read.
    fn container_commit(
        &self,
        container: &str,
        config: Config,
        pause: bool,
        options: ImportOptions,
    ) -> later!(Result<String>);
    /// Returns the root filesystem as a tar stream.
    fn container_export(&self, container: &str) -> later!(Result<ByteStream>);
    /// Lists what has been written into the container's project mounts since its creation.
    fn written_files(&self, container: &str) -> later!(Result<WrittenFiles>);
    /// Records that the project's directory has got those files, so that its edits may replace them.
    fn record_fetched(&self, container: &str, files: Vec<FetchedFile>) -> later!(Result<()>);
    /// Returns the metadata of a path in the container, or 404 if it does not exist.
    fn archive_stat(&self, container: &str, path: &str) -> later!(Result<PathStat>);
    fn archive_get(&self, container: &str, path: &str) -> later!(Result<(PathStat, ByteStream)>);
    /// Unpacks a tar stream (plain, gzip or zstd) into a directory of the container.
    fn archive_put(
        &self,
        container: &str,
        path: &str,
        options: ArchivePutOptions,
        body: Reader,
    ) -> later!(Result<()>);
}
