//! The write-ahead log: its on-disk format, write queue and encryption. The agent does the I/O.

pub(crate) mod encryption;
pub mod format;
pub(crate) mod writer;
