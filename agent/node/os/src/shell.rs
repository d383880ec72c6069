//! Runs an admin's shell or command as root, outside any container.
//!
//! Invariant: when the client is gone, the process gets SIGHUP, as under ssh.

use rustix::process::{Pid, Signal};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, Winsize};
use skep_types::os::{ShellFrame, ShellRequest, TerminalSize};
use smol::channel::{Receiver, Sender};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const CHUNK_BYTES: usize = 16 << 10;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// How long the last output may take after a shell's end. A job in the background keeps its terminal
/// open.
const DRAIN_TIME: Duration = Duration::from_millis(300);

/// Starts the process. It gets the frames of `input`, and `output` ends with its exit code.
///
/// # Errors
/// The process or a thread does not start.
pub fn start(
    request: &ShellRequest,
    input: Receiver<ShellFrame>,
    output: Sender<ShellFrame>,
) -> io::Result<()> {
    let mut command = Command::new("setsid");
    command.env_clear().current_dir("/");
    command.envs([
        ("PATH", PATH),
        ("HOME", "/root"),
        ("USER", "root"),
        ("LANG", "C.UTF-8"),
    ]);
    let terminal = match request.terminal {
        Some(size) => Some(attach_terminal(
            command.arg("--ctty").env("TERM", &request.term),
            size,
        )?),
        None => {
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            None
        }
    };
    command.arg("--");
    if !request.command.is_empty() {
        command.args(&request.command);
    } else if Path::new("/bin/bash").exists() {
        command.args(["/bin/bash", "-l"]);
    } else {
        command.args(["/bin/sh", "-l"]);
    }
    let mut child = command.spawn()?;
    // The command has the terminal's other end, which must close with the process.
    drop(command);
    // The kernel must not kill a task to spare what the admin runs.
    let _ = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "0");
    let copy = || terminal.as_ref().map(File::try_clone).transpose();
    let file = |pipe: Option<OwnedFd>| pipe.map(File::from);
    let stdin = copy()?.or(file(child.stdin.take().map(Into::into)));
    let stdout = copy()?.or(file(child.stdout.take().map(Into::into)));
    let stderr = file(child.stderr.take().map(Into::into));
    let has_ended = Arc::new(AtomicBool::new(false));
    let leader = Pid::from_child(&child);
    let ended = has_ended.clone();
    spawn(move || {
        feed(&input, stdin);
        if !ended.load(Ordering::SeqCst) {
            let _ = rustix::process::kill_process_group(leader, Signal::HUP);
        }
    })?;
    let readers = [
        spawn_reader(stdout, ShellFrame::Stdout, output.clone())?,
        spawn_reader(stderr, ShellFrame::Stderr, output.clone())?,
    ];
    let has_terminal = terminal.is_some();
    spawn(move || {
        let code = wait(&mut child);
        has_ended.store(true, Ordering::SeqCst);
        for reader in readers {
            while has_terminal && !reader.is_finished() && !output.is_closed() {
                std::thread::sleep(DRAIN_TIME);
                if output.is_empty() {
                    break;
                }
            }
            if !has_terminal {
                let _ = reader.join();
            }
        }
        let _ = output.send_blocking(ShellFrame::Exit(code));
    })
    .map(drop)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<std::thread::JoinHandle<()>> {
    std::thread::Builder::new()
        .name("shell".to_owned())
        .spawn(work)
}

/// Gives the command a new terminal, and returns that terminal's master.
fn attach_terminal(command: &mut Command, size: TerminalSize) -> io::Result<File> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = File::from(pty::openpt(flags)?);
    pty::unlockpt(&master)?;
    resize(&master, size);
    let slave = pty::ioctl_tiocgptpeer(&master, flags)?;
    command
        .stdin(slave.try_clone()?)
        .stdout(slave.try_clone()?)
        .stderr(slave);
    Ok(master)
}

fn resize(terminal: &File, size: TerminalSize) {
    let size = Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // A pipe has no size.
    let _ = termios::tcsetwinsize(terminal, size);
}

/// Returns when the client is gone.
fn feed(input: &Receiver<ShellFrame>, mut stdin: Option<File>) {
    while let Ok(frame) = input.recv_blocking() {
        match (frame, &mut stdin) {
            (ShellFrame::Stdin(bytes), Some(file)) => {
                let is_open = !bytes.is_empty() && file.write_all(&bytes).is_ok();
                stdin.take_if(|_| !is_open);
            }
            (ShellFrame::Resize(size), Some(terminal)) => resize(terminal, size),
            _ => {}
        }
    }
}

fn spawn_reader(
    source: Option<File>,
    frame: fn(Vec<u8>) -> ShellFrame,
    output: Sender<ShellFrame>,
) -> io::Result<std::thread::JoinHandle<()>> {
    spawn(move || {
        let Some(mut source) = source else {
            return;
        };
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = source.read(&mut buffer) {
            let chunk = buffer.get(..count).unwrap_or_default();
            if output.send_blocking(frame(chunk.to_vec())).is_err() {
                return;
            }
        }
    })
}

/// Returns the exit code as a shell would.
fn wait(child: &mut Child) -> u8 {
    let status = child.wait().ok();
    let code =
        status.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX)
}
