//! Runs one client program against either daemon, so that a row compares only the daemons.

use skep_tests::{Client, CmdOutput, docker, run_with_timeout, skep};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for any single command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) fn command(client: Client, socket: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(match client {
        Client::Docker => docker(),
        Client::Skep => skep(),
    });
    command.env_remove("DOCKER_CONTEXT");
    command.env("DOCKER_CONFIG", socket.with_file_name("client"));
    command
        .arg("-H")
        .arg(format!("unix://{}", socket.display()));
    command.args(args);
    command
}

/// Runs a command that must succeed.
pub(crate) fn run_client(client: Client, socket: &Path, args: &[&str]) -> CmdOutput {
    let output = run_with_timeout(COMMAND_TIMEOUT, &mut command(client, socket, args));
    output.ok();
    output
}

/// Returns the time of a command whose output is discarded. It blocks instead of polling, which
/// would add milliseconds.
pub(crate) fn time_client(client: Client, socket: &Path, args: &[&str]) -> Duration {
    let mut command = command(client, socket, args);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let start = Instant::now();
    let status = command.status();
    let elapsed = start.elapsed();
    assert!(status.is_ok_and(|status| status.success()), "{command:?}");
    elapsed
}

/// Returns the time of a GET request as curl reports it, which excludes curl's own start.
pub(crate) fn time_request(socket: &Path, path: &str) -> Duration {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--fail", "-o", "/dev/null", "-w", "%{time_total}"]);
    curl.arg("--unix-socket").arg(socket);
    let output = run_with_timeout(COMMAND_TIMEOUT, curl.arg(format!("http://bench{path}")));
    Duration::from_secs_f64(output.ok().parse().expect("curl prints seconds"))
}
