//! A minimal init for containers started with `--init`. It forwards signals to its child, reaps
//! orphans and exits with the child's status.

use crate::failure::os_error_text;
use crate::sys::{self, Fork};
use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStrExt;

const SHELL: &std::ffi::CStr = c"/bin/sh";
/// Where `execvp` looks when `PATH` is not set.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Runs `command`. Invoked as `docker-init -- COMMAND…`.
pub(crate) fn run(command: &[OsString]) -> ! {
    let fail = |why: &str, code: i32| -> ! {
        eprintln!("docker-init: {why}");
        sys::exit_now(code)
    };
    let Some(program) = command.first() else {
        fail("no command", 1);
    };
    let signals = block_signals();
    match sys::fork() {
        Err(e) => fail(&e.to_string(), 1),
        Ok(Fork::Child) => {
            sys::reset_signals();
            // Make the child the terminal's foreground process group, so that Ctrl-C reaches the
            // command and not the init.
            let _ = rustix::process::setpgid(None, None);
            if let Ok(own) = rustix::process::getpgid(None) {
                let _ = rustix::termios::tcsetpgrp(rustix::stdio::stdin(), own);
            }
            let path = resolve_program(program);
            let env: Vec<CString> = std::env::vars_os()
                .filter_map(|(k, v)| {
                    let pair = [k.as_bytes(), b"=", v.as_bytes()].concat();
                    CString::new(pair).ok()
                })
                .collect();
            let args: Vec<CString> = command
                .iter()
                .filter_map(|a| CString::new(a.as_bytes()).ok())
                .collect();
            let mut error = sys::execve(&path, &args, &env);
            // As `execvp` does, hand a script without `#!` to the shell.
            if error.raw_os_error() == Some(libc::ENOEXEC) {
                let script = [SHELL.to_owned(), path].into_iter();
                let args: Vec<CString> = script.chain(args.into_iter().skip(1)).collect();
                error = sys::execve(SHELL, &args, &env);
            }
            let code = if error.kind() == std::io::ErrorKind::NotFound {
                127
            } else {
                126
            };
            fail(
                &format!("exec {}: {}", program.display(), os_error_text(&error)),
                code,
            )
        }
        Ok(Fork::Parent(child)) => forward_signals(child, &signals),
    }
}

/// Resolves `program` through `PATH`, as a shell does.
fn resolve_program(program: &OsString) -> CString {
    let text = |bytes: &[u8]| CString::new(bytes).unwrap_or_default();
    if program.as_bytes().contains(&b'/') {
        return text(program.as_bytes());
    }
    let dirs = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let paths = std::env::split_paths(&dirs).map(|dir| dir.join(program));
    let files: Vec<_> = paths.filter(|path| path.is_file()).collect();
    let can_run =
        |path: &&std::path::PathBuf| rustix::fs::access(*path, rustix::fs::Access::EXEC_OK).is_ok();
    // A non-executable match gives "permission denied"; an empty path gives "no such file".
    let found = files.iter().find(can_run).or(files.first());
    found.map_or_else(CString::default, |path| text(path.as_os_str().as_bytes()))
}

fn block_signals() -> libc::sigset_t {
    // SAFETY: sigfillset initialises the set before it is used.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigfillset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, std::ptr::null_mut());
        set
    }
}

fn forward_signals(child: i32, signals: &libc::sigset_t) -> ! {
    // tini's switch for signalling the child's whole process group.
    let to_group = std::env::var_os("TINI_KILL_PROCESS_GROUP").is_some();
    loop {
        // SAFETY: the set is initialised, and the info pointer may be null.
        let signal = unsafe { libc::sigwaitinfo(signals, std::ptr::null_mut()) };
        if signal == libc::SIGCHLD {
            reap(child);
        } else if signal > 0 {
            // SAFETY: `kill` takes no pointer.
            unsafe { libc::kill(if to_group { -child } else { child }, signal) };
        }
    }
}

/// Reaps all exited children. Exits if `child` is one of them.
fn reap(child: i32) {
    use rustix::process::{WaitOptions, wait};
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid.as_raw_nonzero().get() == child {
            let signal = status.terminating_signal().map(|s| 128 + s);
            sys::exit_now(status.exit_status().or(signal).unwrap_or(255));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::{Command, Stdio};

    /// Returns a command that runs this test binary as the init (see `tests::BECOME_SHIM`).
    fn init(script: &str) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(crate::INIT_NAME)
            .args(["--", "sh", "-c", script]);
        command
    }

    #[test]
    fn exits_with_the_status_of_its_child() {
        assert_eq!(init("exit 7").status().unwrap().code(), Some(7));
        assert_eq!(init("kill -9 $$").status().unwrap().code(), Some(137));
    }

    #[test]
    fn forwards_signals_to_its_child() {
        let script = "trap 'exit 5' TERM; echo ready; while :; do sleep 0.01; done";
        let mut child = init(script).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        crate::sys::kill(i32::try_from(child.id()).unwrap(), libc::SIGTERM).unwrap();
        let status = child.wait().unwrap();
        assert_eq!((status.code(), status.signal()), (Some(5), None));
    }
}
