//! Stream types for data between a container and a client.

use skep_base::error::{Error, Result};
use skep_model::{Labels, WallTime};
use smol::io::{AsyncRead, AsyncWrite};
use smol::stream::Boxed;
use std::pin::Pin;

/// An output stream. The values are the stream numbers in Docker's frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StdStream {
    Stdout = 1,
    Stderr = 2,
}

/// A chunk of a process's output. With a TTY, all output is `Stdout`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub stream: StdStream,
    pub bytes: Vec<u8>,
}

/// A byte stream such as a tar archive, in chunks of bounded size (usually 64 KiB).
pub type ByteStream = Boxed<Result<Vec<u8>>>;
/// A process's output. Ends when no more output is possible.
pub type ChunkStream = Boxed<Result<Chunk>>;
pub type LogStream = Boxed<Result<LogLine>>;
/// A request body.
pub type Reader = Pin<Box<dyn AsyncRead + Send>>;
/// A process's stdin. `close` sends EOF. Dropping it without closing, as when a client disconnects,
/// leaves stdin open.
pub type Writer = Pin<Box<dyn AsyncWrite + Send>>;

/// Stdio of a running process. Dropping it detaches without affecting the process.
pub struct AttachedIo {
    /// `None` if stdin was not requested or the process has none.
    pub input: Option<Writer>,
    pub output: ChunkStream,
}

impl AttachedIo {
    /// Returns empty stdio, as for a detached exec.
    pub fn empty() -> Self {
        Self {
            input: None,
            output: Box::pin(smol::stream::empty::<Result<Chunk, Error>>()),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttachOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

/// Selects log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogQuery {
    pub stdout: bool,
    pub stderr: bool,
    /// Inclusive lower time bound.
    pub since: Option<WallTime>,
    /// Inclusive upper time bound.
    pub until: Option<WallTime>,
    /// Keeps only the last N matching lines. `None` keeps all.
    pub tail: Option<usize>,
    /// Keeps streaming new lines until the container exits.
    pub follow: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    pub stream: StdStream,
    pub time: WallTime,
    /// The raw bytes, including the newline. Without one, this is a fragment of a longer line.
    pub bytes: Vec<u8>,
    /// Attributes for `--details`, selected by the log options `labels` and `env`.
    pub details: Labels,
}

/// Terminal size in character cells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}
