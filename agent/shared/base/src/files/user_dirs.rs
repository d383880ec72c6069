//! The directories in which the client keeps a user's settings, cache and temporary files.

use std::io;
use std::path::PathBuf;

/// Names a directory that takes the place of both the settings' and the cache's.
const OWN_VARIABLE: &str = "SKEP_CONFIG";

/// Returns the path in a variable of the environment, unless that is empty.
pub fn path_variable(name: &str) -> Option<PathBuf> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(PathBuf::from)
}

/// Returns the directory of skep's own settings, which may not exist.
pub fn config_dir() -> io::Result<PathBuf> {
    let base = if cfg!(windows) {
        path_variable("APPDATA")
    } else {
        path_variable("XDG_CONFIG_HOME").or_else(|| Some(std::env::home_dir()?.join(".config")))
    };
    let dir = path_variable(OWN_VARIABLE).or(base.map(|base| base.join("skep")));
    dir.ok_or_else(|| io::Error::other("the user has no home directory: set SKEP_CONFIG"))
}

/// Returns the directory for what can be downloaded again, which may not exist.
pub fn cache_dir() -> Option<PathBuf> {
    let base = if cfg!(windows) {
        path_variable("LOCALAPPDATA")
    } else {
        path_variable("XDG_CACHE_HOME").or_else(|| Some(std::env::home_dir()?.join(".cache")))
    };
    let own = path_variable(OWN_VARIABLE).map(|dir| dir.join("cache"));
    own.or(base.map(|base| base.join("skep")))
}

/// Returns the directory for large temporary files. Linux often has `/tmp` in memory.
pub fn temp_dir() -> PathBuf {
    path_variable("TMPDIR").unwrap_or_else(|| {
        if cfg!(unix) {
            "/var/tmp".into()
        } else {
            std::env::temp_dir()
        }
    })
}
