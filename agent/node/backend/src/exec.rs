//! Options for running an additional command in a running container.

use crate::TerminalSize;

/// The configuration of an exec.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecConfig {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
    pub privileged: bool,
    pub command: Vec<String>,
    /// `K=V` entries, added to the container's environment.
    pub env: Vec<String>,
    /// If empty, the container's user.
    pub user: String,
    /// If empty, the container's working directory.
    pub working_dir: String,
    pub detach_keys: String,
    pub size: Option<TerminalSize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExecStart {
    pub detach: bool,
    pub size: Option<TerminalSize>,
}
