//! Raises the CPU priority of single threads.
//!
//! Invariant: no thread or process inherits a raised priority, so no container does.

use rustix::process::{getpriority_process, setpriority_process};
use std::io;

/// Such a thread gets nine times the CPU time of another in its cgroup, if both are busy.
const RAISED_NICE: i32 = -10;

/// Raises or restores the calling thread's priority. A nice value that the operator chose stays.
///
/// # Errors
/// Fails without `CAP_SYS_NICE`.
pub fn set_raised(is_raised: bool) -> io::Result<()> {
    // SAFETY: the call takes no pointer. musl's wrappers of the scheduler's calls only fail.
    let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, 0) };
    let normal = (libc::SCHED_OTHER, 0);
    let raised = (libc::SCHED_RESET_ON_FORK, RAISED_NICE);
    let (old, new) = if is_raised {
        (normal, raised)
    } else {
        (raised, normal)
    };
    if (policy as libc::c_int, getpriority_process(None)?) != old {
        return Ok(());
    }
    let parameter: libc::c_int = 0;
    // SAFETY: the kernel reads its `sched_param`, which is one integer.
    if unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, new.0, &raw const parameter) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(setpriority_process(None, new.1)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_raised_priority_is_not_inherited_and_replaces_no_chosen_one() {
        let nice = || getpriority_process(None).unwrap();
        for (chosen, raised) in [(0, RAISED_NICE), (5, 5), (RAISED_NICE, RAISED_NICE)] {
            setpriority_process(None, chosen).unwrap();
            set_raised(true).unwrap();
            assert_eq!(nice(), raised);
            assert_eq!(std::thread::spawn(nice).join().unwrap(), chosen);
            set_raised(false).unwrap();
            assert_eq!(nice(), chosen);
        }
    }
}
