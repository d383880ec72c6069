//! The release packages of the binary under test.

use crate::program::run_with_timeout;
use crate::{root, skep};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Limit for compressing an unoptimised binary twice on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The files that `cross/package` wrote.
pub struct Packages {
    /// The Debian package.
    pub deb: PathBuf,
    /// The release archive.
    pub archive: PathBuf,
}

impl Packages {
    /// Packs the binary under test into `dir/dist`.
    ///
    /// # Panics
    /// If `cross/package` fails.
    pub fn build(dir: &Path) -> Self {
        Self::of(&skep(), dir)
    }

    /// Packs another binary into `dir/dist`.
    ///
    /// # Panics
    /// If `cross/package` fails.
    pub fn of(binary: &Path, dir: &Path) -> Self {
        let mut package = Command::new(root().join("cross/package"));
        package.env("SKEP_BIN", binary);
        package.env("SKEP_DIST", dir.join("dist"));
        let output = run_with_timeout(TIMEOUT, &mut package);
        let find = |suffix: &str| {
            let path = output.ok().lines().find(|line| line.ends_with(suffix));
            PathBuf::from(path.expect("cross/package prints its files"))
        };
        Self {
            deb: find(".deb"),
            archive: find(".tar.gz"),
        }
    }
}
