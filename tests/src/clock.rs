//! A wall clock of one node, which a test can step. The agent and its shims read it.
//!
//! Time namespaces do not cover `CLOCK_REALTIME`, and a static binary ignores `LD_PRELOAD`. So the
//! harness answers `clock_gettime` through seccomp. A process makes that system call only if it
//! finds no vDSO. musl calls `set_tid_address` before `main`, and at that moment the harness clears
//! the program header count in the process's own copy of the vDSO.
//!
//! Invariant: the machine's clock is never changed. Containers, clients, file times and the
//! kernel's timers keep the machine's time.

use crate::node::Node;
use crate::program::run;
use crate::seccomp::{self, Answer, Call, Rule};
use rustix::time::{ClockId, clock_gettime};
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Offset of `e_phnum` in a 64-bit ELF header, in bytes.
const PROGRAM_HEADER_COUNT_OFFSET: u64 = 56;

const RULES: [Rule; 4] = [
    Rule {
        number: libc::SYS_set_tid_address,
        first_argument: None,
    },
    Rule {
        number: libc::SYS_clock_gettime,
        first_argument: Some(libc::CLOCK_REALTIME as u32),
    },
    Rule {
        number: libc::SYS_clock_adjtime,
        first_argument: Some(libc::CLOCK_REALTIME as u32),
    },
    Rule {
        number: libc::SYS_adjtimex,
        first_argument: None,
    },
];

/// A clock that runs at a distance from the machine's.
#[derive(Clone, Default)]
pub(crate) struct Clock {
    seconds_ahead: Arc<AtomicI64>,
}

impl Clock {
    /// Spawns a command that ends by executing `binary`.
    pub(crate) fn spawn(&self, command: &mut Command, binary: &Path) -> io::Result<Child> {
        // glibc's loader has found the vDSO before the harness can hide it.
        let libraries = run(Command::new("ldd").arg(binary));
        assert!(
            !libraries.out.contains("libc.so"),
            "a node with its own clock needs a static binary, as from cross/build: {libraries}"
        );
        let clock = self.clone();
        seccomp::spawn(command, &RULES, move |call| {
            let answer = clock.answer(call);
            answer.unwrap_or_else(|error| Answer::Fail(error.raw_os_error().unwrap_or(libc::EIO)))
        })
    }

    fn answer(&self, call: &Call) -> io::Result<Answer> {
        if is_in_container(call.thread)? {
            return Ok(Answer::Continue);
        }
        match call.number {
            libc::SYS_set_tid_address => hide_vdso(call.thread).map(|()| Answer::Continue),
            libc::SYS_clock_gettime => {
                let now = clock_gettime(ClockId::Realtime);
                let seconds = now.tv_sec + self.seconds_ahead.load(Ordering::Relaxed);
                let timespec = [seconds.to_ne_bytes(), now.tv_nsec.to_ne_bytes()];
                write_memory(call.thread, call.arguments[1], timespec.as_flattened())?;
                Ok(Answer::Return(0))
            }
            // The machine's NTP daemon does not synchronize this clock.
            _ => Ok(Answer::Return(libc::TIME_ERROR.into())),
        }
    }
}

fn is_in_container(thread: u32) -> io::Result<bool> {
    Ok(fs::read_link(format!("/proc/{thread}/ns/pid"))? != fs::read_link("/proc/self/ns/pid")?)
}

fn hide_vdso(thread: u32) -> io::Result<()> {
    let maps = fs::read_to_string(format!("/proc/{thread}/maps"))?;
    let vdso = maps.lines().find(|line| line.ends_with("[vdso]"));
    let Some((start, _)) = vdso.and_then(|line| line.split_once('-')) else {
        return Ok(());
    };
    let start = u64::from_str_radix(start, 16).map_err(io::Error::other)?;
    // The kernel copies the page for this process, as for a debugger's breakpoint.
    write_memory(thread, start + PROGRAM_HEADER_COUNT_OFFSET, &[0; 2])
}

fn write_memory(thread: u32, address: u64, bytes: &[u8]) -> io::Result<()> {
    let path = format!("/proc/{thread}/mem");
    let memory = OpenOptions::new().write(true).open(path)?;
    memory.write_all_at(bytes, address)
}

impl Node {
    /// Gives the node a wall clock of its own, which shows the machine's time until `step_clock`.
    /// It is not synchronized by NTP, and keeps running while the node is off.
    ///
    /// # Panics
    /// If the agent is running.
    pub fn use_own_clock(&mut self) {
        assert!(!self.has_agent(), "a running agent cannot change clocks");
        self.clock = Some(Clock::default());
    }

    /// Steps the node's clock forwards, or backwards if `seconds` is negative.
    ///
    /// # Panics
    /// Unless `use_own_clock` was called.
    pub fn step_clock(&self, seconds: i64) {
        let clock = self.clock.as_ref().expect("use_own_clock comes first");
        clock.seconds_ahead.fetch_add(seconds, Ordering::Relaxed);
    }
}
