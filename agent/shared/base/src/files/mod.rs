//! Creates files and directories on Linux, macOS and Windows.
//!
//! Invariant: what is private is so from its creation. On Windows, a mode without bits for group
//! and others becomes an ACL that names only the user and the system.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

pub use system::*;

use std::path::{Path, PathBuf};

/// Returns a path with its symbolic links resolved, as far as it exists.
pub fn resolve_symlinks(path: &Path) -> PathBuf {
    let mut ancestors = path.ancestors();
    let real =
        ancestors.find_map(|top| Some(top.canonicalize().ok()?.join(path.strip_prefix(top).ok()?)));
    real.map_or_else(|| path.to_owned(), |real| real.components().collect())
}
