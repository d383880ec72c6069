//! What the engine tells the agent to do with the earlier files of a log.

/// What a replacement does with previous log files, which are kept beside the log for manual
/// recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldLogPolicy {
    /// Leave them unchanged.
    Stay,
    /// Keep this many. The file being replaced becomes the newest.
    Keep(usize),
    /// Delete them durably before the write is acknowledged, so that they can no longer be read.
    Go,
}
