//! Refuses a trial whose supervisor is below the version floor.
//!
//! An older leader drives its own upgrade, and knows no floor. If the trial failed later, the
//! supervisor's binary would run again, on files that it may misread. So the new binary ends first.
//!
//! Only the supervisor counts. The installed binary and the shims may be older, because the first only
//! launches the current binary, and the protocol of the others is frozen.

use skep_base::disk::io_error;
use skep_base::error::{Error, Result};
use skep_units::Version;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The caller must not have written anything yet. Blocks.
pub(super) fn check_supervisor() -> Result<()> {
    // This link also works if a package has replaced the supervisor's file.
    check(&PathBuf::from(format!("/proc/{}/exe", parent_id())))
}

fn check(binary: &Path) -> Result<()> {
    let version = version_of(binary).map_err(|e| e.context("the previous binary's version"))?;
    version.check_floor().map_err(|too_old| {
        Error::conflict(format!(
            "this node has run {too_old}: first upgrade it to {}",
            Version::FLOOR
        ))
    })
}

/// Every version prints `skep version NUMBER`.
fn version_of(binary: &Path) -> Result<Version> {
    let output = Command::new(binary).arg0("skep").arg("--version").output();
    let output = output.map_err(|e| io_error("run", binary, &e))?;
    let text = str::from_utf8(&output.stdout).unwrap_or_default();
    let number = text.strip_prefix("skep version ");
    number.and_then(Version::parse).ok_or_else(|| {
        Error::internal(format!(
            "{} --version has printed {text:?} ({})",
            binary.display(),
            output.status
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_supervisor_that_names_a_version_from_the_floor_on_passes() {
        let dir = std::env::temp_dir().join(format!("skep-floor-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        for (name, line, refusal) in [
            (
                "old",
                "skep version 0.4.0",
                Some("first upgrade it to 0.5.0"),
            ),
            ("floor", "skep version 0.5.0", None),
            ("next", "skep version 0.6.0-next", None),
            ("mute", "", Some("--version has printed")),
        ] {
            // A child writes the file. A descriptor in this process could leak into another thread's
            // fork, and the kernel would then refuse to run the file.
            let script = format!("printf '#!/bin/sh\\necho {line}\\n' >{name}; chmod +x {name}");
            let written = Command::new("sh")
                .args(["-ec", &script])
                .current_dir(&dir)
                .status();
            assert!(written.unwrap().success());
            let message = check(&dir.join(name)).err().map(|error| error.message);
            assert_eq!(message.is_some(), refusal.is_some(), "{name}: {message:?}");
            if let Some((message, refusal)) = message.zip(refusal) {
                assert!(message.contains(refusal), "{message}");
            }
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
