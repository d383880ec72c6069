//! Manages the open file limit (`RLIMIT_NOFILE`).
//!
//! The agent needs a descriptor for each peer node and each client, so it raises its soft limit to
//! the hard limit. With the usual 1024, the leader of 1000 nodes could not open its own log.
//! Containers get the agent's original limit, because some programs iterate over every possible
//! descriptor.

use rustix::io;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::OnceLock;

/// Environment variable that passes the agent's original limit to a shim.
const ENV_VAR: &str = "SKEP_OPEN_FILES";

/// The agent's original soft limit. Set only if the limit was raised.
static ORIGINAL_LIMIT: OnceLock<u64> = OnceLock::new();

/// Raises the agent's soft limit to the hard limit.
pub fn raise() {
    let limit = getrlimit(Resource::Nofile);
    let Some(original) = limit.current.filter(|_| limit.current != limit.maximum) else {
        return;
    };
    match set_soft_limit(limit.maximum) {
        Ok(()) => {
            let _ = ORIGINAL_LIMIT.set(original);
        }
        Err(e) => log::warn!("cannot raise the open file limit above {original}: {e}"),
    }
}

/// Undoes [`raise`], for an agent that starts another. Safe between `fork` and `exec`.
pub fn lower() {
    if let Some(original) = ORIGINAL_LIMIT.get() {
        // On failure the higher limit stays, which is harmless.
        let _ = set_soft_limit(Some(*original));
    }
}

/// Returns the environment variable for a new shim, if the limit was raised.
pub(crate) fn env_var() -> Option<(&'static str, String)> {
    let original = ORIGINAL_LIMIT.get()?;
    Some((ENV_VAR, original.to_string()))
}

/// Restores the agent's original limit in a shim.
pub(crate) fn restore() {
    let value = std::env::var(ENV_VAR).ok();
    if let Some(original) = value.and_then(|text| text.parse().ok()) {
        // On failure the higher limit stays, which is harmless.
        let _ = set_soft_limit(Some(original));
    }
}

fn set_soft_limit(current: Option<u64>) -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current, ..limit })
}
