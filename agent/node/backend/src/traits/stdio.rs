//! The operations on a container's stdio.

use crate::{AttachOptions, AttachedIo, Handle, LogQuery, LogStream, TerminalSize};
use skep_base::error::Result;

/// A container's stdio and log.
pub trait ContainerStdio: Handle {
    /// Attaches to the container's stdio. If it is not running, output begins with the first byte
    /// of its next start (`run` attaches before it starts). The output ends when the container
    /// exits.
    fn attach(&self, container: &str, options: AttachOptions) -> later!(Result<AttachedIo>);
    /// Returns the container's log. Works for stopped containers too.
    fn logs(&self, container: &str, query: LogQuery) -> later!(Result<LogStream>);
    fn resize(&self, container: &str, size: TerminalSize) -> later!(Result<()>);
}
