//! The last steps before a container's process executes the user's program: resolve the program,
//! install the seccomp filter and drop the temporary capability.
//!
//! libcontainer calls this in the new process, inside all its namespaces and as the container's
//! user, so permission checks apply to that user. libcontainer's own seccomp support needs a C
//! library and is compiled out; it would only log a warning and start the container unconfined.

use super::error_pipe::ErrorPipeWriter;
use crate::failure::{os_error_text, start_failure};
use crate::sys;
use libcontainer::workload::{
    Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError,
};
use oci_spec::runtime::Spec;
use skep_oci::seccomp::Instruction;
use std::collections::HashMap;
use std::ffi::CString;
use std::path::PathBuf;

/// A libcontainer executor that starts the program under a seccomp filter.
#[derive(Clone)]
pub(super) struct SeccompExecutor {
    /// The seccomp filter. Empty means unconfined.
    pub(super) filter: Vec<Instruction>,
    /// Bit mask of the capabilities that the process keeps.
    pub(super) capabilities: u64,
    /// Whether CAP_SYS_ADMIN was added temporarily to install the seccomp filter.
    pub(super) has_temporary_caps: bool,
    pub(super) is_exec: bool,
    /// A working directory that did not exist yet when libcontainer changed directory.
    pub(super) deferred_cwd: Option<PathBuf>,
    pub(super) error_pipe: ErrorPipeWriter,
}

impl Executor for SeccompExecutor {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        match resolve_program(spec) {
            Ok(_) => Ok(()),
            Err((exit_code, reason)) => {
                let failure = start_failure(self.is_exec, exit_code, &reason);
                self.error_pipe.report_failure(&failure);
                Err(ExecutorValidationError::ArgValidationError(reason))
            }
        }
    }

    /// Does nothing: the environment is passed to `execve`, which preserves its order.
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let fail = |reason: String| {
            self.error_pipe
                .report_failure(&start_failure(self.is_exec, 128, &reason));
            ExecutorError::Other(reason)
        };
        if let Some(cwd) = &self.deferred_cwd {
            std::env::set_current_dir(cwd).map_err(|e| {
                fail(format!(
                    "chdir to cwd ({cwd:?}) failed: {}",
                    os_error_text(&e)
                ))
            })?;
        }
        let path = resolve_program(spec).map_err(|(_, reason)| fail(reason))?;
        let c_string =
            |s: &str| CString::new(s).map_err(|_| fail(format!("{s:?} has a zero byte")));
        let c_strings = |list: Vec<String>| {
            list.iter()
                .map(|s| c_string(s))
                .collect::<Result<Vec<_>, _>>()
        };
        let program = c_string(&path.to_string_lossy())?;
        let args = c_strings(args(spec))?;
        let env = c_strings(env(spec))?;
        sys::reset_signals();
        if !self.filter.is_empty() {
            sys::install_filter(&self.filter)
                .map_err(|e| fail(format!("error installing the seccomp filter: {e}")))?;
        }
        if self.has_temporary_caps {
            sys::set_capabilities(self.capabilities)
                .map_err(|e| fail(format!("error dropping capabilities: {e}")))?;
        }
        let error = sys::execve(&program, &args, &env);
        // As in runc, the container counts as started even though `execve` failed.
        let reason = os_error_text(&error);
        eprintln!("exec {}: {reason}", path.display());
        sys::exit_now(255)
    }
}

fn args(spec: &Spec) -> Vec<String> {
    let process = spec.process().as_ref();
    process.and_then(|p| p.args().clone()).unwrap_or_default()
}

fn env(spec: &Spec) -> Vec<String> {
    let process = spec.process().as_ref();
    process.and_then(|p| p.env().clone()).unwrap_or_default()
}

/// Resolves the program as the container's user. On failure, returns Docker's exit code and Go's
/// error text, which is what Docker shows.
fn resolve_program(spec: &Spec) -> Result<PathBuf, (i32, String)> {
    use rustix::fs::{Access, access};
    let args = args(spec);
    let name = args.first().map(String::as_str).unwrap_or_default();
    let shown = skep_oci::program_name(name);
    let executable = |path: &str| access(path, Access::EXEC_OK);
    if name.contains('/') {
        let metadata = std::fs::metadata(name).map_err(|e| match e.kind() {
            std::io::ErrorKind::PermissionDenied => {
                (126, format!("exec: \"{shown}\": permission denied"))
            }
            _ => (
                127,
                format!("exec: \"{shown}\": stat {shown}: {}", os_error_text(&e)),
            ),
        })?;
        if metadata.is_dir() {
            return Err((126, format!("exec: \"{shown}\": is a directory")));
        }
        return match executable(name) {
            Ok(()) => Ok(PathBuf::from(name)),
            Err(_) => Err((126, format!("exec: \"{shown}\": permission denied"))),
        };
    }
    let env = env(spec);
    let dirs = env
        .iter()
        .find_map(|v| v.strip_prefix("PATH="))
        .unwrap_or_default();
    for dir in dirs.split(':').filter(|_| !name.is_empty()) {
        let dir = if dir.is_empty() { "." } else { dir };
        let path = format!("{dir}/{name}");
        let file = std::fs::metadata(&path).is_ok_and(|m| m.is_file());
        if file && executable(&path).is_ok() {
            return Ok(PathBuf::from(path));
        }
    }
    Err((
        127,
        format!("exec: \"{shown}\": executable file not found in $PATH"),
    ))
}
