//! Bounds the memory that a stack takes by naming one service or file many times.

use super::error::{ComposeError, Position};
use super::model::Service;

/// Maximum bytes copied in all files of a stack. Specs and output take about three times as much.
const COPIED_BYTES_MAX: usize = 64 << 20;
/// What a string takes beside its text: its header, its allocation and its place in a map.
const STRING_OVERHEAD_BYTES: usize = 64;

/// The bytes copied so far.
#[derive(Default)]
pub(super) struct Copies {
    bytes: usize,
}

impl Copies {
    /// Counts a service, whose size is estimated from its debug text. `key` made the copy.
    pub(super) fn add(&mut self, key: &str, service: &Service) -> Result<(), String> {
        let text = format!("{service:?}");
        let count = |pattern: &str| text.matches(pattern).count();
        let quotes = count("\"").saturating_sub(count("\\\"") + 2 * count("\"\""));
        self.bytes += text.len() + quotes / 2 * STRING_OVERHEAD_BYTES;
        if self.bytes <= COPIED_BYTES_MAX {
            return Ok(());
        }
        let limit_mib = COPIED_BYTES_MAX >> 20;
        Err(format!(
            "the limit \"copied by {key}\" is {limit_mib} MiB: split the stack"
        ))
    }

    /// Counts a service whose env, label and profile files have been read into it.
    pub(super) fn add_resolved(&mut self, service: &Service) -> Result<(), ComposeError> {
        self.add("env_file and other files", service)
            .map_err(|message| ComposeError::new(Position::default(), message))
    }
}
