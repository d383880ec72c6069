//! Reads signals from a signalfd. They are blocked in all threads, and one thread reads them in
//! order.

use std::fs::File;
use std::io::{self, Read};
use std::mem::{MaybeUninit, size_of};
use std::os::fd::FromRawFd;

/// The signals to forward to a container, and SIGWINCH.
const FORWARDED: &[i32] = &[
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGCONT,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGWINCH,
    libc::SIGPROF,
    libc::SIGVTALRM,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGSYS,
    libc::SIGPWR,
    libc::SIGIO,
    libc::SIGSTKFLT,
];

/// A signalfd.
pub(crate) struct Signals(File);

impl Signals {
    /// Blocks the signals in this thread and in those that it spawns later, and opens a signalfd
    /// for them. Must be called before any other thread exists.
    pub(crate) fn block(signals: &[i32]) -> io::Result<Self> {
        let mut set = MaybeUninit::<libc::sigset_t>::uninit();
        // SAFETY: sigemptyset fills the set it is given; the pointer is valid.
        unsafe { libc::sigemptyset(set.as_mut_ptr()) };
        for signal in signals {
            // SAFETY: the set was initialised above; sigaddset only checks the number.
            unsafe { libc::sigaddset(set.as_mut_ptr(), *signal) };
        }
        // SAFETY: the set is initialised; a null pointer is allowed for the old mask.
        let errno =
            unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, set.as_ptr(), std::ptr::null_mut()) };
        if errno != 0 {
            return Err(io::Error::from_raw_os_error(errno));
        }
        // SAFETY: the set is initialised; -1 requests a new descriptor.
        let fd = unsafe { libc::signalfd(-1, set.as_ptr(), libc::SFD_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and has no other owner.
        Ok(Self(unsafe { File::from_raw_fd(fd) }))
    }

    /// Blocks all signals that can be forwarded to a container, and SIGWINCH.
    pub(crate) fn block_all() -> io::Result<Self> {
        Self::block(FORWARDED)
    }

    /// Waits for the next signal.
    pub(crate) fn next(&mut self) -> io::Result<i32> {
        let mut info = [0_u8; size_of::<libc::signalfd_siginfo>()];
        self.0.read_exact(&mut info)?;
        // The signal number is the first field, in native byte order.
        let [a, b, c, d, ..] = info;
        i32::try_from(u32::from_ne_bytes([a, b, c, d])).map_err(io::Error::other)
    }
}

/// Returns a signal's name for the API, or its number if it has no name here.
pub(crate) fn name(signal: i32) -> String {
    let name = match signal {
        libc::SIGHUP => "HUP",
        libc::SIGINT => "INT",
        libc::SIGQUIT => "QUIT",
        libc::SIGTERM => "TERM",
        libc::SIGUSR1 => "USR1",
        libc::SIGUSR2 => "USR2",
        libc::SIGALRM => "ALRM",
        libc::SIGCONT => "CONT",
        libc::SIGTSTP => "TSTP",
        libc::SIGTTIN => "TTIN",
        libc::SIGTTOU => "TTOU",
        _ => return signal.to_string(),
    };
    name.to_owned()
}
