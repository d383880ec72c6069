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
const VARIABLE: &str = "SKEP_OPEN_FILES";

/// The agent's original soft limit. Set only if the limit was raised.
static INHERITED: OnceLock<u64> = OnceLock::new();

/// Raises the agent's soft limit to the hard limit.
pub(crate) fn raise() {
    let limit = getrlimit(Resource::Nofile);
    let Some(inherited) = limit.current.filter(|_| limit.current != limit.maximum) else {
        return;
    };
    match set(limit.maximum) {
        Ok(()) => {
            let _ = INHERITED.set(inherited);
        }
        Err(e) => log::warn!("no more than {inherited} files may be open: {e}"),
    }
}

/// Returns the environment variable for a new shim, if the limit was raised.
pub(super) fn inherited() -> Option<(&'static str, String)> {
    let inherited = INHERITED.get()?;
    Some((VARIABLE, inherited.to_string()))
}

/// Restores the agent's original limit in a shim.
pub(super) fn restore() {
    let told = std::env::var(VARIABLE).ok();
    if let Some(inherited) = told.and_then(|text| text.parse().ok()) {
        // On failure the higher limit stays, which is harmless.
        let _ = set(Some(inherited));
    }
}

fn set(current: Option<u64>) -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current, ..limit })
}
