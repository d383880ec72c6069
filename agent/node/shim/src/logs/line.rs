//! A log line as the formats for log servers take it.

/// The syslog severities for stderr (error) and stdout (informational).
const SEVERITIES: [u8; 2] = [3, 6];

/// A log line, or a fragment of a long line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Line<'a> {
    /// Unix time in nanoseconds.
    pub(super) time: i64,
    pub(super) stderr: bool,
    /// Counts from 1.
    pub(super) number: u64,
    pub(super) fragment: Option<Fragment>,
    pub(super) data: &'a [u8],
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fragment {
    /// The sequence number of the line's first fragment.
    pub(super) first: u64,
    /// Counts from 1.
    pub(super) ordinal: u32,
    pub(super) is_last: bool,
}

impl Line<'_> {
    pub(super) fn severity(&self) -> u8 {
        SEVERITIES[usize::from(!self.stderr)]
    }
}
