//! Moves shims out of the agent's systemd unit.
//!
//! Shims outlive the agent. If they stayed in its cgroup, systemd would report each
//! as a left-over process at every restart.

use crate::cgroup;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Environment variable that names the cgroup for a shim to join.
const ENV_VAR: &str = "SKEP_SHIM_CGROUP";

static SHIM_CGROUP: OnceLock<PathBuf> = OnceLock::new();

/// Selects `PARENT/shims` as the shims' cgroup, if systemd runs the agent on cgroup v2.
pub fn configure(parent: &str) {
    if std::env::var_os("INVOCATION_ID").is_some()
        && let Some(dir) = cgroup::unified_dir(&Path::new(parent).join("shims"))
    {
        let _ = SHIM_CGROUP.set(dir);
    }
}

/// Returns the variable for a new shim's environment.
pub(crate) fn env_var() -> Option<(&'static str, &'static PathBuf)> {
    SHIM_CGROUP.get().map(|dir| (ENV_VAR, dir))
}

/// Moves the calling shim into that cgroup. On failure it stays in its current one.
pub(crate) fn enter() {
    if let Some(dir) = std::env::var_os(ENV_VAR).map(PathBuf::from) {
        let _ = std::fs::create_dir_all(&dir)
            .and_then(|()| std::fs::write(dir.join("cgroup.procs"), "0"));
    }
}
