//! Limits the kernel's readahead for the agent's program when memory is short.
//!
//! For each page of code that is not in memory, the kernel reads a hundred kilobytes or more. When
//! memory is short, those pages evict the agent's working set, and the agent thrashes.
//! The kernel stops that by itself for other files, but recent versions make an exception for
//! code, and also ignore `MADV_RANDOM` there. They never read code beyond the end of its mapping,
//! so the agent splits that into many small ones.

use skep_base::machine;
use skep_base::reactor::Timer;
use std::time::Duration;

/// The checks share their wake-ups with the transport's.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// This many checks in a row that find major faults mean thrashing. The first use of some code
/// causes faults too, but only once.
const FAULTING_CHECKS_MIN: u32 = 3;
/// The size of each small mapping. The kernel needs 300 kB for them all.
const MAPPING_BYTES: usize = 16 << 10;

/// Detects thrashing from the process's count of major faults.
#[derive(Default)]
struct FaultHistory {
    major_faults: u64,
    /// How many of the latest checks in a row have found new faults.
    faulting_checks: u32,
}

impl FaultHistory {
    /// Takes the process's count of major faults, and returns whether the process is thrashing.
    fn check(&mut self, major_faults: u64) -> bool {
        if major_faults > self.major_faults {
            self.faulting_checks += 1;
        } else {
            self.faulting_checks = 0;
        }
        self.major_faults = major_faults;
        self.faulting_checks >= FAULTING_CHECKS_MIN
    }
}

/// Waits until the agent thrashes. The limit then stays, because memory will be short again.
pub(crate) async fn limit_when_thrashing() {
    let mut history = FaultHistory::default();
    while !history.check(major_faults()) {
        Timer::next_tick(CHECK_INTERVAL).await;
    }
    log::debug!("memory is short, so the agent reads its program in small pieces from now on");
    split_program();
}

fn major_faults() -> u64 {
    // SAFETY: all zeros are a valid `rusage`, and the call only writes to that value.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    u64::try_from(usage.ru_majflt).unwrap_or_default()
}

/// Splits the mappings of the program's read-only part. The kernel merges neighbours with equal
/// flags, so every second one gets a flag without effect: no core dump has these pages anyway.
fn split_program() {
    // The linker defines these at the start of the program, and at the end of its code.
    unsafe extern "C" {
        static __executable_start: u8;
        static _etext: u8;
    }
    let start = &raw const __executable_start;
    let length = (&raw const _etext).addr() - start.addr();
    let bytes = MAPPING_BYTES.max(machine::page_bytes() as usize);
    // The first piece keeps its flags, because a core dump takes the build ID from there.
    for offset in (bytes..length.saturating_sub(bytes)).step_by(2 * bytes) {
        let piece = start.wrapping_add(offset).cast_mut();
        // SAFETY: the advice changes no content. If it fails, the piece merely stays larger.
        unsafe { libc::madvise(piece.cast(), bytes, libc::MADV_DONTDUMP) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_faults_are_thrashing() {
        // Each check finds new faults (`x`) or none (`.`).
        for (checks, expected) in [("xx.xx.xx", false), ("xxx", true), ("x..xxx", true)] {
            let mut history = FaultHistory::default();
            let mut major_faults = 0;
            let is_thrashing = checks.chars().any(|check| {
                major_faults += u64::from(check == 'x');
                history.check(major_faults)
            });
            assert_eq!(is_thrashing, expected, "{checks}");
        }
    }

    #[test]
    fn no_mapping_of_the_programs_code_stays_large() {
        let program = std::env::current_exe().unwrap();
        let largest_bytes = || {
            let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
            let is_code =
                |line: &&str| line.contains(" r-x") && line.ends_with(program.to_str().unwrap());
            let sizes = maps.lines().filter(is_code).map(|line| {
                let mut bounds = line
                    .split(['-', ' '])
                    .map(|hex| usize::from_str_radix(hex, 16));
                let start = bounds.next().unwrap().unwrap();
                bounds.next().unwrap().unwrap() - start
            });
            sizes.max().unwrap()
        };
        assert!(largest_bytes() > 1 << 20);
        split_program();
        // A page has up to 64 kB, and the last mapping takes the remainder.
        assert!(largest_bytes() <= 256 << 10, "{} bytes", largest_bytes());
    }
}
