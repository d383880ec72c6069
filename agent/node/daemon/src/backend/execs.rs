//! Implements [`Execs`] with the executor.

use super::Node;
use skep_backend::{AttachedIo, Exec, ExecConfig, ExecStart, Execs, TerminalSize};
use skep_base::error::Result;

impl Execs for Node {
    async fn exec_create(&self, container: &str, exec: ExecConfig) -> Result<String> {
        self.executor().execs().create(container, exec).await
    }

    async fn startable_exec(&self, exec: &str) -> Result<Exec> {
        self.executor().execs().startable(exec)
    }

    async fn exec_start(&self, exec: &str, start: ExecStart) -> Result<AttachedIo> {
        self.executor().execs().start(exec, start).await
    }

    async fn exec_resize(&self, exec: &str, size: TerminalSize) -> Result<()> {
        self.executor().execs().resize(exec, size).await
    }

    async fn exec(&self, exec: &str) -> Result<Exec> {
        self.executor().execs().inspect(exec)
    }
}
