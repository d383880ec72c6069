//! A pipe that reports the result of a start to the shim.
//!
//! The process that calls libcontainer and the container's init process inherit the write end,
//! which is close-on-exec. A process that fails writes the reason. EOF therefore means that all are
//! done and, if none reported a failure, that the program is running.

use crate::protocol::{StartFailure, StartInfo};
use rustix::pipe::PipeFlags;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

/// Maximum total bytes on one pipe. This fits in the pipe buffer, so writers never block.
const BYTES_MAX: usize = 32 * 1024;

#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Started(StartInfo),
    Failed(StartFailure),
}

/// The write end of the pipe.
#[derive(Clone)]
pub(crate) struct ErrorPipeWriter {
    pipe: Rc<OwnedFd>,
}

/// The read end of the pipe, and the bytes read so far.
pub(crate) struct ErrorPipeReader {
    pub(crate) pipe: OwnedFd,
    bytes: Vec<u8>,
}

pub(crate) fn pipe() -> std::io::Result<(ErrorPipeReader, ErrorPipeWriter)> {
    let (reader, writer) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    let error_reader = ErrorPipeReader {
        pipe: reader,
        bytes: Vec::new(),
    };
    Ok((
        error_reader,
        ErrorPipeWriter {
            pipe: Rc::new(writer),
        },
    ))
}

impl ErrorPipeWriter {
    pub(super) fn report_failure(&self, failure: &StartFailure) {
        self.send(&Message::Failed(StartFailure {
            exit_code: failure.exit_code,
            message: failure.message.chars().take(BYTES_MAX / 16).collect(),
        }));
    }

    pub(super) fn report_started(&self, started: StartInfo) {
        self.send(&Message::Started(started));
    }

    fn send(&self, message: &Message) {
        if let Ok(bytes) = postcard::to_vec(message) {
            let _ = rustix::io::write(self.pipe.as_fd(), &bytes);
        }
    }
}

impl ErrorPipeReader {
    /// Reads the available data. Returns `None` until all writers have closed the pipe.
    pub(crate) fn read(&mut self) -> Option<Result<StartInfo, StartFailure>> {
        let mut buffer = [0; 512];
        loop {
            match rustix::io::read(&self.pipe, &mut buffer) {
                Ok(0) => return Some(self.decode()),
                Ok(length) if self.bytes.len() < BYTES_MAX => {
                    self.bytes.extend(buffer.iter().take(length));
                }
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => return None,
                Err(_) => return Some(self.decode()),
            }
        }
    }

    /// Decodes the result. The first failure wins, because it caused the later ones.
    fn decode(&self) -> Result<StartInfo, StartFailure> {
        let mut started = Err(StartFailure {
            exit_code: 128,
            message: "OCI runtime create failed: the runtime exited without reporting a result"
                .to_owned(),
        });
        // Each message is one write, which a pipe never mixes with another.
        let mut rest = self.bytes.as_slice();
        while let Ok((message, after)) = postcard::take_from_bytes(rest) {
            match message {
                Message::Failed(failure) => return Err(failure),
                Message::Started(reported) => started = Ok(reported),
            }
            rest = after;
        }
        started
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_wins_and_an_empty_pipe_is_a_failure() {
        let (mut reader, writer) = pipe().unwrap();
        drop(writer);
        assert!(reader.read().unwrap().is_err());

        let (mut reader, writer) = pipe().unwrap();
        writer.report_started(StartInfo {
            pid: 7,
            ..StartInfo::default()
        });
        drop(writer);
        assert_eq!(reader.read().unwrap().unwrap().pid, 7);

        let (mut reader, writer) = pipe().unwrap();
        for reason in ["cause", "consequence"] {
            writer.report_failure(&StartFailure {
                exit_code: 127,
                message: reason.to_owned(),
            });
        }
        writer.report_started(StartInfo::default());
        drop(writer);
        assert_eq!(reader.read().unwrap().unwrap_err().message, "cause");
    }
}
