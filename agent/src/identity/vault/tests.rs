//! Tests which secrets are readable on disk, with and without autolock.

use super::super::node_id;
use super::*;
use crate::error::Kind;
use skep_control::model::NodeId;
use std::os::unix::fs::PermissionsExt;

struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let name = format!("skep-vault-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("temporary folder");
        Self(path)
    }

    fn open(&self) -> Vault {
        Vault::open(&self.0).expect("opens")
    }

    fn has(&self, file: &str) -> bool {
        self.0.join(file).exists()
    }

    /// Returns whether any file contains `secret`, as raw bytes or as a JSON array.
    fn tells(&self, secret: &[u8]) -> bool {
        let json = serde_json::to_vec(secret).expect("JSON");
        let json = &json[1..json.len() - 1];
        let has = |all: &[u8], some: &[u8]| all.windows(some.len()).any(|of| of == some);
        let files = fs::read_dir(&self.0).expect("lists");
        files.into_iter().any(|file| {
            let bytes = fs::read(file.expect("a file").path()).expect("reads");
            has(&bytes, secret) || has(&bytes, json)
        })
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn under(number: u8, version: u64) -> Lock {
    let key = Some(unlock(number));
    Lock { key, version }
}

fn unlock(number: u8) -> UnlockKey {
    UnlockKey::new([number; 32])
}

fn open_at(version: u64) -> Lock {
    Lock { key: None, version }
}

fn node(vault: &Vault) -> NodeId {
    node_id(vault.node_key().expect("open").public())
}

fn keys(vault: &Vault) -> LogKeys {
    vault.log_keys().expect("open").clone()
}

#[test]
fn keys_are_generated_once_with_mode_0600() {
    let (one, other) = (Folder::new("a"), Folder::new("b"));
    let first = one.open();
    let again = one.open();
    assert_eq!(keys(&first), keys(&again));
    assert_eq!(node(&first), node(&again));
    for file in [SEAL, KEY] {
        let mode = fs::metadata(one.0.join(file)).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
    }
    assert!(keys(&other.open()) != keys(&first));
    assert!(
        one.tells(keys(&first).now.bytes()),
        "it looks where it should"
    );
}

#[test]
fn a_locked_vault_reveals_no_secret_without_the_unlock_key() {
    let folder = Folder::new("locked");
    let mut vault = folder.open();
    let (name, before) = (node(&vault), keys(&vault).now);
    let pem = vault.node_key().unwrap().to_pem();
    let secret = pem.lines().nth(1).unwrap().as_bytes();
    assert!(folder.tells(secret));
    let fresh = vault.obey(&under(1, 5)).unwrap().expect("another key");
    assert!(fresh != before);
    assert_eq!(keys(&vault).before, std::slice::from_ref(&before));
    for secret in [secret, fresh.bytes(), before.bytes(), &[1; 32]] {
        assert!(!folder.tells(secret));
    }
    assert!(!folder.has(KEY));

    let mut found = folder.open();
    assert!(found.node_key().is_none() && found.log_keys().is_none());
    assert_eq!(found.obey(&under(2, 9)).unwrap(), None, "it cannot");
    let refused = found.unlock(&unlock(2)).unwrap_err();
    assert_eq!(refused.kind, Kind::Unauthorized);
    assert!(found.node_key().is_none());
    found.unlock(&unlock(1)).unwrap();
    assert_eq!(node(&found), name);
    assert_eq!(keys(&found), keys(&vault));
    // Once the log is re-encrypted, the previously exposed key is dropped.
    found.rekeyed(&before).unwrap();
    assert_eq!(keys(&found).before.len(), 1, "that was an older one");
    found.rekeyed(&fresh).unwrap();
    let mut again = folder.open();
    again.unlock(&unlock(1)).unwrap();
    assert_eq!(keys(&again), fresh.into());
}

#[test]
fn the_latest_change_wins() {
    let folder = Folder::new("latest");
    let mut vault = folder.open();
    let name = node(&vault);
    vault.obey(&under(1, 5)).unwrap();
    assert_eq!(vault.obey(&open_at(4)).unwrap(), None, "older");
    assert_eq!(vault.obey(&under(1, 6)).unwrap(), None, "the same");
    assert!(folder.open().unlock(&unlock(1)).is_ok());
    assert!(vault.obey(&under(2, 7)).unwrap().is_some());
    assert!(folder.open().unlock(&unlock(1)).is_err(), "the old key");
    let mut found = folder.open();
    found.unlock(&unlock(2)).unwrap();
    assert_eq!(keys(&found).before.len(), 2);
    assert_eq!(
        found.obey(&under(1, 5)).unwrap(),
        None,
        "a log that is behind"
    );
    assert_eq!(found.obey(&open_at(8)).unwrap(), None);
    let open = folder.open();
    assert_eq!((node(&open), keys(&open)), (name, keys(&found)));
    // Versions restart from zero for another cluster.
    let mut open = folder.open();
    assert_eq!(open.obey(&under(3, 2)).unwrap(), None);
    open.obey(&open_at(0)).unwrap();
    assert!(folder.open().obey(&under(3, 2)).unwrap().is_some());
}

#[test]
fn nothing_is_written_when_nothing_changes() {
    let folder = Folder::new("quiet");
    let mut vault = folder.open();
    let written = || {
        fs::metadata(folder.0.join(SEAL))
            .unwrap()
            .modified()
            .unwrap()
    };
    let before = written();
    for lock in [open_at(1), open_at(0), open_at(1), open_at(9)] {
        assert_eq!(vault.obey(&lock).unwrap(), None);
    }
    vault.rekeyed(&keys(&vault).now).unwrap();
    assert_eq!(written(), before);
}

#[test]
fn survives_a_power_failure_between_writing_the_two_files() {
    let folder = Folder::new("cut");
    let mut vault = folder.open();
    let name = node(&vault);
    let plain = fs::read(folder.0.join(KEY)).unwrap();
    vault.obey(&under(1, 5)).unwrap();
    // A crash during a change can leave the plaintext key beside a locked `seal`, which wins.
    fs::write(folder.0.join(KEY), &plain).unwrap();
    let mut found = folder.open();
    assert!(found.node_key().is_none() && !folder.has(KEY));
    found.unlock(&unlock(1)).unwrap();
    assert_eq!(node(&found), name);
    // A truncated file is reported as corrupt, and not as a wrong key.
    let sealed = fs::read(folder.0.join(SEAL)).unwrap();
    fs::write(folder.0.join(SEAL), &sealed[..sealed.len() / 2]).unwrap();
    assert!(Vault::open(&folder.0).is_err());
}

#[test]
fn discarding_locked_keys_changes_the_node_id() {
    let folder = Folder::new("forget");
    let mut vault = folder.open();
    let name = node(&vault);
    vault.obey(&under(1, 5)).unwrap();
    let mut found = folder.open();
    found.forget().unwrap();
    assert!(node(&found) != name);
    let open = folder.open();
    assert_eq!((node(&open), keys(&open)), (node(&found), keys(&found)));
}
