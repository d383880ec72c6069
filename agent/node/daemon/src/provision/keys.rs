//! A fleet's key material: its creation, and its move from the card to the data directory.
//!
//! Invariant: a file is erased only when the record that holds its content is durable. The token
//! is erased last, so after a power cut it still shows that the other files are leftovers.

use super::problems::Topic;
use super::record::Stage;
use super::{FILE_BYTES_MAX, Shared};
use crate::host::info::{OVERLAY, filesystem_type};
use crate::swarm::Swarm;
use skep_base::disk::{self, io_error};
use skep_base::error::{Error, Result};
use skep_base::provision::{BACKUP_PASSPHRASE_FILE, FOUNDER_FILE, PASSPHRASE_FILE, TOKEN_FILE};
use skep_base::threads::unblock;
use skep_provision::flags::Flags;
use skep_provision::keys::{Card, Keys, hash, read_card};
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

/// Replaces a token's hash once the token is off the card. The user may then put it there again.
const ERASED: &str = "erased";

/// Moves the keys from the card into the record, and reports why if that fails. Returns them if
/// this node is in a swarm with their CA already.
pub(super) async fn import(shared: &Shared, flags: &Flags, swarm: &Swarm) -> Option<Keys> {
    let mut spare = None;
    if let Err(error) = try_import(shared, flags, swarm, &mut spare).await {
        shared.problems.set(Topic::Keys, error.message).await;
    }
    spare
}

async fn try_import(
    shared: &Shared,
    flags: &Flags,
    swarm: &Swarm,
    spare: &mut Option<Keys>,
) -> Result<()> {
    let dir = shared.dir.clone();
    let used = shared.progress.get().token_hash;
    let is_first = used.is_empty();
    let card = unblock(move || read_card(&dir, &used)).await?;
    let dir = shared.dir.display();
    let note_erasure = || shared.progress.update(|it| it.token_hash = ERASED.into());
    match card {
        Card::NoToken if is_first && swarm.enrolment().is_none() => {
            return Err(Error::invalid(format!(
                "{dir} has no file {TOKEN_FILE}, so this node joins no swarm: give each node its \
                 own fresh copy of the directory that \"skep fleet init\" wrote"
            )));
        }
        // Without settings, the whole directory may be missing.
        Card::NoToken if is_first || shared.settings.is_none() => return Ok(()),
        Card::NoToken => return note_erasure().await,
        Card::Used => {}
        Card::New(token, keys) => {
            let stage = match swarm.enrolment() {
                None => Stage::Enrol(keys),
                Some(it) if it.ca_digests.contains(&token.digest) => {
                    *spare = Some(keys);
                    Stage::Done
                }
                Some(_) => {
                    return Err(Error::conflict(format!(
                        "the keys in {dir} are unused, because this node is in another swarm: \
                         remove them, or run \"skep swarm leave\" and restart the agent"
                    )));
                }
            };
            let change = |it: &mut super::record::Record| {
                it.token_hash = hash(&token);
                it.stage = stage;
            };
            shared.progress.update(change).await?;
        }
    }
    let from = shared.dir.clone();
    let data_dir = flags.data_dir.clone();
    let erased = unblock(move || check_durable(&data_dir).and_then(|()| erase_all(&from))).await;
    erased.map_err(|e| e.context(format!("the fleet's keys stay readable in {dir}")))?;
    note_erasure().await
}

/// Makes sure that the data directory, which may be new, outlives a power cut.
pub(super) fn check_durable(data_dir: &Path) -> Result<()> {
    if filesystem_type(data_dir) == OVERLAY {
        let message = "the data directory is on overlayfs, which may not outlive a reboot";
        return Err(Error::internal(message));
    }
    let parent = data_dir.join("..");
    match disk::sync_dir(&parent) {
        // The parent of a mount point may be on a read-only file system that cannot be synced.
        Err(e)
            if !matches!(
                e.kind(),
                ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            Err(io_error("sync", &parent, &e))
        }
        _ => Ok(()),
    }
}

fn erase_all(dir: &Path) -> Result<()> {
    for name in [
        FOUNDER_FILE,
        PASSPHRASE_FILE,
        BACKUP_PASSPHRASE_FILE,
        TOKEN_FILE,
    ] {
        let path = dir.join(name);
        match erase(&path).and_then(|()| disk::sync_dir(dir)) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(io_error("erase", &path, &e)),
            _ => {}
        }
    }
    Ok(())
}

/// Overwrites a file in place and removes it. Removal alone leaves the content on a FAT partition.
/// The target of a symbolic link is not this directory's, so it stays.
pub(super) fn erase(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_file() {
        let mut file = fs::File::options().write(true).open(path)?;
        file.write_all(&vec![0; metadata.len().min(FILE_BYTES_MAX) as usize])?;
        file.sync_all()?;
    }
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_ca::JoinToken;
    use std::path::PathBuf;

    /// Writes a founder's key files as a Windows editor would save them.
    fn write_card(name: &str) -> (PathBuf, JoinToken) {
        let dir = std::env::temp_dir().join(format!("skep-card-{name}-{}", std::process::id()));
        fs::create_dir(&dir).unwrap();
        let keys = skep_ca::create_fleet_keys().unwrap();
        let token = format!("\u{feff}{}\r\n", keys.worker_token);
        fs::write(dir.join(TOKEN_FILE), token).unwrap();
        fs::write(
            dir.join(FOUNDER_FILE),
            keys.founder_pem.replace('\n', "\r\n"),
        )
        .unwrap();
        (dir, keys.worker_token.parse().unwrap())
    }

    #[test]
    fn every_state_of_an_interrupted_erasure_is_a_used_card() {
        let (dir, token) = write_card("cut");
        assert!(matches!(read_card(&dir, ""), Ok(Card::New(_, keys)) if keys.ca.is_some()));
        let is_used = || matches!(read_card(&dir, &hash(&token)), Ok(Card::Used));
        assert!(is_used());
        for name in [FOUNDER_FILE, TOKEN_FILE] {
            fs::write(dir.join(name), [0; 90]).unwrap();
            assert!(is_used());
        }
        erase_all(&dir).unwrap();
        assert!(matches!(read_card(&dir, ""), Ok(Card::NoToken)));
        fs::remove_dir(dir).unwrap();
    }

    #[test]
    fn erasing_overwrites_the_content() {
        let (dir, _) = write_card("zero");
        fs::hard_link(dir.join(FOUNDER_FILE), dir.join("blocks")).unwrap();
        erase_all(&dir).unwrap();
        let blocks = fs::read(dir.join("blocks")).unwrap();
        assert!(blocks.len() > 500 && blocks.iter().all(|byte| *byte == 0));
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_file_that_an_editor_has_renamed_is_named() {
        let (dir, _) = write_card("renamed");
        for (name, saved) in [
            (TOKEN_FILE, "join-token.txt"),
            (TOKEN_FILE, "Join_Token"),
            (FOUNDER_FILE, "founder.pem.TXT"),
        ] {
            fs::rename(dir.join(name), dir.join(saved)).unwrap();
            let error = read_card(&dir, "").err().unwrap();
            let advice = format!("{saved} is not read under that name: rename it to {name}");
            assert!(error.message.ends_with(&advice), "{error}");
            fs::rename(dir.join(saved), dir.join(name)).unwrap();
        }
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_files_of_two_fleets_do_not_mix() {
        let (dir, _) = write_card("mixed");
        let other = skep_ca::create_fleet_keys().unwrap();
        fs::write(dir.join(TOKEN_FILE), other.worker_token).unwrap();
        let error = read_card(&dir, "").err().unwrap();
        assert!(error.message.contains("another fleet"), "{error}");
        fs::remove_dir_all(dir).unwrap();
    }
}
