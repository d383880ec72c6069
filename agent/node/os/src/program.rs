//! Runs the system's programs.

use std::ffi::OsStr;
use std::io::Write as _;
use std::process::{Command, Output, Stdio};

/// The most lines of a program's complaint that an error quotes.
const LINES_MAX: usize = 4;

/// Returns a command whose messages are in English, because some are parsed.
pub(crate) fn command<S: AsRef<OsStr>>(
    program: &str,
    args: impl IntoIterator<Item = S>,
) -> Command {
    let mut command = Command::new(program);
    command
        .args(args)
        .env("LC_ALL", "C.UTF-8")
        .env_remove("LANGUAGE");
    // With a thread for each core, xz takes more memory than a small board has.
    command.env("DPKG_DEB_THREADS_MAX", "1");
    // systemd's own programs would otherwise speak for the agent's unit.
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
    command
}

/// Returns the standard output of a program that succeeds.
pub(crate) fn run<S: AsRef<OsStr>>(
    program: &str,
    args: impl IntoIterator<Item = S>,
) -> Result<String, String> {
    judge(program, command(program, args).output())
}

/// Like [`run`]. `input` must fit into a pipe.
pub(crate) fn run_with_input(program: &str, args: &[&str], input: &str) -> Result<String, String> {
    let mut command = command(program, args);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let output = command.spawn().and_then(|mut child| {
        if let Some(mut stdin) = child.stdin.take() {
            // A program that ends without reading has its reason in its output.
            let _ = stdin.write_all(input.as_bytes());
        }
        child.wait_with_output()
    });
    judge(program, output)
}

fn judge(program: &str, output: std::io::Result<Output>) -> Result<String, String> {
    let output = output.map_err(|error| format!("the board cannot run {program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let complaint = String::from_utf8_lossy(&output.stderr);
    let lines = complaint.lines().filter(|line| !line.starts_with("Hint:"));
    match one_line(lines) {
        text if text.is_empty() => Err(format!("{program} ended with {}", output.status)),
        text => Err(text),
    }
}

pub(crate) fn one_line<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let lines = lines.filter(|line| !line.trim().is_empty()).take(LINES_MAX);
    let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    words.join(" ")
}
