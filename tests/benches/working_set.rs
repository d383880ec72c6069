//! Finds the smallest memory cgroup in which an idle manager of five nodes has no refaults: it never
//! has to read a page again that the kernel reclaimed. The cgroup is charged for the program's
//! pages, its anonymous memory and what the kernel holds for it.

use crate::report::{Budget, Report};
use rustix::fs::{Advice, fadvise};
use skep_tests::{Cluster, Node};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The limits that the search bisects, in MiB.
const LIMITS: [u64; 15] = [4, 5, 6, 7, 8, 9, 10, 11, 12, 14, 16, 20, 24, 32, 64];
/// A limit suffices if the manager has no refault for this long.
const WINDOW: Duration = Duration::from_secs(10);
/// Windows for each limit. Lowering a limit also evicts pages in use, which come back once. The
/// agent uses some of those only once a minute.
const WINDOWS_MAX: usize = 9;
const CGROUPS: &str = "/sys/fs/cgroup";

pub(crate) fn measure(report: &mut Report) {
    let mut cluster = Cluster::unjoined(5);
    let cgroup = MemoryCgroup::create(&cluster[0]);
    cluster[0].stop_agent();
    cgroup.start_agent(&mut cluster[0]);
    cluster.init();
    for (number, role) in (1..).zip(["manager", "manager", "worker", "worker"]) {
        cluster.join(number, role).ok();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    // Not `partition_point`, which may try a limit twice.
    let mut smallest = 0;
    let mut end = LIMITS.len();
    while smallest < end {
        let middle = smallest.midpoint(end);
        let mib = LIMITS[middle];
        let suffices = cgroup.set_limit(mib) && (0..WINDOWS_MAX).any(|_| cgroup.is_quiet());
        eprintln!("{mib} MiB suffice: {suffices}");
        if cgroup.is_empty() {
            // The kernel has killed the agent for lack of memory.
            cluster[0].kill_agent();
            cgroup.start_agent(&mut cluster[0]);
        }
        if suffices {
            end = middle;
        } else {
            smallest = middle + 1;
        }
    }
    let mib = LIMITS
        .get(smallest)
        .map_or(f64::INFINITY, |mib| *mib as f64);
    let what = "smallest cgroup of an idle manager without refaults";
    report.add_row(what, "MiB", mib, None, Budget::AtMost(10.0));
}

/// A memory cgroup for one agent. It is below the node's cgroup, and so is removed with the node.
struct MemoryCgroup {
    dir: PathBuf,
    is_v2: bool,
}

impl MemoryCgroup {
    fn create(node: &Node) -> Self {
        let root = Path::new(CGROUPS);
        let is_v2 = root.join("cgroup.controllers").exists();
        let parent = root.join(if is_v2 { "" } else { "memory" });
        let parent = parent.join(node.cgroup());
        let dir = parent.join("agent");
        fs::create_dir_all(&dir).expect("create a memory cgroup");
        if is_v2 {
            for above in [root, &parent] {
                let enabled = fs::write(above.join("cgroup.subtree_control"), "+memory");
                enabled.expect("enable the memory controller");
            }
            // The file exists only if the kernel supports swap.
            drop(fs::write(dir.join("memory.swap.max"), "0"));
        } else {
            fs::write(dir.join("memory.swappiness"), "0").expect("turn off swapping");
        }
        Self { dir, is_v2 }
    }

    /// Starts the agent in this cgroup, with the largest limit. The kernel charges a page to the
    /// cgroup that reads it first, so the binary leaves the page cache beforehand.
    fn start_agent(&self, node: &mut Node) {
        assert!(self.set_limit(LIMITS[LIMITS.len() - 1]));
        let binary = File::open(node.binary()).expect("open the node's binary");
        binary.sync_all().expect("sync the binary");
        fadvise(&binary, 0, None, Advice::DontNeed).expect("evict the binary");
        node.set_private_mounts(&format!("echo $$ >{}/cgroup.procs", self.dir.display()));
        node.start_agent();
        let mapped = self.stat(|key| key == "mapped_file" || key == "file_mapped");
        assert!(
            mapped > 1 << 20,
            "the binary is not charged to the cgroup: is it on a tmpfs?"
        );
    }

    /// Returns false if the kernel cannot reclaim enough.
    fn set_limit(&self, mib: u64) -> bool {
        let file = if self.is_v2 {
            "memory.max"
        } else {
            "memory.limit_in_bytes"
        };
        match fs::write(self.dir.join(file), (mib << 20).to_string()) {
            Ok(()) => true,
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => false,
            Err(error) => panic!("{file}: {error}"),
        }
    }

    /// Returns whether the agent lives through a window without refaults. Major faults count too,
    /// because under pressure the kernel forgets which pages it has evicted.
    fn is_quiet(&self) -> bool {
        let faults =
            || self.stat(|key| key.starts_with("workingset_refault") || key == "pgmajfault");
        let before = faults();
        std::thread::sleep(WINDOW);
        faults() == before && !self.is_empty()
    }

    fn is_empty(&self) -> bool {
        self.read("cgroup.procs").is_empty()
    }

    /// Returns the sum of the selected counters of `memory.stat`.
    fn stat(&self, is_selected: impl Fn(&str) -> bool) -> u64 {
        let text = self.read("memory.stat");
        let counters = text.lines().filter_map(|line| line.split_once(' '));
        let selected = counters.filter(|(key, _)| is_selected(key));
        let numbers = selected.map(|(_, value)| value.parse::<u64>().expect("a number"));
        numbers.reduce(|a, b| a + b).expect("the counter exists")
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).expect("read a cgroup file")
    }
}
