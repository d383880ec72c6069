//! Classifies libcontainer's errors and words them as Docker does.
//!
//! This is the one place where the shim matches error text, because libcontainer offers nothing
//! else. Mounts and sysctls fail in the container's init process, which sends its error to the
//! parent as a string (`ChannelError::ExecError`). `CreateContainerError` then hides even that
//! variant in a private field.

use super::host_info;
use super::log_capture::CapturedLog;
use crate::failure::start_failure;
use crate::protocol::StartFailure;
use libcontainer::error::LibcontainerError;
use libcontainer::syscall::linux::{MountOption, MountRecursive};
use skep_model::HostConfig;
use std::str::FromStr;

/// An error of libcontainer, classified.
pub(super) struct RuntimeError {
    step: Step,
    /// Docker's exit code.
    exit_code: i32,
    reason: String,
}

/// The step of the creation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Opening a file in `/proc`, as for a sysctl.
    Procfs,
    /// Preparing the root file system, which includes all mounts.
    Rootfs,
    Other,
}

impl RuntimeError {
    pub(super) fn new(error: &LibcontainerError) -> Self {
        Self::classify(error_chain(error))
    }

    /// Like `new`, but adds the root cause from libcontainer's log.
    pub(super) fn with_log(error: &LibcontainerError, log: &CapturedLog) -> Self {
        Self::classify(log.explain(error_chain(error)))
    }

    fn classify(reason: String) -> Self {
        let step = if reason.contains("subpath in procfs") {
            Step::Procfs
        } else if reason.contains("rootfs") {
            Step::Rootfs
        } else {
            Step::Other
        };
        // dockerd derives the exit code from runc's text in the same way.
        let lower = reason.to_lowercase();
        let mentions = |texts: [&str; 2]| texts.iter().any(|text| lower.contains(text));
        let exit_code = if mentions(["no such file", "executable file not found"]) {
            127
        } else if mentions(["permission denied", "not a directory"]) {
            126
        } else {
            128
        };
        Self {
            step,
            exit_code,
            reason,
        }
    }

    pub(super) fn failure(&self, is_exec: bool) -> StartFailure {
        start_failure(is_exec, self.exit_code, &self.reason)
    }

    /// Explains a failed creation. libcontainer does not report which mount or sysctl failed, so
    /// this checks `host` for the common mistakes.
    pub(super) fn create_failure(&self, host: &HostConfig) -> StartFailure {
        let explained = match self.step {
            Step::Procfs => host_info::unknown_sysctl(host).map(|file| {
                let reason = format!("open {}: no such file or directory", file.display());
                start_failure(false, 127, &reason)
            }),
            Step::Rootfs => unknown_tmpfs_option(host).map(|(target, option)| {
                let reason = format!("invalid tmpfs option \"{option}\" for {target}");
                start_failure(false, 128, &reason)
            }),
            Step::Other => None,
        };
        explained.unwrap_or_else(|| self.failure(false))
    }
}

/// Returns the target and the option of the first tmpfs that has an unknown mount flag.
fn unknown_tmpfs_option(host: &HostConfig) -> Option<(&str, &str)> {
    // The kernel's tmpfs options that take no value.
    const KNOWN: [&str; 4] = ["", "noswap", "inode32", "inode64"];
    let is_unknown = |option: &&str| {
        let is_flag =
            MountOption::from_str(option).is_ok() || MountRecursive::from_str(option).is_ok();
        !is_flag && !option.contains('=') && !KNOWN.contains(option)
    };
    host.tmpfs
        .iter()
        .find_map(|(target, options)| Some((target.as_str(), options.split(',').find(is_unknown)?)))
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = inner.source();
    }
    text
}
