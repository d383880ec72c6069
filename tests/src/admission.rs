//! Limits how many agents the tests of this machine run at once, to `SKEP_AGENTS_MAX`.
//!
//! Each test is a process. It waits for room before it creates its first node, and then publishes
//! its number of agents as the length of a file that it keeps locked. The kernel releases that lock
//! however the test ends.
//!
//! Invariant: a test waits only once. So two tests never wait for each other, and no wait falls
//! into a scenario. A test that adds agents later may exceed the limit, and delays the next one.

use std::fs::{self, File};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const DIR: &str = "/run/skep-tests";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

static OWN_FILE: OnceLock<File> = OnceLock::new();
static OWN_AGENTS: AtomicU64 = AtomicU64::new(0);

/// Waits until `agents` more fit on this machine, unless this test has waited before.
pub(crate) fn wait_for_room(agents: usize) {
    let Ok(limit) = std::env::var("SKEP_AGENTS_MAX") else {
        return;
    };
    let limit = limit.parse().expect("SKEP_AGENTS_MAX is a number");
    OWN_FILE.get_or_init(|| {
        let start = Instant::now();
        fs::create_dir_all(DIR).expect("create a directory under /run");
        // The others queue behind this lock, so that small tests cannot starve a large one.
        let queue = File::open(DIR).expect("open the directory");
        queue.lock().expect("lock the directory");
        let name = std::process::id().to_string();
        loop {
            if let Some(file) = try_admit(Path::new(DIR), &name, agents as u64, limit) {
                eprintln!("waited {:.1?} for other tests' agents", start.elapsed());
                return file;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}

/// Returns the test's locked file if its agents fit. A test that is too large runs alone.
fn try_admit(dir: &Path, name: &str, agents: u64, limit: u64) -> Option<File> {
    let mut running = 0;
    for entry in fs::read_dir(dir).expect("list the running tests") {
        let path = entry.expect("list the running tests").path();
        let file = File::open(&path).expect("open a test's file");
        if file.try_lock().is_ok() {
            fs::remove_file(path).expect("remove the file of an ended test");
        } else {
            running += file.metadata().expect("a file has a length").len();
        }
    }
    if running > 0 && running + agents > limit {
        return None;
    }
    let file = File::create(dir.join(name)).expect("create this test's file");
    file.lock().expect("lock this test's file");
    file.set_len(agents).expect("publish this test's agents");
    Some(file)
}

/// Counts one agent or dockerd of this test. The test is charged the most that it has had at once.
pub(crate) struct CountedAgent;

impl CountedAgent {
    pub(crate) fn new() -> Self {
        wait_for_room(1);
        let agents = OWN_AGENTS.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(file) = OWN_FILE.get()
            && file.metadata().is_ok_and(|known| known.len() < agents)
        {
            file.set_len(agents).expect("publish this test's agents");
        }
        Self
    }
}

impl Drop for CountedAgent {
    fn drop(&mut self) {
        OWN_AGENTS.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_is_admitted_when_its_agents_fit_or_it_is_alone() {
        let dir = tempfile::tempdir().unwrap();
        let admit = |name, agents| try_admit(dir.path(), name, agents, 6);
        let first = admit("first", 4).unwrap();
        assert!(admit("second", 3).is_none());
        let second = admit("second", 2).unwrap();
        first.unlock().unwrap();
        assert!(admit("large", 100).is_none());
        second.unlock().unwrap();
        assert!(admit("large", 100).is_some());
    }
}
