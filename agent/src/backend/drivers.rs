//! The log and network drivers of a node.

use crate::error::Error;

pub(crate) const NETWORK_DRIVERS: [&str; 5] = ["bridge", "host", "macvlan", "null", "overlay"];
pub(crate) const LOG_DRIVERS: [&str; 6] =
    ["gelf", "journald", "json-file", "local", "none", "syslog"];

/// Returns Docker's error for an unsupported log driver.
pub(crate) fn unknown_log_driver(name: &str) -> Error {
    Error::invalid(format!(
        "error looking up logging plugin {name}: plugin \"{name}\" not found"
    ))
}
