//! Fixtures that the unit tests of several crates need.

use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

/// Fails a test that needs root, so that it cannot pass without having run.
#[track_caller]
pub fn require_root() {
    let is_root = rustix::process::geteuid().is_root();
    assert!(is_root, "this test needs root: run it with sudo");
}

/// A self-signed certificate for 127.0.0.1 and its key, as PEM files that are deleted on drop.
pub struct SelfSigned {
    dir: TempDir,
}

impl SelfSigned {
    pub fn generate() -> Self {
        let files = Self {
            dir: TempDir::new().expect("failed to create a temporary directory"),
        };
        let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]);
        let generated = generated.expect("failed to generate a certificate");
        fs::write(files.cert(), generated.cert.pem()).expect("failed to write the certificate");
        fs::write(files.key(), generated.signing_key.serialize_pem())
            .expect("failed to write the key");
        files
    }

    pub fn cert(&self) -> PathBuf {
        self.dir.path().join("cert.pem")
    }

    pub fn key(&self) -> PathBuf {
        self.dir.path().join("key.pem")
    }
}
