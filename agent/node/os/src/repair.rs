//! Gives a board that no order reaches a profile from its card's FAT partition, or from a stick.
//!
//! Invariants: a repair removes no profile. A stick's profile needs a signature, and only a board
//! that is offline takes it, so an old stick does no harm.

use crate::profiles::{self, EXTENSION};
use crate::{gateway, name_of, network_trial, nmcli, paths_in, survey, write_synced};
use skep_images::bundle::PublicKey;
use skep_uplink::keyfile::{self, Keyfile, StoredProfile};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// It must win over the release's profile that has stranded the board. The next release removes it.
const PRIORITY: i32 = network_trial::PRIORITY + 10;
const RESULT_EXTENSION: &str = ".result.txt";
/// Has the keys that may sign a stick's profile, one in each line.
const KEYS_FILE: &str = "keys";
/// A board that has just booted gets this many looks for its gateway before it counts as offline.
const ONLINE_LOOKS_MAX: u32 = 6;
const ONLINE_LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// A profile's file.
pub struct Found {
    pub path: PathBuf,
    name: String,
}

/// Returns the profiles in a directory. FAT ignores case, Notepad adds `.txt`, and macOS adds hidden files.
pub fn find(dir: &Path) -> Vec<Found> {
    let found = paths_in(dir).into_iter().filter_map(|path| {
        let file_name = name_of(&path);
        let lower = file_name.to_ascii_lowercase();
        let stem = lower.trim_end_matches(".txt").strip_suffix(EXTENSION)?;
        let name = file_name[..stem.len()].to_owned();
        let is_file = fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_file());
        (is_file && !name.starts_with('.')).then_some(Found { path, name })
    });
    found.collect()
}

/// Returns whether the directory has nothing but profiles and their results.
pub fn is_only_for_repairs(dir: &Path) -> bool {
    let names = paths_in(dir).into_iter().map(|path| name_of(&path));
    let others = names.filter(|name| !name.starts_with('.') && !name.ends_with(RESULT_EXTENSION));
    others.count() == find(dir).len()
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    // UTF-16 has twice the bytes, and the parser refuses what is too long.
    let limit = 4 * keyfile::BYTES_MAX as u64;
    File::open(path)
        .and_then(|file| file.take(limit).read_to_end(&mut bytes))
        .map_err(|error| format!("{}: {error}", name_of(path)))?;
    Ok(bytes)
}

impl Found {
    /// Returns the file in which the owner reads what has come of the profile.
    pub fn result_path(&self) -> PathBuf {
        self.path
            .with_file_name(format!("{}{RESULT_EXTENSION}", self.name))
    }

    fn store(&self, bytes: &[u8]) -> Result<StoredProfile, String> {
        keyfile::check_name(&self.name)?;
        let written = skep_units::text::decode(bytes).map_err(|error| error.to_string())?;
        let mut profile = Keyfile::parse_written(&written)?.stored(&self.name, PRIORITY);
        nmcli::verify_each_line(&profile.text, &written)?;
        // It must also win over an earlier repair, unless its owner has chosen a priority.
        if profile.priority == PRIORITY {
            let mut others = profiles::superseded(std::slice::from_ref(&profile));
            others.retain(|other| other.medium == profile.medium);
            let above = others.iter().map(|other| other.priority.saturating_add(1));
            profile.priority = above.fold(PRIORITY, i32::max).min(keyfile::PRIORITY_MAX);
        }
        profiles::store(&profile)?;
        Ok(profile)
    }

    /// Stores and uses the profile, if one of `keys` has signed it. Returns the result as a sentence.
    ///
    /// # Errors
    /// The board has not stored it.
    pub fn take_signed(&self, keys: &[PublicKey]) -> Result<String, String> {
        let bytes = read(&self.path)?;
        let signature = read(&self.path.with_added_extension("minisig"))
            .map_err(|reason| format!("it needs a signature: {reason}"))?;
        let signature = skep_units::text::decode(&signature)
            .map_err(|error| format!("its signature: {error}"))?;
        if !keys
            .iter()
            .any(|key| key.verify(&bytes, &signature).is_ok())
        {
            return Err("no bundle key of this board's fleet has signed it".to_owned());
        }
        Ok(connect(&self.store(&bytes)?))
    }
}

fn connect(profile: &StoredProfile) -> String {
    let devices = nmcli::devices();
    if devices.is_ok_and(|all| all.iter().all(|device| device.medium != profile.medium)) {
        return "The board has stored the profile, but has no interface of its type now."
            .to_owned();
    }
    let activate = || {
        nmcli::reload()?;
        let cable = survey::cable_for(profile)?;
        nmcli::activate(
            &profile.uuid,
            cable.as_ref().map(|link| link.device.as_str()),
        )?;
        gateway::check(&nmcli::device_of(&profile.uuid)?)
    };
    match activate() {
        Ok(()) => "The board has stored the profile, and has connected with it.".to_owned(),
        Err(reason) => {
            format!("The board has stored the profile, but has not connected yet: {reason}.")
        }
    }
}

/// Takes the profiles in the card's directory `dir`. Whoever holds the card owns the board.
pub fn from_card(dir: &Path) {
    for found in find(dir) {
        let _lock = profiles::lock();
        let text = match read(&found.path).and_then(|bytes| found.store(&bytes)) {
            Ok(profile) => {
                // Any PC could read the password there, and the next boot would undo a later release.
                if let Err(error) = skep_base::disk::wipe(&found.path) {
                    log::warn!("{error}");
                }
                connect(&profile)
            }
            Err(reason) => format!(
                "The board has refused the profile: {reason}. Its file and any password in it are still on this card."
            ),
        };
        log::warn!("{}: {text}", found.path.display());
        let text = text + "\r\n";
        if fs::read_to_string(found.result_path()).ok().as_ref() != Some(&text) {
            let _ = write_synced(&found.result_path(), text.as_bytes());
        }
    }
}

/// Returns whether no gateway responds within half a minute.
pub fn is_offline() -> bool {
    !(0..ONLINE_LOOKS_MAX).any(|_| {
        std::thread::sleep(ONLINE_LOOK_INTERVAL);
        gateway::any_responds()
    })
}

/// Returns the keys that [`keep_keys`] has stored in `dir`.
pub fn keys(dir: &Path) -> Vec<PublicKey> {
    let text = fs::read_to_string(dir.join(KEYS_FILE)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Stores the fleet's keys, because a board that is offline cannot get them from its leader.
///
/// # Errors
/// The file cannot be written.
pub fn keep_keys(dir: &Path, keys: &[PublicKey]) -> Result<(), String> {
    let lines: Vec<_> = keys.iter().map(ToString::to_string).collect();
    let text = lines.join("\n");
    let path = dir.join(KEYS_FILE);
    if fs::read_to_string(&path).unwrap_or_default() == text {
        return Ok(());
    }
    write_synced(&path, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_found_as_any_pc_names_them_and_make_no_provisioning_directory() {
        let dir = tempfile::tempdir().unwrap();
        for name in [
            "UP.NMCONNECTION",
            "a.nmconnection.TXT",
            "._a.nmconnection",
            "b.result.txt",
        ] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let mut names: Vec<_> = find(dir.path())
            .into_iter()
            .map(|found| found.name)
            .collect();
        names.sort();
        assert_eq!(names, ["UP", "a"]);
        assert!(is_only_for_repairs(dir.path()));
        fs::write(dir.path().join("join-token"), "").unwrap();
        assert!(!is_only_for_repairs(dir.path()));
    }
}
