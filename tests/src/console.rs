//! Fails a test as soon as the kernel of one of its guests reports an oops or a lockup.
//!
//! Such a guest may freeze, and its test would only time out many minutes later. So each wait of the
//! harness reads the consoles of the guests that its thread has started.

use crate::background::{Background, Output};
use std::cell::RefCell;
use std::process::Command;
use std::sync::{Arc, Weak};

/// How the kernels for ARM and x86 begin their reports. The bracket ends the time stamp.
const FAULT_MARKS: [&str; 8] = [
    "] Internal error: ",
    "] Oops: ",
    "] BUG: ",
    "] kernel BUG at ",
    "] general protection fault, ",
    "] general protection fault: ",
    "] watchdog: BUG: ",
    "] Kernel panic - not syncing",
];

thread_local! {
    static WATCHED: RefCell<Vec<Weak<Output>>> = const { RefCell::new(Vec::new()) };
}

/// Returns the first line in which a kernel reports an oops, a lockup or a panic.
pub fn kernel_fault(console: &str) -> Option<&str> {
    let mut lines = console.lines();
    lines.find(|line| FAULT_MARKS.iter().any(|mark| line.contains(mark)))
}

/// Starts an emulator whose output is its guest's console, and watches that until it is dropped.
pub(crate) fn start_watched(emulator: &mut Command) -> Background {
    let emulator = Background::start(emulator);
    WATCHED.with_borrow_mut(|watched| watched.push(Arc::downgrade(emulator.shared_output())));
    emulator
}

/// Returns the first fault on the consoles that this thread watches, unless its test has failed.
pub(crate) fn watched_fault() -> Option<String> {
    if std::thread::panicking() {
        return None;
    }
    WATCHED.with_borrow(|watched| {
        let mut consoles = watched.iter().filter_map(Weak::upgrade);
        consoles.find_map(|console| kernel_fault(&console.text()).map(str::to_owned))
    })
}

/// Panics if a console that this thread watches has a fault.
#[track_caller]
pub(crate) fn check() {
    if let Some(fault) = watched_fault() {
        panic!("a guest's kernel has failed: {fault}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OOPS: &str = "[  812.1] Internal error: Oops: 0000000096000004 [#1] SMP";

    fn start_failing_guest() -> Background {
        start_watched(Command::new("sh").args(["-c", r#"echo "$0"; exec sleep 60"#, OOPS]))
    }

    #[test]
    #[should_panic = "a guest's kernel has failed: [  812.1] Internal error: Oops"]
    fn an_oops_ends_a_wait() {
        let _guest = start_failing_guest();
        crate::until("the frozen guest answers", || None::<()>);
    }

    #[test]
    #[should_panic = "a guest's kernel has failed"]
    fn an_oops_ends_a_command() {
        let _guest = start_failing_guest();
        crate::run(Command::new("sh").args(["-c", "sleep 30"]));
    }

    #[test]
    fn a_crash_of_a_program_is_no_fault_of_the_kernel() {
        let console = "[ 5.0] traps: app[7] general protection fault ip:1\n[ 6.0] app: DEBUG: up\n";
        assert_eq!(kernel_fault(console), None);
    }
}
