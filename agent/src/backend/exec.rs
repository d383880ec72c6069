//! Options for running an additional command in a running container.

use super::TerminalSize;

/// The configuration of an exec.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExecConfig {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    pub(crate) tty: bool,
    pub(crate) privileged: bool,
    pub(crate) command: Vec<String>,
    /// `K=V` entries, added to the container's environment.
    pub(crate) env: Vec<String>,
    /// If empty, the container's user.
    pub(crate) user: String,
    /// If empty, the container's working directory.
    pub(crate) working_dir: String,
    pub(crate) detach_keys: String,
    pub(crate) size: Option<TerminalSize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExecStart {
    pub(crate) detach: bool,
    pub(crate) size: Option<TerminalSize>,
}
