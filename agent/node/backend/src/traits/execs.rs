//! The operations on execs.

use crate::{AttachedIo, Exec, ExecConfig, ExecStart, Handle, TerminalSize};
use skep_base::error::Result;

/// Additional commands in a running container.
pub trait Execs: Handle {
    /// Creates an exec, which `exec_start` runs. Returns an ID of 64 hex digits.
    fn exec_create(&self, container: &str, exec: ExecConfig) -> later!(Result<String>);
    /// Returns an exec, or 409 if it has been started or its container does not run.
    fn startable_exec(&self, exec: &str) -> later!(Result<Exec>);
    /// Starts an exec and returns its stdio. The output ends after the exit code is known. With
    /// `detach` there is no stdio, and the output ends immediately.
    fn exec_start(&self, exec: &str, start: ExecStart) -> later!(Result<AttachedIo>);
    fn exec_resize(&self, exec: &str, size: TerminalSize) -> later!(Result<()>);
    /// Returns an exec, or 404 `No such exec instance: X`.
    fn exec(&self, exec: &str) -> later!(Result<Exec>);
}
