//! Runs programs to completion with a timeout and captures their output.

use crate::needs;
use crate::wait::observe;
use std::fmt;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Default timeout. A client command that takes longer is considered hung.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often the guests' consoles are read while a command runs.
const CONSOLE_INTERVAL: Duration = Duration::from_millis(500);
/// How often Docker's client is repeated after `update out of sequence`.
const STALE_UPDATE_RETRIES_MAX: u32 = 3;

/// The output and exit status of a program.
#[derive(Clone, Debug)]
pub struct CmdOutput {
    /// The command line, for messages.
    pub line: String,
    /// The exit code, or 128 plus the signal number if a signal killed the program.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
    /// Elapsed time.
    pub elapsed: Duration,
}

impl CmdOutput {
    /// Asserts success and returns the trimmed standard output.
    ///
    /// # Panics
    /// If the program failed.
    #[track_caller]
    pub fn ok(&self) -> &str {
        assert!(self.code == 0, "should succeed: {self}");
        self.out.trim()
    }

    /// Asserts failure and returns the trimmed standard error.
    ///
    /// # Panics
    /// If the program succeeded.
    #[track_caller]
    pub fn fails(&self) -> &str {
        assert!(self.code != 0, "should fail: {self}");
        self.err.trim()
    }

    /// Asserts the exit code.
    ///
    /// # Panics
    /// If the exit code differs.
    #[track_caller]
    pub fn exits(&self, code: i32) -> &Self {
        assert!(self.code == code, "should exit with {code}: {self}");
        self
    }

    /// Asserts that the program failed and that its standard error contains `expected`.
    ///
    /// # Panics
    /// If it succeeded or printed a different error.
    #[track_caller]
    pub fn fails_with(&self, expected: &str) {
        let stderr = self.fails();
        assert!(stderr.contains(expected), "should say '{expected}': {self}");
    }

    /// Returns the non-blank lines of standard output.
    pub fn lines(&self) -> Vec<&str> {
        self.out
            .lines()
            .filter(|line| !line.trim().is_empty())
            .collect()
    }
}

impl fmt::Display for CmdOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            line,
            code,
            out,
            err,
            elapsed,
        } = self;
        write!(
            f,
            "`{line}` exited with {code} after {elapsed:?}\nstdout: {out}\nstderr: {err}"
        )
    }
}

/// Runs `command` to completion with a one-minute timeout.
///
/// # Panics
/// If it cannot be started or times out.
#[track_caller]
pub fn run(command: &mut Command) -> CmdOutput {
    run_with_timeout(DEFAULT_TIMEOUT, command)
}

/// Runs `command` to completion with the timeout `timeout`.
///
/// # Panics
/// If it cannot be started or times out.
#[track_caller]
pub fn run_with_timeout(timeout: Duration, command: &mut Command) -> CmdOutput {
    run_to_end(timeout, command, None)
}

/// Runs `command` with `input` on its standard input and a one-minute timeout.
///
/// # Panics
/// If it cannot be started or times out.
#[track_caller]
pub fn run_with_input(command: &mut Command, input: &[u8]) -> CmdOutput {
    run_to_end(DEFAULT_TIMEOUT, command, Some(input))
}

/// Runs Docker's client again, as its user would, if an object changed between its read and its
/// write. Each step of a rollout changes a service, and a new certificate changes a node. skep's
/// client must retry by itself.
#[track_caller]
fn run_to_end(timeout: Duration, command: &mut Command, input: Option<&[u8]>) -> CmdOutput {
    needs::check_program(command.get_program());
    let is_docker = Path::new(command.get_program()).ends_with("docker")
        || command.get_args().any(|argument| argument == "docker");
    if !is_docker {
        return run_once(timeout, command, input);
    }
    for _ in 0..STALE_UPDATE_RETRIES_MAX {
        let output = run_once(timeout, command, input);
        if output.code == 0 || !output.err.contains("update out of sequence") {
            return output;
        }
        eprintln!("repeating {output}");
    }
    run_once(timeout, command, input)
}

#[track_caller]
fn run_once(timeout: Duration, command: &mut Command, input: Option<&[u8]>) -> CmdOutput {
    let line = describe(command);
    let stdin = if input.is_some() {
        Stdio::piped()
    } else {
        Stdio::null()
    };
    command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    // Use a new process group so that a timeout also kills the children, which would hold the pipes
    // open.
    command.process_group(0);
    let start = Instant::now();
    let mut child = command
        .spawn()
        .unwrap_or_else(|error| panic!("`{line}` does not start: {error}"));
    if let Some(mut pipe) = child.stdin.take()
        && let Some(bytes) = input.map(<[u8]>::to_vec)
    {
        // Ignore write errors, because the program may close its input without reading it.
        std::thread::spawn(move || drop(pipe.write_all(&bytes)));
    }
    let out = child.stdout.take().map(collect);
    let err = child.stderr.take().map(collect);
    let code = wait(&mut child, start + timeout);
    let elapsed = start.elapsed();
    if code.is_none() {
        kill_group(&child);
        drop(child.wait());
    }
    let output = CmdOutput {
        line,
        code: code.unwrap_or(-1),
        out: text(out),
        err: text(err),
        elapsed,
    };
    crate::console::check();
    assert!(code.is_some(), "timed out: {output}");
    observe(&output);
    output
}

fn wait(child: &mut Child, deadline: Instant) -> Option<i32> {
    use std::os::unix::process::ExitStatusExt;
    let mut next_check = Instant::now();
    while Instant::now() < deadline {
        if Instant::now() >= next_check {
            if crate::console::watched_fault().is_some() {
                return None;
            }
            next_check = Instant::now() + CONSOLE_INTERVAL;
        }
        if let Ok(Some(status)) = child.try_wait() {
            return Some(
                status
                    .code()
                    .unwrap_or_else(|| 128 + status.signal().unwrap_or(0)),
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    None
}

fn kill_group(child: &Child) {
    let group = i32::try_from(child.id())
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    if let Some(group) = group {
        let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
    }
}

fn collect(mut pipe: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        drop(pipe.read_to_end(&mut bytes));
        bytes
    })
}

fn text(collected: Option<JoinHandle<Vec<u8>>>) -> String {
    let bytes = collected
        .and_then(|thread| thread.join().ok())
        .unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn describe(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for arg in command.get_args() {
        line.push(' ');
        line.push_str(&arg.to_string_lossy());
    }
    line
}

/// Returns whether any file below `dir` contains `text`. Skips image layers, whose content is
/// not skep's.
pub fn dir_contains(dir: &Path, text: &str) -> bool {
    let grep = ["-r", "-q", "-F", "--exclude-dir=layers", "--", text];
    run(Command::new("grep").args(grep).arg(dir)).code == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stale_update_of_dockers_client_is_repeated() {
        let script = r#"echo >>"$1"; wc -l <"$1"; echo "$2" >&2; [ "$(wc -l <"$1")" = "$3" ]"#;
        for (client, error, succeeding_run, runs) in [
            ("docker", "update out of sequence", "3", "3"),
            ("docker", "update out of sequence", "never", "4"),
            ("docker", "no such service", "3", "1"),
            ("skep", "update out of sequence", "3", "1"),
        ] {
            let counter = run(&mut Command::new("mktemp")).ok().to_owned();
            let args = ["-c", script, client, &counter, error, succeeding_run];
            let output = run(Command::new("sh").args(args));
            std::fs::remove_file(counter).unwrap();
            assert_eq!(output.out.trim(), runs, "{output}");
        }
    }
}
