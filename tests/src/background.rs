//! Runs a program in the background during a test, such as a client that follows a stream.

use rustix::process::{Pid, Signal, kill_process};
use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

/// Size of the read buffer, in bytes.
const BUFFER_BYTES: usize = 4096;

/// A background process, which is killed on drop.
pub struct Background {
    child: Child,
    output: Arc<Mutex<String>>,
}

impl Background {
    /// Starts `command` and captures its output.
    ///
    /// # Panics
    /// If the program cannot be started.
    pub fn start(command: &mut Command) -> Self {
        command.stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program can be started");
        let output = Arc::default();
        if let Some(out) = child.stdout.take() {
            collect(out, &output);
        }
        if let Some(err) = child.stderr.take() {
            collect(err, &output);
        }
        Self { child, output }
    }

    /// Returns the combined stdout and stderr so far.
    pub fn output(&self) -> String {
        let output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        output.clone()
    }

    /// Sends SIGINT, waits for the process to exit and returns all its output.
    ///
    /// # Panics
    /// If the process does not exit in time.
    pub fn interrupt(mut self) -> String {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let _ = pid.map(|pid| kill_process(pid, Signal::INT));
        crate::until("it ends at Ctrl-C", || self.has_exited().then_some(()));
        // Wait for the reader threads to drain the pipes.
        crate::until("all is read", || {
            (Arc::strong_count(&self.output) == 1).then(|| self.output())
        })
    }

    pub(crate) fn pid(&self) -> u32 {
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

fn collect(mut pipe: impl Read + Send + 'static, output: &Arc<Mutex<String>>) {
    let output = output.clone();
    std::thread::spawn(move || {
        let mut buffer = [0; BUFFER_BYTES];
        while let Ok(length) = pipe.read(&mut buffer) {
            if length == 0 {
                break;
            }
            let text = String::from_utf8_lossy(&buffer[..length]);
            let mut output = output.lock().unwrap_or_else(PoisonError::into_inner);
            output.push_str(&text);
        }
    });
}
