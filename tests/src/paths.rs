//! Paths of the repository, build outputs and programs under test.

use crate::needs;
use std::env;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The repository's root.
pub fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests).to_path_buf()
}

/// Returns the cargo target directory.
pub fn target() -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Returns a release binary built by `cross/build`, for example `dist("aarch64")`.
///
/// # Panics
/// If it has not been built.
pub fn dist(name: &str) -> PathBuf {
    built_binary("dist", "", name)
}

/// Returns an unoptimized binary built by `cross/build --quick`.
///
/// # Panics
/// If it has not been built.
pub fn quick_build(name: &str) -> PathBuf {
    built_binary("dist/quick", "--quick ", name)
}

fn built_binary(dir: &str, flag: &str, name: &str) -> PathBuf {
    let path = target().join(dir).join(format!("skep-{name}"));
    let shown = path.display();
    assert!(
        path.exists(),
        "{shown} is missing: run cross/build {flag}{name}"
    );
    path
}

/// The skep binary under test: `SKEP_BIN`, or what `cross/build --quick` made for
/// this machine.
///
/// # Panics
/// When there is none.
pub fn skep() -> PathBuf {
    env::var_os("SKEP_BIN").map_or_else(|| quick_build(env::consts::ARCH), PathBuf::from)
}

/// Returns `SKEP_NEXT_BIN`, the binary that `tests/run` builds with the feature `next` to imitate a
/// future version.
///
/// # Panics
/// If the variable is not set.
pub fn skep_next() -> PathBuf {
    let path = env::var_os("SKEP_NEXT_BIN").map(PathBuf::from);
    path.expect("SKEP_NEXT_BIN names no binary: tests/run makes one, or cargo build -p skep --features next")
}

/// Returns `SKEP_RELEASED_BIN`, the binary of the commit in `tests/compat/released/commits.txt`.
///
/// # Panics
/// If the variable is not set.
pub fn skep_released() -> PathBuf {
    let path = env::var_os("SKEP_RELEASED_BIN").map(PathBuf::from);
    path.expect("SKEP_RELEASED_BIN names no binary: run this test with tests/run, which builds it")
}

/// The real docker client, the first in PATH.
pub fn docker() -> PathBuf {
    PathBuf::from("docker")
}

/// Returns a path among the tools that `tests/run` installs below the target directory.
///
/// # Panics
/// If it does not exist.
pub fn tool(relative: &str) -> PathBuf {
    let path = target().join("tools").join(relative);
    let shown = path.display();
    assert!(
        path.exists(),
        "{shown} is missing: run this test with tests/run"
    );
    path
}

/// Returns the archive of a sample image for this machine. See `cross/samples`.
///
/// # Panics
/// If it has not been made.
#[track_caller]
pub fn sample(name: &str) -> PathBuf {
    needs::check_sample(name, "samples");
    let arch = match env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    sample_archive(name, arch)
}

/// Like `sample`, for the given Debian architecture name.
///
/// # Panics
/// If it has not been made.
#[track_caller]
pub fn sample_for(name: &str, arch: &str) -> PathBuf {
    needs::check_sample(name, &format!("samples:{arch}"));
    sample_archive(name, arch)
}

fn sample_archive(name: &str, arch: &str) -> PathBuf {
    let path = target().join(format!("samples/{name}-{arch}.tar"));
    let shown = path.display();
    assert!(
        path.exists(),
        "{shown} is missing: run cross/samples --arch {arch} {name}"
    );
    path
}

/// Counts the files below `dir` that were modified after `since`. This includes files that
/// containers wrote there.
pub fn count_modified_since(dir: &Path, since: SystemTime) -> usize {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    let count = |entry: std::fs::DirEntry| {
        let Ok(metadata) = std::fs::symlink_metadata(entry.path()) else {
            return 0;
        };
        if metadata.is_dir() {
            return count_modified_since(&entry.path(), since);
        }
        usize::from(metadata.modified().is_ok_and(|at| at > since))
    };
    entries.flatten().map(count).sum()
}

/// Returns the most bytes that the released binary for aarch64 may have.
///
/// # Panics
/// If `cross/size-budget.txt` has no number.
pub fn size_budget() -> u64 {
    let text = std::fs::read_to_string(root().join("cross/size-budget.txt"));
    let text = text.expect("the size budget can be read");
    text.trim().parse().expect("the size budget is a number")
}
