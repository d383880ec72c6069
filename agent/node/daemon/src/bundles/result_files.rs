//! The file beside a bundle that has the outcome of its rollout: `app.skep.done` or
//! `app.skep.failed`.
//!
//! Invariant: a result holds only for one content in one swarm. A stick can come back with a new
//! bundle under an old name, or with a bundle that was superseded long ago.

use super::Outcome;
use rustix::fs::{Access, access};
use skep_bundle::marker::{self, IN_SWARM, Marker};
use skep_images::bundle::Bundle;
use skep_model::ClusterId;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

const DONE: &str = "done";
const FAILED: &str = "failed";
/// Maximum number of headings in one result file. The oldest are dropped.
const HEADINGS_MAX: usize = 200;
/// Maximum bytes read from a result file. This is enough for all headings.
const HEADINGS_BYTES_MAX: u64 = 64 << 10;

/// Reads and writes the result files of bundle deployments.
#[derive(Clone)]
pub(super) struct ResultFiles {
    /// The fallback directory for result files that cannot be written beside their bundle.
    pub(super) fallback_dir: PathBuf,
    pub(super) swarm: ClusterId,
}

impl ResultFiles {
    /// Returns whether a result file exists for this bundle's content in this swarm.
    pub(super) fn has_result(&self, bundle: &Path) -> bool {
        let bases = self.base_paths(bundle);
        let files: Vec<PathBuf> = bases.iter().flat_map(|base| result_files(base)).collect();
        if files.is_empty() {
            return false;
        }
        let heading = self.heading(bundle);
        files.iter().any(|path| {
            let headings = read_headings(path);
            // Older agents wrote no headings. Their result holds until the bundle changes.
            headings.contains(&heading) || headings.is_empty() && is_newer(path, bundle)
        })
    }

    pub(super) fn has_failed(&self, bundle: &Path) -> bool {
        let bases = self.base_paths(bundle);
        bases.iter().any(|base| with_suffix(base, FAILED).is_file())
    }

    pub(super) fn heading(&self, bundle: &Path) -> String {
        heading_for(bundle, &self.swarm)
    }

    pub(super) fn record(&self, bundle: &Path, heading: &str, outcome: &Outcome) {
        let [beside, fallback_dir] = self.base_paths(bundle);
        let id = heading.split(IN_SWARM).next();
        // Keep other swarms' headings for this bundle, because the stick may return to them.
        let is_same = |old: &str| old.split(IN_SWARM).next() == id;
        let written = write_result(&beside, heading, outcome, is_same).or_else(|_| {
            fs::create_dir_all(&self.fallback_dir)?;
            // Keep all headings: here, bundles from different sticks share one name.
            write_result(&fallback_dir, heading, outcome, |_| true)
        });
        if let Err(e) = written {
            log::warn!(
                "failed to write the result file for {}: {e}",
                bundle.display()
            );
        }
    }

    /// Returns the marker that records the bundle in the swarm, or `None` if the bundle's directory
    /// is writable and can hold the result file.
    pub(super) fn marker(&self, bundle: &Path) -> Option<Marker> {
        if access(bundle.parent()?, Access::WRITE_OK).is_ok() {
            return None;
        }
        Some(Marker::new(
            &super::file_name(bundle),
            &self.heading(bundle),
        ))
    }

    /// Returns the base paths for result files: the bundle's path, and its name in the fallback
    /// directory.
    fn base_paths(&self, bundle: &Path) -> [PathBuf; 2] {
        let fallback_dir = self
            .fallback_dir
            .join(bundle.file_name().unwrap_or_default());
        [bundle.to_owned(), fallback_dir]
    }
}

/// Returns the heading line for a result file: the bundle's digest and the cluster ID.
pub(super) fn heading_for(bundle: &Path, swarm: &ClusterId) -> String {
    let digest = Bundle::open(bundle, &[]).and_then(|bundle| bundle.digest());
    let id = match digest {
        Ok(digest) => digest.to_string(),
        // Identify an unreadable bundle by its size: a truncated one may be completed later.
        Err(_) => {
            let size = fs::metadata(bundle).map_or(0, |id| id.len());
            format!("{size} bytes")
        }
    };
    marker::heading(&id, swarm)
}

/// Returns whether a `.done` file beside the bundle has this heading.
pub(super) fn has_done_file(bundle: &Path, heading: &str) -> bool {
    let done = with_suffix(bundle, DONE);
    result_files(bundle).contains(&done) && read_headings(&done).iter().any(|line| line == heading)
}

/// Returns the existing result files for a base path.
fn result_files(base: &Path) -> Vec<PathBuf> {
    let mut files = [DONE, FAILED]
        .map(|extension| with_suffix(base, extension))
        .to_vec();
    // Accept only regular files: an untrusted stick may hold anything under these names.
    files.retain(|path| fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file()));
    files
}

/// Writes a result file that replaces any previous one. Keeps the old headings for which `retain`
/// returns true.
pub(super) fn write_result(
    base: &Path,
    heading: &str,
    outcome: &Outcome,
    retain: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut all = vec![heading.to_owned()];
    for path in result_files(base) {
        let old = read_headings(&path).into_iter();
        all.extend(old.filter(|old| old != heading && retain(old)));
    }
    all.truncate(HEADINGS_MAX);
    for extension in [DONE, FAILED] {
        // Remove first: a symlink with this name could point outside the directory.
        let _ = fs::remove_file(with_suffix(base, extension));
    }
    let (extension, text) = match outcome {
        Ok(text) => (DONE, text),
        Err(text) => (FAILED, text),
    };
    let text = format!("{}\n\n{}\n", all.join("\n"), text.trim_end());
    let mut file = fs::File::create_new(with_suffix(base, extension))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Reads the leading lines of a result file, one per bundle and swarm that it applies to.
fn read_headings(path: &Path) -> Vec<String> {
    let mut start = Vec::new();
    let file = fs::File::open(path);
    let read = file.and_then(|file| file.take(HEADINGS_BYTES_MAX).read_to_end(&mut start));
    if read.is_err() {
        return Vec::new();
    }
    let start = String::from_utf8_lossy(&start);
    let lines = start.lines().take_while(|line| line.contains(IN_SWARM));
    lines.map(str::to_owned).collect()
}

/// Returns whether the bundle is unmodified since the result file `result_file` was written.
fn is_newer(result_file: &Path, bundle: &Path) -> bool {
    let changed = |path: &Path| {
        fs::metadata(path)
            .and_then(|metadata| metadata.modified())
            .ok()
    };
    changed(result_file) >= changed(bundle)
}

/// `app.skep` → `app.skep.done`.
fn with_suffix(bundle: &Path, extension: &str) -> PathBuf {
    let mut name = bundle.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    /// A temporary directory that stands in for a USB stick. It is removed on drop.
    struct Stick {
        path: PathBuf,
    }

    impl Stick {
        fn new(name: &str) -> Self {
            let dir = format!("skep-stick-{name}-{}", std::process::id());
            let dir = std::env::temp_dir().join(dir);
            fs::create_dir(&dir).unwrap();
            Self { path: dir }
        }

        fn results(&self, swarm: &str) -> ResultFiles {
            ResultFiles {
                fallback_dir: self.path.join("own"),
                swarm: swarm.into(),
            }
        }

        /// Writes an invalid bundle, which is identified by its size.
        fn write_bundle(&self, content: &str) -> PathBuf {
            let bundle = self.path.join("app.skep");
            fs::write(&bundle, content).unwrap();
            bundle
        }
    }

    impl Drop for Stick {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.path);
        }
    }

    fn deploy(results: &ResultFiles, bundle: &Path) {
        assert!(!results.has_result(bundle));
        results.record(bundle, &results.heading(bundle), &Ok("done\n".into()));
        assert!(results.has_result(bundle));
    }

    #[test]
    fn a_stick_returning_from_another_swarm_is_not_redeployed() {
        let stick = Stick::new("round");
        let here = stick.results("here");
        let there = stick.results("there");
        let bundle = stick.write_bundle("1");
        deploy(&here, &bundle);
        deploy(&there, &bundle);
        assert!(here.has_result(&bundle));
        // Replacing the bundle and then restoring it is deliberate, so both are deployed.
        for content in ["22", "1"] {
            deploy(&here, &stick.write_bundle(content));
        }
        assert!(!there.has_result(&bundle));
    }

    #[test]
    fn distinguishes_same_named_bundles_on_read_only_sticks() {
        let stick = Stick::new("read-only");
        let here = stick.results("here");
        // A directory with the result file's name makes the write fail.
        fs::create_dir(with_suffix(&stick.write_bundle("1"), DONE)).unwrap();
        for content in ["1", "22"] {
            deploy(&here, &stick.write_bundle(content));
        }
        assert!(here.has_result(&stick.write_bundle("1")));
    }

    #[test]
    fn result_file_without_headings_holds_until_the_bundle_changes() {
        let stick = Stick::new("older");
        let here = stick.results("here");
        let bundle = stick.write_bundle("1");
        fs::write(with_suffix(&bundle, DONE), "Creating service app_web\n").unwrap();
        assert!(here.has_result(&bundle));
        let file = fs::File::options().write(true).open(&bundle).unwrap();
        let later = SystemTime::now() + Duration::from_secs(60);
        file.set_modified(later).unwrap();
        deploy(&here, &bundle);
    }
}
