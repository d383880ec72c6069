//! The shim's ends of one process's stdio: three pipes, or a terminal.
//!
//! Invariant: pending input is written to the process before more is read from a client, so at most
//! one packet is buffered here.

use crate::create::ChildStdio;
use crate::protocol::Source;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::pipe::PipeFlags;
use std::io::Result;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The shim's side of one process's stdio.
#[derive(Default)]
pub(crate) struct ProcessIo {
    /// The console socket on which the pty master arrives. `None` once it has arrived.
    console: Option<(UnixListener, PathBuf)>,
    terminal: Option<OwnedFd>,
    stdin: Option<OwnedFd>,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    /// Input received from a client and not yet written to the process.
    unwritten: Vec<u8>,
    /// Close stdin when `unwritten` is written.
    close_pending: bool,
}

fn set_nonblocking(fd: &OwnedFd) -> Result<()> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    Ok(rustix::fs::fcntl_setfl(fd, flags | OFlags::NONBLOCK)?)
}

/// Creates a pipe and returns (our non-blocking end, the process's end).
fn pipe(ours_reads: bool) -> Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    let (ours, theirs) = if ours_reads {
        (reader, writer)
    } else {
        (writer, reader)
    };
    set_nonblocking(&ours)?;
    Ok((ours, theirs))
}

impl ProcessIo {
    /// Creates both ends of the stdio. With `tty`, only listens on `console`; the pty master must
    /// be received there after the start.
    pub(crate) fn open(tty: bool, stdin: bool, console: &Path) -> Result<(Self, ChildStdio)> {
        let mut session = Self::default();
        let mut child = ChildStdio::default();
        if tty {
            let _ = std::fs::remove_file(console);
            let dir = console.parent();
            let name = console.file_name();
            // The full path may be too long for a socket address.
            std::env::set_current_dir(dir.unwrap_or(Path::new("/")))?;
            let listener = UnixListener::bind(Path::new(name.unwrap_or_default()))?;
            std::env::set_current_dir("/")?;
            session.console = Some((listener, console.to_owned()));
            return Ok((session, child));
        }
        if stdin {
            let (ours, theirs) = pipe(false)?;
            session.stdin = Some(ours);
            child.stdin = Some(theirs);
        } else {
            child.stdin = Some(std::fs::File::open("/dev/null")?.into());
        }
        let (ours, theirs) = pipe(true)?;
        session.stdout = Some(ours);
        child.stdout = Some(theirs);
        let (ours, theirs) = pipe(true)?;
        session.stderr = Some(ours);
        child.stderr = Some(theirs);
        Ok((session, child))
    }

    /// Receives the pty master that the started process has sent.
    pub(crate) fn receive_terminal(&mut self) -> Result<()> {
        let Some((listener, path)) = self.console.take() else {
            return Ok(());
        };
        let _ = std::fs::remove_file(path);
        listener.set_nonblocking(true)?;
        let (connection, _) = listener.accept()?;
        connection.set_nonblocking(false)?;
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut name = [0; 64];
        rustix::net::recvmsg(
            &connection,
            &mut [std::io::IoSliceMut::new(&mut name)],
            &mut ancillary,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = message {
                for fd in fds {
                    set_nonblocking(&fd)?;
                    self.terminal = Some(fd);
                }
            }
        }
        match self.terminal {
            Some(_) => Ok(()),
            None => Err(std::io::Error::other(
                "no terminal file descriptor was received",
            )),
        }
    }

    /// Makes the process's user the owner of the pty, so that it can reopen `/dev/pts/0`. The slave
    /// is opened through the master, because the process may have replaced that path.
    pub(crate) fn chown_terminal(&self, pid: i32) {
        use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer};
        use std::os::unix::fs::MetadataExt;
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        if let Some(terminal) = &self.terminal
            && let Ok(process) = std::fs::metadata(format!("/proc/{pid}"))
            && process.uid() != 0
            && let Ok(slave) = ioctl_tiocgptpeer(terminal, flags)
        {
            let owner = rustix::fs::Uid::from_raw(process.uid());
            let _ = rustix::fs::fchown(slave, Some(owner), None);
        }
    }

    /// Sets the terminal's size. Does nothing without a terminal or if both numbers are 0.
    pub(crate) fn resize(&self, height: u16, width: u16) {
        if let Some(terminal) = &self.terminal
            && (height, width) != (0, 0)
        {
            let size = rustix::termios::Winsize {
                ws_row: height,
                ws_col: width,
                ws_xpixel: 0,
                ws_ypixel: 0,
            };
            let _ = rustix::termios::tcsetwinsize(terminal, size);
        }
    }

    pub(super) fn has_terminal(&self) -> bool {
        self.terminal.is_some()
    }

    /// Returns the open output descriptors.
    pub(super) fn outputs(&self) -> impl Iterator<Item = (Source, BorrowedFd<'_>)> {
        let out = self.terminal.as_ref().or(self.stdout.as_ref());
        let out = out.map(|fd| (Source::Stdout, fd.as_fd()));
        let err = self.stderr.as_ref().map(|fd| (Source::Stderr, fd.as_fd()));
        out.into_iter().chain(err)
    }

    /// Reads from one output. Returns 0 if no data is ready or at EOF. At EOF the output is closed.
    pub(super) fn read(&mut self, source: Source, buffer: &mut [u8]) -> usize {
        let slot = match source {
            Source::Stderr => &mut self.stderr,
            Source::Stdout if self.terminal.is_some() => &mut self.terminal,
            Source::Stdout => &mut self.stdout,
        };
        let Some(fd) = slot else { return 0 };
        match rustix::io::read(fd, &mut *buffer) {
            Ok(length) if length > 0 => length,
            Err(Errno::AGAIN | Errno::INTR) => 0,
            // A pty master returns EIO after the last slave is closed.
            _ => {
                *slot = None;
                0
            }
        }
    }

    /// Returns the descriptor to poll for writability while input is pending.
    pub(super) fn blocked_stdin(&self) -> Option<BorrowedFd<'_>> {
        let fd = self.terminal.as_ref().or(self.stdin.as_ref())?;
        (!self.unwritten.is_empty()).then(|| fd.as_fd())
    }

    /// Whether a client may send more.
    pub(super) fn accepts_input(&self) -> bool {
        self.unwritten.is_empty()
    }

    pub(super) fn write_stdin(&mut self, data: &[u8]) {
        self.unwritten.extend_from_slice(data);
        self.flush_stdin();
    }

    /// Writes pending input. Discards it if the process has closed its stdin.
    pub(super) fn flush_stdin(&mut self) {
        while let Some(fd) = self.terminal.as_ref().or(self.stdin.as_ref())
            && !self.unwritten.is_empty()
        {
            match rustix::io::write(fd, &self.unwritten) {
                Ok(length) => drop(self.unwritten.drain(..length)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                Err(_) => {
                    self.unwritten.clear();
                    self.stdin = None;
                }
            }
        }
        if self.stdin.is_none() && self.terminal.is_none() {
            self.unwritten.clear();
        }
        self.unwritten.shrink_to(0);
        if self.close_pending {
            self.stdin = None;
        }
    }

    /// Closes stdin after the pending input is written. Has no effect on a terminal.
    pub(super) fn close_stdin(&mut self) {
        self.close_pending = true;
        self.flush_stdin();
    }
}
