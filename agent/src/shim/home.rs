//! Moves shims out of the agent's systemd unit.
//!
//! Shims outlive the agent. If they stayed in its cgroup, systemd would report each
//! as a left-over process at every restart.

use super::cgroup;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Environment variable that names the cgroup for a shim to join.
const VARIABLE: &str = "SKEP_SHIM_CGROUP";

static HOME: OnceLock<PathBuf> = OnceLock::new();

/// Selects `PARENT/shims` as the shims' cgroup, if systemd runs the agent on cgroup v2.
pub(crate) fn choose(parent: &str) {
    if std::env::var_os("INVOCATION_ID").is_some()
        && let Some(home) = cgroup::unified(&Path::new(parent).join("shims"))
    {
        let _ = HOME.set(home);
    }
}

/// Returns the variable for a new shim's environment.
pub(super) fn variable() -> Option<(&'static str, &'static PathBuf)> {
    HOME.get().map(|home| (VARIABLE, home))
}

/// Moves the calling shim into that cgroup. On failure it stays in its current one.
pub(super) fn enter() {
    if let Some(home) = std::env::var_os(VARIABLE).map(PathBuf::from) {
        let _ = std::fs::create_dir_all(&home)
            .and_then(|()| std::fs::write(home.join("cgroup.procs"), "0"));
    }
}
