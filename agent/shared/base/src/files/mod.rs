//! Creates files and directories on Linux, macOS and Windows.
//!
//! Invariant: what is private is so from its creation. On Windows, a mode without bits for group
//! and others becomes an ACL that names only the user and the system.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;
mod user_dirs;

pub use system::*;
pub use user_dirs::{cache_dir, config_dir, path_variable, temp_dir};

use std::path::{MAIN_SEPARATOR, Path, PathBuf};

/// The user and group that files from macOS and Windows get on a node: the first on Linux.
const FIRST_USER: u32 = 1000;

/// Spells a local path with slashes, which all three systems accept.
pub fn with_slashes(path: impl AsRef<Path>) -> String {
    path.as_ref().to_string_lossy().replace(MAIN_SEPARATOR, "/")
}

/// Returns whether a path has a drive or a server, so that no node can have it.
pub fn is_windows_path(path: &str) -> bool {
    cfg!(windows) && Path::new(path).is_absolute() && !path.starts_with('/')
}

/// Returns a path with its symbolic links resolved, as far as it exists.
pub fn resolve_symlinks(path: &Path) -> PathBuf {
    let mut ancestors = path.ancestors();
    let real =
        ancestors.find_map(|top| Some(top.canonicalize().ok()?.join(path.strip_prefix(top).ok()?)));
    real.map_or_else(|| path.to_owned(), |real| real.components().collect())
}

/// Returns false only if the system says that there is no such file. [`Path::exists`] also
/// does so after a denied access or an I/O error.
pub fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}
