//! Creates the agent's directories with their permissions.

use skep_base::error::Result;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Only root may access the data directory: layers contain setuid programs, and records contain
/// environment variables.
pub(super) const DATA_MODE: u32 = 0o700;
/// Other users may traverse the run directory but not list it, so that the API socket's group can
/// reach the socket.
pub(super) const RUN_MODE: u32 = 0o711;

pub(super) fn create_dir(dir: &Path, mode: u32) -> Result<()> {
    let existed = dir.exists();
    fs::create_dir_all(dir).map_err(|e| skep_base::disk::io_error("mkdir", dir, &e))?;
    if !existed {
        fs::set_permissions(dir, Permissions::from_mode(mode))
            .map_err(|e| skep_base::disk::io_error("chmod", dir, &e))?;
    }
    Ok(())
}
