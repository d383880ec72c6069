//! The stream that a volume's export yields, and the archive that its import takes.

use skep_base::error::Result;
use std::time::Duration;

/// The archive is complete only if the last item is [`ExportItem::Done`].
pub type ExportStream = smol::stream::Boxed<Result<ExportItem>>;

pub enum ExportItem {
    /// The bytes of a step. `total` is an estimate, or 0.
    Progress {
        status: &'static str,
        current: u64,
        total: u64,
    },
    /// The data is a recording, from which the client makes the tar.
    Recording,
    /// The next part of the tar.
    Data(Vec<u8>),
    /// `paused` is the longest pause of the volume's containers.
    Done { paused: Duration },
}

#[derive(Clone, Copy, Debug)]
pub struct ExportRequest {
    /// The longest pause of the volume's containers.
    pub max_pause: Duration,
    /// The client can make the tar from a recording.
    pub takes_recording: bool,
}
