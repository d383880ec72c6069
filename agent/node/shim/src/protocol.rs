//! The protocol between the agent and a shim.
//!
//! The launch uses the shim's fd 0: one request, one response, EOF. Everything else uses the
//! control socket, a `SOCK_SEQPACKET` Unix socket with one message per packet, so no framing is
//! needed. Each connection carries one request, or a freeze and its thaw.
//!
//! Attach and exec turn the connection into a stream:
//! packets to the shim are raw stdin, a write shutdown is EOF, and packets from the shim are a tag
//! byte followed by data.
//!
//! The agent may be upgraded while a shim runs. So every request is checked against [`PROTOCOL`],
//! and new variants and fields are only appended.

use crate::exit_record::ExitRecord;
use crate::logs;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Protocol version, the first byte of each request. Increase it if an older shim could misread a
/// request.
pub(crate) const PROTOCOL: u8 = 1;

/// Maximum request size. The default socket buffer is 208 kB including kernel overhead, and 96 kB
/// is enough for any usual command line.
pub(crate) const REQUEST_BYTES_MAX: usize = 96 * 1024;

/// Maximum stdio bytes per packet, excluding the tag. On most kernels a pipe read returns no more,
/// and two buffers of this size keep a shim small.
pub(crate) const CHUNK_BYTES_MAX: usize = 16 * 1024;

/// Maximum size of a launch. It allows for large environments.
pub(crate) const LAUNCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of clients attached before a start. One message can carry 253 descriptors, but a
/// few are enough.
pub(crate) const EARLY_CLIENTS_MAX: usize = 32;

/// A container's DNS resolver has one UDP socket and one TCP socket.
pub(crate) const RESOLVER_FDS_MAX: usize = 2;

/// Maximum number of sockets that a shim holds open for the agent: those of the resolver, plus the
/// API socket.
pub(crate) const STORED_FDS_MAX: usize = RESOLVER_FDS_MAX + 1;

/// Maximum number of file descriptors passed with a launch.
pub(crate) const PASSED_FDS_MAX: usize = EARLY_CLIENTS_MAX + STORED_FDS_MAX;

/// Begins the ID of an exec whose output also goes to the container's log. No random ID has it.
pub const LOGGED_EXEC_PREFIX: &str = "logged-";

/// Tags of the output packets sent to a client.
pub(crate) const TAG_STDOUT: u8 = 1;
pub(crate) const TAG_STDERR: u8 = 2;

/// One of a process's two output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    Stdout,
    Stderr,
}

/// Output as returned by one read. It is not aligned to lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub source: Source,
    pub data: Vec<u8>,
}

/// Everything that a shim needs to create its container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LaunchSpec {
    /// 64 hexadecimal characters.
    pub id: String,
    /// DATA/tasks/ID: `upper/` and `work/` of the overlay, `log/`, `exit`.
    pub task_dir: PathBuf,
    /// RUN/shim: the control socket `ID.sock` and the bundle `ID/`.
    pub run_dir: PathBuf,
    /// Unpacked layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// Inputs for the OCI runtime spec.
    pub inputs: skep_oci::SpecInputs,
    pub log: logs::Options,
    /// Clients that attached before the start, as `docker run` does, and must not miss any output.
    /// Their connections are passed in this order as `SCM_RIGHTS` with the launch's first byte.
    /// They then behave as after a successful [`Request::Attach`].
    #[serde(rename = "waiting")]
    pub early_clients: Vec<AttachOptions>,
    /// Set for a fenced task.
    pub lease: Option<Lease>,
}

/// A lease. The shim stops the container unless an agent keeps renewing it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// File with the expiry time, in decimal milliseconds of `CLOCK_BOOTTIME`. There is one per
    /// node, and the agent rewrites it when the leader responds.
    pub file: PathBuf,
    /// The signal sent at expiry, before SIGKILL.
    pub stop_signal: i32,
    /// It follows the launch in its message, whose encoding is released.
    #[serde(skip)]
    pub timing: skep_model::FenceTiming,
}

/// The result of a successful start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StartInfo {
    /// Host PID of the started process.
    pub(crate) pid: i32,
    /// Start time in nanoseconds since the Unix epoch.
    pub(crate) started: i64,
    /// Requested features that this node lacks, such as a limit without its cgroup controller.
    pub(crate) warnings: Vec<String>,
}

/// Why a container or an exec did not start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartFailure {
    /// Docker's exit code: 127 if not found, 126 if not executable, otherwise 128.
    pub exit_code: i32,
    /// The error text, worded as in Docker.
    pub message: String,
}

impl std::fmt::Display for StartFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<StartFailure> for skep_base::error::Error {
    /// Classifies the failure as dockerd does: a bad command is a client error.
    fn from(failure: StartFailure) -> Self {
        match failure.exit_code {
            126 | 127 => Self::invalid(failure.message),
            _ => Self::internal(failure.message),
        }
    }
}

/// Which streams a client wants.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct AttachOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

/// A command to run in a running container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ExecSpec {
    /// Identifies the exec in later requests. Unique within its container.
    pub id: String,
    pub args: Vec<String>,
    /// `K=V` entries that override the container's environment.
    pub env: Vec<String>,
    /// `name|uid[:group|gid]`. Empty means the container's user.
    pub user: String,
    /// Empty means the container's working directory.
    pub working_dir: String,
    pub tty: bool,
    pub privileged: bool,
    /// The streams to forward. All false means detached.
    pub attach: AttachOptions,
    /// Terminal rows and columns. Zero keeps the default size.
    pub height: u16,
    pub width: u16,
}

/// A request to a running shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Response: [`Response::State`].
    State,
    /// Response: [`Response::Exited`], when the container exits.
    Wait,
    /// Signals the init process, or all processes in the cgroup. Response: [`Response::Done`].
    Signal { signal: i32, all: bool },
    /// Resizes the terminal of the container or of an exec. Response: [`Response::Done`].
    Resize {
        exec: Option<String>,
        height: u16,
        width: u16,
    },
    /// Response: [`Response::Done`], then the stream.
    Attach(AttachOptions),
    /// Response: [`Response::StartInfo`] and then the stream, or [`Response::Failed`].
    Exec(ExecSpec),
    /// Response: [`Response::ExecExited`], when the exec exits.
    ExecWait { exec: String },
    /// Keeps the container frozen until that millisecond of `CLOCK_BOOTTIME`, or until the
    /// connection closes. Response: [`Response::Held`] or [`Response::FreezerError`]. A shim up to
    /// 0.2.0 responds to this and the following requests with [`Response::Failed`].
    Freeze { until: u64 },
    /// Follows `Freeze` on its connection, and ends that hold. Response: [`Response::Held`].
    Thaw,
    /// Ends all holds. Response: [`Response::Done`].
    EndFreeze,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    State(StartInfo),
    #[serde(rename = "Started")]
    StartInfo(StartInfo),
    Failed(StartFailure),
    Exited(ExitRecord),
    ExecExited(i32),
    /// Whether the container is frozen or, for a thaw, has stayed frozen.
    Held(bool),
    FreezerError(String),
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::bytes("shim-tags", &[PROTOCOL, TAG_STDOUT, TAG_STDERR]);
        skep_compat::postcard::<LaunchSpec>("shim-launch");
        skep_compat::postcard::<Request>("shim-request");
        skep_compat::postcard::<Response>("shim-response");
    }
}
