//! The profiles that skep has stored among NetworkManager's own.
//!
//! Invariant: only one part of the agent changes the network at a time. It holds [`lock`].

use crate::{failed, name_of, paths_in, write_synced};
use skep_uplink::keyfile::{PREFIX, StoredProfile};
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

fn stored_path(profile: &StoredProfile) -> PathBuf {
    Path::new(STORED_DIR).join(&profile.file_name)
}

/// Returns the file that hides a stored profile while that is tried on another adapter.
pub(crate) fn moved_path(profile: &StoredProfile) -> PathBuf {
    Path::new(VOLATILE_DIR).join(format!("moved-{}{EXTENSION}", profile.uuid))
}

pub(crate) fn remove_moved(profile: &StoredProfile) {
    let _ = fs::remove_file(moved_path(profile));
}

fn read(path: &Path) -> Option<StoredProfile> {
    let mut text = fs::read_to_string(path).ok()?;
    // An owner may have edited the file, and more lines may have to follow.
    if !text.ends_with('\n') {
        text.push('\n');
    }
    StoredProfile::read(&name_of(path), &text)
}

/// Returns all that skep has stored.
pub(crate) fn stored() -> Vec<StoredProfile> {
    let mut paths = paths_in(STORED_DIR);
    paths.retain(|path| name_of(path).starts_with(PREFIX) && name_of(path).ends_with(EXTENSION));
    paths.iter().filter_map(|path| read(path)).collect()
}

/// Returns the stored profile that has the same settings.
pub(crate) fn find(profile: &StoredProfile) -> Option<StoredProfile> {
    read(&stored_path(profile)).filter(|own| own.text == profile.text)
}

/// Returns whether the board also has the profile's priority and adapter.
pub(crate) fn is_current(profile: &StoredProfile) -> bool {
    fs::read_to_string(stored_path(profile)).is_ok_and(|text| text == profile.file_text())
}

pub(crate) fn store(profile: &StoredProfile) -> Result<(), String> {
    if is_current(profile) {
        return Ok(());
    }
    write_synced(&stored_path(profile), profile.file_text().as_bytes())?;
    remove_moved(profile);
    Ok(())
}

/// Returns skep's profiles that are not among `wanted`.
pub(crate) fn superseded(wanted: &[StoredProfile]) -> Vec<StoredProfile> {
    let mut all = stored();
    all.retain(|own| {
        wanted
            .iter()
            .all(|profile| profile.file_name != own.file_name)
    });
    all
}

pub(crate) fn remove(profile: &StoredProfile) -> Result<(), String> {
    let path = stored_path(profile);
    remove_moved(profile);
    fs::remove_file(&path)
        .and_then(|()| skep_base::files::sync_dir(Path::new(STORED_DIR)))
        .map_err(failed("remove", &path))
}
