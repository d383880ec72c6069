//! Tests which secrets are readable on disk, with and without autolock.

use super::*;
use crate::identity::node_id;
use skep_base::error::Kind;
use skep_model::NodeId;
use std::os::unix::fs::PermissionsExt;

struct TempDir {
    path: PathBuf,
}

impl TempDir {
    fn new(name: &str) -> Self {
        let name = format!("skep-vault-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("temporary directory");
        Self { path }
    }

    fn open(&self) -> Vault {
        Vault::open(&self.path).expect("opens")
    }

    fn has(&self, file: &str) -> bool {
        self.path.join(file).exists()
    }

    /// Returns whether any file contains `secret`, as raw bytes or as a JSON array.
    fn leaks(&self, secret: &[u8]) -> bool {
        let json = serde_json::to_vec(secret).expect("JSON");
        let json = &json[1..json.len() - 1];
        let has = |haystack: &[u8], needle: &[u8]| {
            haystack
                .windows(needle.len())
                .any(|window| window == needle)
        };
        let files = fs::read_dir(&self.path).expect("lists");
        files.into_iter().any(|file| {
            let bytes = fs::read(file.expect("a file").path()).expect("reads");
            has(&bytes, secret) || has(&bytes, json)
        })
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn locked_at(number: u8, version: u64) -> Lock {
    let key = Some(unlock_key(number));
    Lock { key, version }
}

fn unlock_key(number: u8) -> UnlockKey {
    UnlockKey::new([number; 32])
}

fn unlocked_at(version: u64) -> Lock {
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
    let one = TempDir::new("a");
    let other = TempDir::new("b");
    let first = one.open();
    let again = one.open();
    assert_eq!(keys(&first), keys(&again));
    assert_eq!(node(&first), node(&again));
    for file in [SECRETS_FILE, KEY_FILE] {
        let mode = fs::metadata(one.path.join(file)).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
    }
    assert!(keys(&other.open()) != keys(&first));
    assert!(
        one.leaks(keys(&first).now.bytes()),
        "the search must find a plaintext key"
    );
}

#[test]
fn a_locked_vault_reveals_no_secret_without_the_unlock_key() {
    let dir = TempDir::new("locked");
    let mut vault = dir.open();
    let name = node(&vault);
    let before = keys(&vault).now;
    let pem = vault.node_key().unwrap().to_pem();
    let secret = pem.lines().nth(1).unwrap().as_bytes();
    assert!(dir.leaks(secret));
    let fresh = vault
        .apply_autolock(&locked_at(1, 5))
        .unwrap()
        .expect("another key");
    assert!(fresh != before);
    assert_eq!(keys(&vault).before, std::slice::from_ref(&before));
    for secret in [secret, fresh.bytes(), before.bytes(), &[1; 32]] {
        assert!(!dir.leaks(secret));
    }
    assert!(!dir.has(KEY_FILE));

    let mut reopened = dir.open();
    assert!(reopened.node_key().is_none() && reopened.log_keys().is_none());
    assert_eq!(
        reopened.apply_autolock(&locked_at(2, 9)).unwrap(),
        None,
        "the vault is locked"
    );
    let error = reopened.unlock(&unlock_key(2)).unwrap_err();
    assert_eq!(error.kind, Kind::Unauthorized);
    assert!(reopened.node_key().is_none());
    reopened.unlock(&unlock_key(1)).unwrap();
    assert_eq!(node(&reopened), name);
    assert_eq!(keys(&reopened), keys(&vault));
    // Once the log is re-encrypted, the previously exposed key is dropped.
    reopened.drop_old_log_keys(&before).unwrap();
    assert_eq!(
        keys(&reopened).before.len(),
        1,
        "rekeying to an older key must drop nothing"
    );
    reopened.drop_old_log_keys(&fresh).unwrap();
    let mut again = dir.open();
    again.unlock(&unlock_key(1)).unwrap();
    assert_eq!(keys(&again), fresh.into());
}

#[test]
fn the_latest_change_wins() {
    let dir = TempDir::new("latest");
    let mut vault = dir.open();
    let name = node(&vault);
    vault.apply_autolock(&locked_at(1, 5)).unwrap();
    assert_eq!(
        vault.apply_autolock(&unlocked_at(4)).unwrap(),
        None,
        "older"
    );
    assert_eq!(
        vault.apply_autolock(&locked_at(1, 6)).unwrap(),
        None,
        "the same"
    );
    assert!(dir.open().unlock(&unlock_key(1)).is_ok());
    assert!(vault.apply_autolock(&locked_at(2, 7)).unwrap().is_some());
    assert!(dir.open().unlock(&unlock_key(1)).is_err(), "the old key");
    let mut reopened = dir.open();
    reopened.unlock(&unlock_key(2)).unwrap();
    assert_eq!(keys(&reopened).before.len(), 2);
    assert_eq!(
        reopened.apply_autolock(&locked_at(1, 5)).unwrap(),
        None,
        "a log that is behind"
    );
    assert_eq!(reopened.apply_autolock(&unlocked_at(8)).unwrap(), None);
    let open = dir.open();
    assert_eq!((node(&open), keys(&open)), (name, keys(&reopened)));
    // Versions restart from zero for another cluster.
    let mut open = dir.open();
    assert_eq!(open.apply_autolock(&locked_at(3, 2)).unwrap(), None);
    open.apply_autolock(&unlocked_at(0)).unwrap();
    assert!(
        dir.open()
            .apply_autolock(&locked_at(3, 2))
            .unwrap()
            .is_some()
    );
}

#[test]
fn nothing_is_written_when_nothing_changes() {
    let dir = TempDir::new("quiet");
    let mut vault = dir.open();
    let written = || {
        fs::metadata(dir.path.join(SECRETS_FILE))
            .unwrap()
            .modified()
            .unwrap()
    };
    let before = written();
    for lock in [
        unlocked_at(1),
        unlocked_at(0),
        unlocked_at(1),
        unlocked_at(9),
    ] {
        assert_eq!(vault.apply_autolock(&lock).unwrap(), None);
    }
    vault.drop_old_log_keys(&keys(&vault).now).unwrap();
    assert_eq!(written(), before);
}

#[test]
fn survives_a_power_failure_between_writing_the_two_files() {
    let dir = TempDir::new("cut");
    let mut vault = dir.open();
    let name = node(&vault);
    let plain = fs::read(dir.path.join(KEY_FILE)).unwrap();
    vault.apply_autolock(&locked_at(1, 5)).unwrap();
    // A crash during a change can leave the plaintext key beside a locked `seal`, which wins.
    fs::write(dir.path.join(KEY_FILE), &plain).unwrap();
    let mut reopened = dir.open();
    assert!(reopened.node_key().is_none() && !dir.has(KEY_FILE));
    reopened.unlock(&unlock_key(1)).unwrap();
    assert_eq!(node(&reopened), name);
    // A truncated file is restored from its copy, which is locked too.
    let sealed = fs::read(dir.path.join(SECRETS_FILE)).unwrap();
    fs::write(dir.path.join(SECRETS_FILE), &sealed[..sealed.len() / 2]).unwrap();
    dir.open().unlock(&unlock_key(1)).unwrap();
}

#[test]
fn discarding_locked_keys_changes_the_node_id() {
    let dir = TempDir::new("forget");
    let mut vault = dir.open();
    let name = node(&vault);
    vault.apply_autolock(&locked_at(1, 5)).unwrap();
    let mut reopened = dir.open();
    reopened.reset().unwrap();
    assert!(node(&reopened) != name);
    let open = dir.open();
    assert_eq!(
        (node(&open), keys(&open)),
        (node(&reopened), keys(&reopened))
    );
}
