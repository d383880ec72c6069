//! The `/exec` routes and `POST /containers/{id}/exec`.

use super::terminal_size;
use crate::http::hijack::{Session, hijack, parse_detach_keys};
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::{RouteTarget, Router};
use hyper::StatusCode;
use skep_backend::{Exec, ExecConfig, ExecStart, Execs, TerminalSize};
use skep_base::error::{Error, Result};
use skep_types::container::{
    ExecCreateRequest, ExecInspect, ExecProcess, ExecStartRequest, IdResponse,
};

pub(crate) fn routes<B: Execs>(router: &mut Router<B>) {
    router.with_target(RouteTarget::ExecCreate, |router| {
        router.post("/containers/{id}/exec", create);
    });
    router.with_target(RouteTarget::Exec, |router| {
        router.post("/exec/{id}/start", start);
        router.post("/exec/{id}/resize", resize);
        router.get("/exec/{id}/json", inspect);
    });
}

async fn create<B: Execs>(mut call: Call<B>) -> Result<Reply> {
    let body: ExecCreateRequest = call.json().await?;
    if body.cmd.0.is_empty() {
        return Err(Error::invalid("No exec command specified"));
    }
    parse_detach_keys(&body.detach_keys)?;
    let exec = ExecConfig {
        stdin: body.attach_stdin,
        stdout: body.attach_stdout,
        stderr: body.attach_stderr,
        tty: body.tty,
        privileged: body.privileged,
        command: body.cmd.0,
        env: body.env,
        user: body.user,
        working_dir: body.working_dir,
        detach_keys: body.detach_keys,
        size: parse_console_size(&body.console_size),
    };
    let id = call.node.exec_create(call.param("id"), exec).await?;
    Ok(response::created(&IdResponse { id }))
}

/// Parses `[rows, columns]`. Returns `None` for any other length or a zero.
fn parse_console_size(console: &[u16]) -> Option<TerminalSize> {
    match *console {
        [rows, columns] if rows > 0 && columns > 0 => Some(TerminalSize { rows, columns }),
        _ => None,
    }
}

async fn start<B: Execs>(mut call: Call<B>) -> Result<Reply> {
    let body: ExecStartRequest = call.optional_json().await?;
    let exec = call.node.startable_exec(call.param("id")).await?;
    if !body.console_size.is_empty() && !body.tty {
        return Err(Error::invalid(
            "console size is only supported when TTY is enabled",
        ));
    }
    let start = ExecStart {
        detach: body.detach,
        size: parse_console_size(&body.console_size),
    };
    let node = call.node.clone();
    if body.detach {
        node.exec_start(&exec.id, start).await?;
        return Ok(empty(StatusCode::OK));
    }
    let session = Session {
        tty: exec.config.tty,
        raw: body.tty,
        close_stdin: true,
        detach_keys: parse_detach_keys(&exec.config.detach_keys)?,
    };
    Ok(hijack(call, session, move || async move {
        node.exec_start(&exec.id, start).await
    }))
}

async fn resize<B: Execs>(call: Call<B>) -> Result<Reply> {
    let size = terminal_size(&call.query)?;
    call.node.exec_resize(call.param("id"), size).await?;
    Ok(empty(StatusCode::OK))
}

async fn inspect<B: Execs>(call: Call<B>) -> Result<Reply> {
    let exec = call.node.exec(call.param("id")).await?;
    Ok(response::json(&inspect_body(&exec)))
}

fn inspect_body(exec: &Exec) -> ExecInspect {
    let config = &exec.config;
    let (entrypoint, arguments) = match config.command.split_first() {
        Some((first, rest)) => (first.as_str(), rest),
        None => ("", &[][..]),
    };
    ExecInspect {
        can_remove: false,
        container_id: exec.container.0.clone(),
        detach_keys: config.detach_keys.clone(),
        exit_code: exec.exit_code,
        id: exec.id.clone(),
        open_stderr: config.stderr,
        open_stdin: config.stdin,
        open_stdout: config.stdout,
        pid: exec.pid.into(),
        process_config: ExecProcess {
            arguments: arguments.to_vec(),
            entrypoint: entrypoint.to_owned(),
            privileged: config.privileged,
            tty: config.tty,
            user: config.user.clone(),
        },
        running: exec.running,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn inspect_has_dockers_fields() {
        let mut exec = Exec {
            id: "e1".into(),
            container: "c1".into(),
            ..Exec::default()
        };
        exec.config.command = vec!["sh".into(), "-c".into(), "id".into()];
        exec.running = true;
        let value = json!(inspect_body(&exec));
        assert_eq!(value["ExitCode"], Value::Null);
        assert_eq!(
            value["ProcessConfig"],
            json!({"tty": false, "entrypoint": "sh", "arguments": ["-c", "id"], "privileged": false})
        );
        exec.exit_code = Some(127);
        assert_eq!(json!(inspect_body(&exec))["ExitCode"], 127);
    }

    #[test]
    fn sizes() {
        assert_eq!(
            parse_console_size(&[24, 80]),
            Some(TerminalSize {
                rows: 24,
                columns: 80
            })
        );
        assert_eq!(parse_console_size(&[0, 0]), None);
        assert_eq!(parse_console_size(&[]), None);
    }
}
