//! Cleans up after test nodes, including those of a killed test run.
//!
//! A node's directory, network namespace and cgroup all contain its name. The name includes the PID
//! of the test run, which distinguishes a dead run's leftovers from a concurrent run's resources.

use crate::loop_device::LoopDevice;
use crate::program::run;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Kept short because a Unix socket path is limited to 107 bytes.
const BASE: &str = "/tmp/skep-t";
/// Timeout for killed processes to exit. They normally take milliseconds, so exceeding it indicates
/// a bug and is logged.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The name shared by all resources of one node or LAN.
#[derive(Clone, Debug)]
pub(crate) struct ResourceName {
    text: String,
}

impl ResourceName {
    pub(crate) fn netns(&self) -> String {
        format!("skt-{}", self.text)
    }

    pub(crate) fn cgroup(&self) -> String {
        format!("skt-{}", self.text)
    }

    pub(crate) fn dir(&self) -> PathBuf {
        Path::new(BASE).join(&self.text)
    }

    /// Kills all of the node's processes and removes its mounts and cgroups.
    pub(crate) fn tear_down(&self) {
        self.thaw();
        self.unthrottle();
        let deadline = Instant::now() + KILL_TIMEOUT;
        // One scan of /proc misses a process whose parent forks it and exits during that scan.
        let mut empty_scans = 0;
        while empty_scans < 2 {
            let pids = self.processes();
            if pids.is_empty() {
                empty_scans += 1;
                continue;
            }
            empty_scans = 0;
            for pid in pids {
                let _ = kill_process(pid, Signal::KILL);
            }
            if Instant::now() > deadline {
                eprintln!(
                    "{}: processes do not die: {:?}",
                    self.text,
                    self.processes()
                );
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        unmount_below(&self.dir());
        for dir in cgroups(&self.cgroup()) {
            remove_cgroup(&dir);
        }
    }

    /// Sends SIGSTOP to all of the node's processes, also to those that they start meanwhile.
    pub(crate) fn stop_processes(&self) {
        let mut stopped = Vec::new();
        crate::until("the node's processes are stopped", || {
            let mut pids = self.processes();
            pids.retain(|pid| !stopped.contains(pid));
            for pid in &pids {
                let _ = kill_process(*pid, Signal::STOP);
                stopped.push(*pid);
            }
            pids.is_empty().then_some(())
        });
    }

    /// Removes the limit of the node's disk, because a process that waits for a write does not act
    /// on SIGKILL.
    pub(crate) fn unthrottle(&self) {
        if let Some(device) = LoopDevice::find(self) {
            device.unthrottle();
        }
    }

    /// Removes the disk and the directory, which also frees the name.
    pub(crate) fn release(&self) {
        if let Some(device) = LoopDevice::find(self) {
            device.detach();
        }
        drop(fs::remove_dir_all(self.dir()));
    }

    /// Thaws the node's cgroups, because a frozen process does not act on SIGKILL.
    fn thaw(&self) {
        for dir in cgroups(&self.cgroup()) {
            walk_dirs(&dir, &mut |dir| {
                drop(fs::write(dir.join("freezer.state"), "THAWED"));
                drop(fs::write(dir.join("cgroup.freeze"), "0"));
            });
        }
    }

    /// Returns the node's processes. They are in its cgroups or network namespace, have its
    /// directory on their command line, or have their root in that directory.
    fn processes(&self) -> Vec<Pid> {
        let dir = self.dir().to_string_lossy().into_owned();
        let cgroup = format!("/{}", self.cgroup());
        let netns = inode(&Path::new("/run/netns").join(self.netns()));
        let root = inode(Path::new("/"));
        let mut found = Vec::new();
        for (number, at) in numbered_processes() {
            if number == 1 || number == std::process::id().cast_signed() || is_dead(&at) {
                continue;
            }
            let read = |file: &str| fs::read(at.join(file)).unwrap_or_default();
            let contains =
                |bytes: Vec<u8>, needle: &str| String::from_utf8_lossy(&bytes).contains(needle);
            // Other mount namespaces may also see this directory's mounts. Only a process whose
            // root is in it belongs to a container.
            let rooted = inode(&at.join("root")) != root
                && read_text(&at.join("mountinfo"))
                    .lines()
                    .any(|line| line.split(' ').nth(4) == Some("/") && line.contains(&dir));
            let ours = contains(read("cgroup"), &cgroup)
                || contains(read("cmdline"), &dir)
                || (netns.is_some() && inode(&at.join("ns/net")) == netns)
                || rooted;
            if ours {
                found.extend(Pid::from_raw(number));
            }
        }
        found
    }
}

/// Allocates a unique name and creates its directory. The first call also cleans up after dead test
/// runs.
pub(crate) fn claim(kind: &str) -> ResourceName {
    static SWEEP: Once = Once::new();
    static NEXT: AtomicU32 = AtomicU32::new(0);
    SWEEP.call_once(sweep);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let name = ResourceName {
        // The trailing dot keeps one name from being a prefix of another, because names are matched
        // as substrings.
        text: format!("{}-{kind}{number}.", std::process::id()),
    };
    fs::create_dir_all(name.dir()).expect("create a directory under /tmp");
    name
}

/// Deletes a network namespace if it exists.
pub(crate) fn remove_netns(netns: &str) {
    if Path::new("/run/netns").join(netns).exists() {
        drop(run(Command::new("ip").args(["netns", "del", netns])));
    }
}

/// Removes the leftovers of test runs whose process no longer exists.
fn sweep() {
    fs::create_dir_all(BASE).expect("create a directory under /tmp");
    // Every test's process sweeps. Two that detached one loop device could take it from a third.
    let lock = fs::File::open(BASE).expect("open the directory");
    lock.lock().expect("lock the directory");
    // An overlayfs upper directory cannot itself be on overlayfs, which /tmp in a container often
    // is.
    let kind = run(Command::new("stat").args(["-f", "-c", "%T", BASE]));
    if kind.out.trim() == "overlayfs" {
        run(Command::new("mount").args(["-t", "tmpfs", "skep-t", BASE])).ok();
    }
    let entries = fs::read_dir(BASE).into_iter().flatten().flatten();
    for entry in entries {
        let text = entry.file_name().to_string_lossy().into_owned();
        let owner = text.split('-').next().unwrap_or_default();
        // This process has claimed nothing yet, so a name with its PID is an earlier process's.
        let has_ended =
            |pid: u32| pid == std::process::id() || !Path::new("/proc").join(owner).exists();
        if owner.parse().is_ok_and(has_ended) {
            let name = ResourceName { text };
            name.tear_down();
            remove_netns(&name.netns());
            name.release();
        }
    }
}

/// Unmounts everything below `dir`, newest first.
pub(crate) fn unmount_below(dir: &Path) {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let below = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .filter(|at| Path::new(at).starts_with(dir));
    let mut below: Vec<&str> = below.collect();
    below.reverse();
    for at in below {
        let _ = unmount(at, UnmountFlags::DETACH);
    }
}

/// Returns the node's directory in each cgroup hierarchy.
fn cgroups(name: &str) -> Vec<PathBuf> {
    let base = Path::new("/sys/fs/cgroup");
    let mut bases = vec![base.to_path_buf()];
    bases.extend(
        fs::read_dir(base)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path()),
    );
    let dirs = bases.into_iter().map(|base| base.join(name));
    dirs.filter(|dir| dir.is_dir()).collect()
}

/// Removes a cgroup and those below it, and kills the processes that are still in them.
fn remove_cgroup(dir: &Path) {
    let mut dirs = Vec::new();
    walk_dirs(dir, &mut |dir| dirs.push(dir.to_path_buf()));
    let deadline = Instant::now() + KILL_TIMEOUT;
    for dir in dirs.iter().rev() {
        // A cgroup is busy for a moment after its last process died.
        while fs::remove_dir(dir).is_err() && dir.exists() {
            let members = read_text(&dir.join("cgroup.procs"));
            if Instant::now() > deadline {
                eprintln!(
                    "cannot remove the cgroup {}, with the processes {members:?}",
                    dir.display()
                );
                return;
            }
            let numbers = members.lines().filter_map(|line| line.parse().ok());
            for pid in numbers.filter_map(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Calls `visit` on `dir` and all below it, parents first.
fn walk_dirs(dir: &Path, visit: &mut impl FnMut(&Path)) {
    visit(dir);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            walk_dirs(&entry.path(), visit);
        }
    }
}

fn numbered_processes() -> impl Iterator<Item = (i32, PathBuf)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

/// Returns whether a process is gone or a zombie, which only its parent can reap.
fn is_dead(at: &Path) -> bool {
    let stat = fs::read_to_string(at.join("stat")).unwrap_or_default();
    stat.rsplit(") ")
        .next()
        .is_none_or(|tail| tail.is_empty() || tail.starts_with('Z'))
}

fn read_text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn inode(path: &Path) -> Option<u64> {
    use std::os::unix::fs::MetadataExt;
    fs::metadata(path).ok().map(|data| data.ino())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Background, until};

    #[test]
    #[ignore = "needs root"]
    fn a_process_that_the_scan_misses_is_killed_through_its_cgroup() {
        let name = claim("c");
        let mut roots = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"]
            .map(Path::new)
            .into_iter();
        let root = roots.find(|root| root.is_dir()).unwrap();
        let cgroup = root.join(name.cgroup()).join("container");
        fs::create_dir_all(&cgroup).unwrap();
        // A process whose main thread has exited looks like a zombie.
        let script = "import ctypes, pathlib, sys, threading, time\n\
                      pathlib.Path(sys.argv[1], 'cgroup.procs').write_text('0')\n\
                      threading.Thread(target=time.sleep, args=[600]).start()\n\
                      ctypes.CDLL(None).pthread_exit(None)";
        let mut process =
            Background::start(Command::new("python3").args(["-c", script]).arg(&cgroup));
        let proc_dir = Path::new("/proc").join(process.pid().to_string());
        until("the main thread exits", || is_dead(&proc_dir).then_some(()));
        assert!(!process.has_exited(), "{}", process.output());

        name.tear_down();
        assert!(cgroups(&name.cgroup()).is_empty());
        name.release();
    }
}
