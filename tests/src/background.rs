//! Runs a program in the background during a test, such as a client that follows a stream.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{ioctl_fionread, retry_on_intr};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{PipeReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A background process, which is killed on drop.
pub struct Background {
    child: Child,
    output: Arc<Output>,
}

impl Background {
    /// Starts `command` and captures its output.
    ///
    /// # Panics
    /// If the program cannot be started.
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        crate::needs::check_program(command.get_program());
        let (pipe, stdout) = std::io::pipe().expect("a pipe can be created");
        let stderr = stdout.try_clone().expect("a pipe can be duplicated");
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        let child = command.spawn().expect("the program can be started");
        // The command would keep the pipe open after the process has exited.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let output = Arc::new(Output {
            pipe,
            bytes: Mutex::default(),
        });
        let reader = output.clone();
        std::thread::spawn(move || reader.drain_until_closed());
        Self { child, output }
    }

    /// Returns all that the process wrote to stdout and stderr before this call.
    pub fn output(&self) -> String {
        let output = self.output.text();
        crate::wait::observe(&output);
        output
    }

    pub(crate) fn shared_output(&self) -> &Arc<Output> {
        &self.output
    }

    /// Sends SIGINT, waits for the process to exit and returns all its output.
    ///
    /// # Panics
    /// If the process does not exit in time.
    pub fn interrupt(mut self) -> String {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let _ = pid.map(|pid| kill_process(pid, Signal::INT));
        crate::until("it ends at Ctrl-C", || self.has_exited().then_some(()));
        // Its children may still write. The reader thread ends when they have closed the pipe.
        crate::until("all is read", || {
            (Arc::strong_count(&self.output) == 1).then(|| self.output())
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// The pipe that is a process's stdout and stderr, and what has been read from it.
pub(crate) struct Output {
    pipe: PipeReader,
    bytes: Mutex<Vec<u8>>,
}

impl Output {
    /// Returns all that has been written so far.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.drain()).into_owned()
    }

    /// Reads what is in the pipe now, and returns all that has been read.
    fn drain(&self) -> MutexGuard<'_, Vec<u8>> {
        // Reading under the lock leaves no byte between the pipe and `bytes` in another thread.
        let mut bytes = self.bytes.lock().unwrap_or_else(PoisonError::into_inner);
        let available = ioctl_fionread(&self.pipe).expect("a pipe has a length");
        let read = (&self.pipe).take(available).read_to_end(&mut bytes);
        read.expect("the pipe can be read");
        bytes
    }

    /// Keeps the pipe from filling up, which would block the process.
    fn drain_until_closed(&self) {
        let mut polled = [PollFd::new(&self.pipe, PollFlags::IN)];
        while !polled[0].revents().contains(PollFlags::HUP) {
            retry_on_intr(|| poll(&mut polled, None)).expect("the pipe can be polled");
            drop(self.drain());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_is_whole_when_the_process_has_exited() {
        // More than a pipe holds, with characters that span two reads.
        let expected = "€".repeat(40_000);
        let script = r#"printf %s "$0"; printf end >&2"#;
        for _ in 0..20 {
            let mut process = Background::start(Command::new("sh").args(["-c", script, &expected]));
            process.child.wait().unwrap();
            assert!(process.output().strip_suffix("end") == Some(&expected));
        }
    }
}
