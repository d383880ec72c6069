//! `exec`.

use hyper::Method;
use serde_json::json;

use super::attach::{
    Attachment, SignalTargets, StreamOptions, check_terminal, handle_signals, resize_path,
    send_initial_size,
};
use super::target::path;
use crate::args::command::Invocation;
use crate::client::{RequestBody, percent_encode};
use crate::opts::pairs;
use crate::output::exit::{CliResult, Exit};
use crate::term;
use crate::term::signals::Signals;

pub(super) const FLAGS: &str = "\
d detach bool Run in the background
. detach-keys string Keys that detach instead of ctrl-p,ctrl-q
e env env Set a variable
. env-file list Read variables from a file
i interactive bool Attach standard input
. privileged bool Give all privileges
t tty bool Allocate a pseudo-TTY
u user string User name or UID (user[:group])
w workdir string Working directory inside the container";

pub(super) fn run(inv: &Invocation) -> CliResult {
    let signals = Signals::block_all()?;
    let (flags, client) = (&inv.flags, &inv.client);
    let (tty, detach) = (flags.bool("tty"), flags.bool("detach"));
    let stdin = flags.bool("interactive") && !detach;
    term::parse_detach_keys(flags.str("detach-keys"))?;
    let mut body = json!({
        "User": flags.str("user"),
        "Privileged": flags.bool("privileged"),
        "Tty": tty,
        "AttachStdin": stdin,
        "AttachStdout": !detach,
        "AttachStderr": !detach,
        "Detach": detach,
        "DetachKeys": flags.str("detach-keys"),
        "Env": pairs::environment(flags.list("env-file"), flags.list("env"))?,
        "WorkingDir": flags.str("workdir"),
        "Cmd": &inv.operands[1..],
    });
    let name = &inv.operands[0];
    client.get(&path(name, "/json"))?;
    if !detach {
        check_terminal(stdin, tty)?;
    }
    let mut start = json!({ "Detach": detach, "Tty": tty });
    if tty && let Some((rows, columns)) = term::size() {
        body["ConsoleSize"] = json!([rows, columns]);
        start["ConsoleSize"] = json!([rows, columns]);
    }
    let created = client.post(&path(name, "/exec"), Some(body))?;
    let id = created.text("Id").to_owned();
    if id.is_empty() {
        return Err(Exit::failure("exec ID empty"));
    }
    let start_path = format!("/exec/{}/start", percent_encode(&id));
    if detach {
        client.request(
            Method::POST,
            &start_path,
            RequestBody::Json(start.to_string()),
        )?;
        return Ok(());
    }
    let streams = StreamOptions {
        stdin,
        stdout: true,
        stderr: true,
        tty,
        detach_keys: flags.str("detach-keys").to_owned(),
    };
    let attached = Attachment::start(client.hijack(&start_path, Some(start))?, &streams)?;
    let resize = (tty && term::stdin_is_terminal()).then(|| resize_path("exec", &id));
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
    if attached.finish()? == super::attach::AttachEnd::Detached {
        return Err(Exit::failure("read escape sequence"));
    }
    let inspected = client.get(&format!("/exec/{}/json", percent_encode(&id)))?;
    match inspected.int("ExitCode") {
        0 => Ok(()),
        code => Err(Exit::quiet(code.to_le_bytes()[0])),
    }
}
