//! Text formats shared with Docker: ordered JSON, Go templates, sizes and durations.

pub mod golang;
pub mod json;
pub mod units;
