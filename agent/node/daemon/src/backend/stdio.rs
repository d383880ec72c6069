//! Implements [`ContainerStdio`] with the executor.

use super::Node;
use skep_backend::{AttachOptions, AttachedIo, ContainerStdio, LogQuery, LogStream, TerminalSize};
use skep_base::error::Result;

impl ContainerStdio for Node {
    async fn attach(&self, container: &str, options: AttachOptions) -> Result<AttachedIo> {
        self.executor().stdio().attach(container, options).await
    }

    async fn logs(&self, container: &str, query: LogQuery) -> Result<LogStream> {
        self.executor().stdio().logs(container, query).await
    }

    async fn resize(&self, container: &str, size: TerminalSize) -> Result<()> {
        self.executor().stdio().resize(container, size).await
    }
}
