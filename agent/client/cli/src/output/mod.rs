//! Formats what commands print: tables, templates, progress, times, sizes and errors.

pub(crate) mod draft;
pub(crate) mod exit;
pub(crate) mod format;
pub(crate) mod meter;
pub(crate) mod progress;
pub(crate) mod table;
pub(crate) mod template;
pub(crate) mod time;
pub(crate) mod units;
