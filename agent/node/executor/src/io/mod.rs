//! Data that flows between a running container and its clients: stdio, exec, logs and statistics.

pub(crate) mod earlier_runs;
pub(crate) mod exec;
pub(crate) mod log_config;
pub(crate) mod stats;
pub(crate) mod stdio;
