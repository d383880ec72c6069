//! What the client does differently on Linux, macOS and Windows.
//!
//! `unix` and `windows` have the same items, which `unix` documents.

mod scratch;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub(crate) use scratch::ScratchFile;
pub(crate) use skep_base::files::{create_new, create_private_dir};
#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

use std::io;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};

/// Whether this machine can be a node.
pub(crate) const HAS_AGENT: bool = cfg!(target_os = "linux");
/// How the path of a named pipe starts in a host URL.
pub(crate) const PIPE_PREFIX: &str = "//./pipe/";
/// The user and group that files from macOS and Windows get on a node: the first on Linux.
const FIRST_USER: u32 = 1000;

fn path_variable(name: &str) -> Option<PathBuf> {
    let value = std::env::var_os(name).filter(|it| !it.is_empty());
    value.map(PathBuf::from)
}

/// Returns the directory of skep's own settings, which may not exist.
pub(crate) fn config_dir() -> io::Result<PathBuf> {
    let base = if cfg!(windows) {
        path_variable("APPDATA")
    } else {
        path_variable("XDG_CONFIG_HOME").or_else(|| Some(std::env::home_dir()?.join(".config")))
    };
    let dir = path_variable("SKEP_CONFIG").or(base.map(|it| it.join("skep")));
    dir.ok_or_else(|| io::Error::other("the user has no home directory: set SKEP_CONFIG"))
}

/// Returns the directory for large temporary files. Linux often has `/tmp` in memory.
pub(crate) fn temp_dir() -> PathBuf {
    path_variable("TMPDIR").unwrap_or_else(|| {
        if cfg!(unix) {
            "/var/tmp".into()
        } else {
            std::env::temp_dir()
        }
    })
}

/// Spells a local path with slashes, which all three systems accept.
pub(crate) fn with_slashes(path: impl AsRef<Path>) -> String {
    path.as_ref().to_string_lossy().replace(MAIN_SEPARATOR, "/")
}

/// Returns whether a path has a drive or a server, so that no node can have it.
pub(crate) fn is_windows_path(path: &str) -> bool {
    cfg!(windows) && Path::new(path).is_absolute() && !path.starts_with('/')
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn peer_pid(_socket: &str) -> Option<i32> {
    None
}
