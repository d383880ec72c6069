//! The profiles that skep has stored among NetworkManager's own.
//!
//! Invariant: only one part of the agent changes the network at a time. It holds [`lock`].

use crate::{failed, name_of, paths_in, write_synced};
use skep_control::keyfile::{Keyfile, Medium, PREFIX, StoredProfile};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// Its profiles outlast a reboot.
const STORED_DIR: &str = "/etc/NetworkManager/system-connections";
/// Its profiles are in memory.
pub(crate) const VOLATILE_DIR: &str = "/run/NetworkManager/system-connections";
pub(crate) const EXTENSION: &str = ".nmconnection";

static NETWORK: Mutex<()> = Mutex::new(());

pub(crate) fn lock() -> MutexGuard<'static, ()> {
    skep_base::mutex::lock(&NETWORK)
}

pub(crate) fn stored_path(profile: &StoredProfile) -> PathBuf {
    Path::new(STORED_DIR).join(&profile.file_name)
}

pub(crate) fn is_stored(profile: &StoredProfile) -> bool {
    fs::read_to_string(stored_path(profile)).is_ok_and(|text| text == profile.text)
}

pub(crate) fn store(profile: &StoredProfile) -> Result<(), String> {
    if is_stored(profile) {
        return Ok(());
    }
    write_synced(&stored_path(profile), profile.text.as_bytes())
}

/// Returns skep's files of a medium that are not among `wanted`.
pub(crate) fn superseded(wanted: &[StoredProfile], medium: Medium) -> Vec<PathBuf> {
    let mut paths = paths_in(STORED_DIR);
    paths.retain(|path| {
        let name = name_of(path);
        let is_own = name.starts_with(PREFIX) && name.ends_with(EXTENSION);
        let text = fs::read_to_string(path).unwrap_or_default();
        is_own
            && wanted.iter().all(|profile| profile.file_name != name)
            && Keyfile::parse(&text).is_ok_and(|keyfile| keyfile.medium == medium)
    });
    paths
}

pub(crate) fn remove(path: &Path) -> Result<(), String> {
    fs::remove_file(path)
        .and_then(|()| skep_base::files::sync_dir(Path::new(STORED_DIR)))
        .map_err(failed("remove", path))
}
