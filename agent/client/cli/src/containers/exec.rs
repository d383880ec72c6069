//! Runs a command in a running container.

use skep_model::Argv;
use skep_types::container::{ExecCreateRequest, ExecStartRequest, IdResponse};

use super::attach::{
    AttachEnd, Attachment, SignalTargets, check_terminal, handle_signals, send_initial_size,
};
use skep_client::Client;
use skep_client::routes::containers::StreamOptions;
use skep_client::routes::exec::Tty;
use skep_console::exit::{CliResult, Exit};
use skep_console::term;
use skep_console::term::signals::Signals;

#[derive(Default)]
pub(crate) struct ExecOptions {
    pub(crate) detach: bool,
    pub(crate) interactive: bool,
    pub(crate) tty: bool,
    pub(crate) privileged: bool,
    /// Each is `NAME=VALUE`.
    pub(crate) env: Vec<String>,
    pub(crate) user: String,
    pub(crate) workdir: String,
    pub(crate) detach_keys: String,
}

pub(crate) fn run(
    client: &Client,
    name: &str,
    command: &[String],
    options: &ExecOptions,
) -> CliResult {
    let signals = Signals::block_all()?;
    let request = create_request(command, options)?;
    // Like Docker's client, report a missing container before a missing terminal.
    client.inspect_container(name)?;
    check_terminal(request.attach_stdin, request.tty)?;
    let IdResponse { id } = client.create_exec(name, &request)?;
    if id.is_empty() {
        return Err(Exit::failure("exec ID empty"));
    }
    let start = ExecStartRequest {
        console_size: request.console_size,
        detach: request.detach,
        tty: request.tty,
    };
    if start.detach {
        return Ok(client.start_exec_detached(&id, &start)?);
    }
    let streams = StreamOptions {
        stdin: request.attach_stdin,
        stdout: true,
        stderr: true,
        tty: request.tty,
        detach_keys: request.detach_keys,
    };
    run_attached(client, &id, &start, &streams, signals)
}

fn create_request(command: &[String], options: &ExecOptions) -> CliResult<ExecCreateRequest> {
    let tty = options.tty;
    let detach = options.detach;
    term::parse_detach_keys(&options.detach_keys)?;
    let size = tty.then(term::size).flatten();
    Ok(ExecCreateRequest {
        attach_stderr: !detach,
        attach_stdin: options.interactive && !detach,
        attach_stdout: !detach,
        cmd: Argv(command.to_vec()),
        console_size: size.map_or_else(Vec::new, |(rows, columns)| vec![rows, columns]),
        detach,
        detach_keys: options.detach_keys.clone(),
        env: options.env.clone(),
        privileged: options.privileged,
        tty,
        user: options.user.clone(),
        working_dir: options.workdir.clone(),
    })
}

/// Starts the exec with the user's stdio attached, and uses its exit code as this process's.
fn run_attached(
    client: &Client,
    id: &str,
    start: &ExecStartRequest,
    streams: &StreamOptions,
    signals: Signals,
) -> CliResult {
    let connection = client.start_exec(id, start)?;
    let attached = Attachment::start(connection, streams)?;
    let resize = (streams.tty && term::stdin_is_terminal()).then(|| Tty::Exec(id.to_owned()));
    if let Some(resize) = &resize {
        send_initial_size(client, resize);
    }
    handle_signals(
        signals,
        client.host(),
        SignalTargets {
            proxy_to: None,
            resize,
        },
    );
    if attached.finish()? == AttachEnd::Detached {
        return Err(Exit::failure("read escape sequence"));
    }
    let exec = client.inspect_exec(id)?;
    // On a terminal, the end of the input detaches.
    if exec.running && !streams.tty {
        return Err(skep_console::stdcopy::truncated().into());
    }
    // An exec that has never started must not pass for one that has succeeded.
    if !exec.running && exec.exit_code.is_none() {
        return Err(Exit::failure(
            "the command has not started: check that its container runs",
        ));
    }
    match exec.exit_code.unwrap_or(0) {
        0 => Ok(()),
        code => Err(Exit::quiet(code.to_le_bytes()[0])),
    }
}
