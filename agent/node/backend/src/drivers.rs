//! The log and network drivers of a node.

use skep_base::error::Error;

pub const NETWORK_DRIVERS: [&str; 5] = ["bridge", "host", "macvlan", "null", "overlay"];
pub use skep_model::LOG_DRIVERS;

/// Returns Docker's error for an unsupported log driver.
pub fn unknown_log_driver(name: &str) -> Error {
    Error::invalid(format!(
        "error looking up logging plugin {name}: plugin \"{name}\" not found"
    ))
}
