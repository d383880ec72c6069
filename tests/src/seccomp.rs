//! Starts a process whose chosen system calls the harness answers. See seccomp_unotify(2).
//!
//! Invariant: the filter applies only to that process and its descendants. The thread that answers
//! ends with the last of them.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::process::{Child, Command};

/// `AUDIT_ARCH_AARCH64` or `AUDIT_ARCH_X86_64`. Other ABIs number their system calls differently.
const AUDIT_ARCH: u32 = if cfg!(target_arch = "aarch64") {
    0xc000_00b7
} else {
    0xc000_003e
};
/// Offsets in `struct seccomp_data`, in bytes. The last is that of the first argument's low half.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
const ARGUMENT_OFFSET: u32 = 16;

/// A system call to intercept.
pub(crate) struct Rule {
    pub(crate) number: libc::c_long,
    /// If set, only calls with this first argument are intercepted.
    pub(crate) first_argument: Option<u32>,
}

/// An intercepted system call. Its thread waits for the answer.
pub(crate) struct Call {
    pub(crate) thread: u32,
    pub(crate) number: libc::c_long,
    pub(crate) arguments: [u64; 6],
}

/// What becomes of a call.
pub(crate) enum Answer {
    /// The kernel runs it.
    Continue,
    /// It returns this value.
    Return(i64),
    /// It fails with this errno.
    Fail(i32),
}

/// Spawns `command`, and has `answer` decide the calls that match a rule.
pub(crate) fn spawn(
    command: &mut Command,
    rules: &[Rule],
    answer: impl Fn(&Call) -> Answer + Send + 'static,
) -> io::Result<Child> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        if let Ok(listener) = receiver.recv() {
            serve(&listener, answer);
        }
    });
    // A filter belongs to the thread that installs it, and cannot be removed.
    std::thread::scope(|scope| {
        let filtered = scope.spawn(move || {
            let listener = install(&mut program(rules))?;
            sender.send(listener).map_err(io::Error::other)?;
            command.spawn()
        });
        filtered.join().expect("the thread does not panic")
    })
}

fn program(rules: &[Rule]) -> Vec<libc::sock_filter> {
    let instruction = |code: u32, k, jt, jf| libc::sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0, 0);
    let skip_unless = |value, count| instruction(libc::BPF_JMP | libc::BPF_JEQ, value, 0, count);
    let notify = instruction(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0, 0);
    let mut program = Vec::new();
    for rule in rules {
        let mut tests = vec![
            (ARCH_OFFSET, AUDIT_ARCH),
            (NUMBER_OFFSET, rule.number as u32),
        ];
        tests.extend(rule.first_argument.map(|value| (ARGUMENT_OFFSET, value)));
        let mut remaining = 2 * tests.len() as u8 + 1;
        for (offset, value) in tests {
            remaining -= 2;
            program.extend([load(offset), skip_unless(value, remaining)]);
        }
        program.push(notify);
    }
    program.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0));
    program
}

/// Installs a filter on the calling thread and returns its listener.
fn install(program: &mut [libc::sock_filter]) -> io::Result<OwnedFd> {
    let program = libc::sock_fprog {
        len: program.len() as u16,
        filter: program.as_mut_ptr(),
    };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // With the second flag, no signal handler runs while an answer is written to the caller's memory.
    let flags =
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: `program` points to `len` instructions, which the kernel copies.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    if listener < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
}

/// Answers calls until no process has the filter.
fn serve(listener: &OwnedFd, answer: impl Fn(&Call) -> Answer) {
    loop {
        let mut ready = [PollFd::new(listener, PollFlags::IN)];
        match poll(&mut ready, None) {
            Err(Errno::INTR) => continue,
            Ok(_) if !ready[0].revents().contains(PollFlags::HUP) => {}
            _ => return,
        }
        let listener = listener.as_raw_fd();
        // SAFETY: the struct holds only integers, and the kernel wants it zeroed.
        let mut request: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: this ioctl writes one `seccomp_notif`.
        if unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut request) } < 0 {
            // A signal has interrupted the caller.
            continue;
        }
        let call = Call {
            thread: request.pid,
            number: request.data.nr.into(),
            arguments: request.data.args,
        };
        let (val, error, flags) = match answer(&call) {
            Answer::Continue => (0, 0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
            Answer::Return(value) => (value, 0, 0),
            Answer::Fail(errno) => (0, -errno, 0),
        };
        let response = libc::seccomp_notif_resp {
            id: request.id,
            val,
            error,
            flags,
        };
        // SAFETY: this ioctl reads one `seccomp_notif_resp`. It fails if the caller was killed.
        unsafe {
            libc::ioctl(
                listener,
                libc::SECCOMP_IOCTL_NOTIF_SEND,
                &raw const response,
            )
        };
    }
}
