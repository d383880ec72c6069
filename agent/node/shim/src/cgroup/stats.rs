//! Reads a container's resource usage, as Docker reports it, from its cgroup and network namespace.
//! Blocks for about a dozen small reads.
//!
//! A missing file (for example, without a memory controller) leaves its values at zero.

use crate::cgroup;
use skep_model::Usage;
use skep_model::stats::{BlockStats, InterfaceStats, Stats};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Nanoseconds in one tick of /proc/stat and of v1's cpuacct.stat: the kernel
/// reports both in hundredths of a second on all our architectures.
const TICK_NANOS: u64 = 10_000_000;

/// Reads all statistics. `pid` is a process in the container's network namespace. The caller sets
/// the timestamp.
pub fn read(cgroup: &Path, pid: i32) -> Stats {
    let mut stats = Stats::default();
    match cgroup::unified_dir(cgroup) {
        Some(dir) => read_v2(&CgroupDir { path: dir }, &mut stats),
        None => read_v1(cgroup, &mut stats),
    }
    let total = host_memory(&read_text("/proc/meminfo"));
    if stats.memory.limit == 0 || stats.memory.limit > total {
        stats.memory.limit = total;
    }
    (stats.cpu.system, stats.cpu.online) = host_cpu(&read_text("/proc/stat"));
    stats.networks = parse_net_dev(&read_text(&format!("/proc/{pid}/net/dev")));
    stats
}

/// Reads only the autoscaling metrics, from two small files.
pub fn usage(cgroup: &Path, pid: impl std::fmt::Display) -> Usage {
    let cpu_nanos = match cgroup::unified_dir(cgroup) {
        Some(dir) => {
            let cpu = CgroupDir { path: dir }.table("cpu.stat");
            cpu.get("usage_usec").copied().unwrap_or(0) * 1000
        }
        None => CgroupDir {
            path: cgroup::controller_dir(cgroup, "cpuacct"),
        }
        .number("cpuacct.usage"),
    };
    Usage {
        cpu_nanos,
        connections: passive_opens(&read_text(&format!("/proc/{pid}/net/snmp"))),
    }
}

/// Returns the number of TCP connections accepted in a network namespace. In `snmp`, one line has
/// the counter names and the next has the values.
fn passive_opens(snmp: &str) -> u64 {
    let mut lines = snmp.lines().filter_map(|line| line.strip_prefix("Tcp: "));
    let Some(names) = lines.next() else {
        return 0;
    };
    let Some(values) = lines.next() else {
        return 0;
    };
    let mut pairs = names.split(' ').zip(values.split(' '));
    let found = pairs.find(|(name, _)| *name == "PassiveOpens");
    found.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
}

fn read_text(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Reads the files of one directory. A missing file reads as empty.
struct CgroupDir {
    path: PathBuf,
}

impl CgroupDir {
    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.path.join(name)).unwrap_or_default()
    }
    /// Reads a number. `max` and other non-numeric values give 0.
    fn number(&self, name: &str) -> u64 {
        self.text(name).trim().parse().unwrap_or(0)
    }
    fn table(&self, name: &str) -> BTreeMap<String, u64> {
        parse_table(&self.text(name))
    }
}

/// Parses lines of the form `name number`.
fn parse_table(text: &str) -> BTreeMap<String, u64> {
    let pair = |line: &str| {
        let (name, number) = line.split_once(' ')?;
        Some((name.to_owned(), number.trim().parse().ok()?))
    };
    text.lines().filter_map(pair).collect()
}

fn read_v2(files: &CgroupDir, stats: &mut Stats) {
    let cpu = files.table("cpu.stat");
    let get = |name: &str| cpu.get(name).copied().unwrap_or(0);
    stats.cpu.total = get("usage_usec") * 1000;
    stats.cpu.user = get("user_usec") * 1000;
    stats.cpu.kernel = get("system_usec") * 1000;
    stats.cpu.periods = get("nr_periods");
    stats.cpu.throttled_periods = get("nr_throttled");
    stats.cpu.throttled_time = get("throttled_usec") * 1000;
    stats.memory.usage = files.number("memory.current");
    stats.memory.limit = files.number("memory.max");
    stats.memory.failures = files
        .table("memory.events")
        .get("oom")
        .copied()
        .unwrap_or(0);
    stats.memory.details = files.table("memory.stat");
    stats.pids.current = files.number("pids.current");
    stats.pids.limit = files.number("pids.max");
    stats.block = parse_block_io_v2(&files.text("io.stat"));
}

fn read_v1(cgroup: &Path, stats: &mut Stats) {
    let files = |controller: &str| CgroupDir {
        path: cgroup::controller_dir(cgroup, controller),
    };
    let usage = files("cpuacct");
    stats.cpu.total = usage.number("cpuacct.usage");
    let split = usage.table("cpuacct.stat");
    stats.cpu.user = split.get("user").copied().unwrap_or(0) * TICK_NANOS;
    stats.cpu.kernel = split.get("system").copied().unwrap_or(0) * TICK_NANOS;
    let cores = usage.text("cpuacct.usage_percpu");
    stats.cpu.per_cpu = cores
        .split_whitespace()
        .filter_map(|n| n.parse().ok())
        .collect();
    let throttling = files("cpu").table("cpu.stat");
    let get = |name: &str| throttling.get(name).copied().unwrap_or(0);
    stats.cpu.periods = get("nr_periods");
    stats.cpu.throttled_periods = get("nr_throttled");
    stats.cpu.throttled_time = get("throttled_time");
    let memory = files("memory");
    stats.memory.usage = memory.number("memory.usage_in_bytes");
    stats.memory.max_usage = memory.number("memory.max_usage_in_bytes");
    stats.memory.failures = memory.number("memory.failcnt");
    stats.memory.limit = memory.number("memory.limit_in_bytes");
    stats.memory.details = memory.table("memory.stat");
    let pids = files("pids");
    stats.pids.current = pids.number("pids.current");
    stats.pids.limit = pids.number("pids.max");
    let io = files("blkio");
    stats.block = parse_block_io_v1(
        &io.text("blkio.throttle.io_service_bytes_recursive"),
        &io.text("blkio.throttle.io_serviced_recursive"),
    );
}

fn parse_device(numbers: &str) -> Option<(u64, u64)> {
    let (major, minor) = numbers.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Parses cgroup v2 lines: `8:0 rbytes=1 wbytes=2 rios=3 wios=4 …`.
fn parse_block_io_v2(text: &str) -> Vec<BlockStats> {
    let line = |line: &str| {
        let mut fields = line.split_whitespace();
        let (major, minor) = parse_device(fields.next()?)?;
        let mut io = BlockStats {
            major,
            minor,
            ..BlockStats::default()
        };
        for (name, number) in fields.filter_map(|field| field.split_once('=')) {
            let number = number.parse().unwrap_or(0);
            match name {
                "rbytes" => io.read_bytes = number,
                "wbytes" => io.write_bytes = number,
                "rios" => io.read_operations = number,
                "wios" => io.write_operations = number,
                _ => {}
            }
        }
        Some(io)
    };
    text.lines().filter_map(line).collect()
}

/// Parses cgroup v1 lines (`8:0 Read 1`) from one file of bytes and one of operations.
fn parse_block_io_v1(bytes: &str, operations: &str) -> Vec<BlockStats> {
    let mut devices: BTreeMap<(u64, u64), BlockStats> = BTreeMap::new();
    for (text, counts_bytes) in [(bytes, true), (operations, false)] {
        for line in text.lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [numbers, kind, count] = fields.as_slice() else {
                continue;
            };
            let Some(at) = parse_device(numbers) else {
                continue;
            };
            let Ok(count) = count.parse() else {
                continue;
            };
            let io = devices.entry(at).or_default();
            (io.major, io.minor) = at;
            match (*kind, counts_bytes) {
                ("Read", true) => io.read_bytes = count,
                ("Write", true) => io.write_bytes = count,
                ("Read", false) => io.read_operations = count,
                ("Write", false) => io.write_operations = count,
                _ => {}
            }
        }
    }
    devices.into_values().collect()
}

fn host_memory(meminfo: &str) -> u64 {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}

/// Returns the total CPU time of all cores in nanoseconds, and the number of cores. Skips guest
/// time, which is already included in user time.
fn host_cpu(stat: &str) -> (u64, u32) {
    let mut total = 0;
    let mut cores = 0;
    for line in stat.lines() {
        let mut fields = line.split_whitespace();
        match fields.next() {
            Some("cpu") => {
                let numbers = fields.take(8).filter_map(|n| n.parse::<u64>().ok());
                total = numbers.sum::<u64>() * TICK_NANOS;
            }
            Some(name) if name.starts_with("cpu") => cores += 1,
            _ => {}
        }
    }
    (total, cores)
}

/// Parses /proc/PID/net/dev.
fn parse_net_dev(text: &str) -> BTreeMap<String, InterfaceStats> {
    let line = |line: &str| {
        let (name, counters) = line.split_once(':')?;
        let n: Vec<u64> = counters
            .split_whitespace()
            .filter_map(|n| n.parse().ok())
            .collect();
        let at = |at: usize| n.get(at).copied().unwrap_or(0);
        let network = InterfaceStats {
            rx_bytes: at(0),
            rx_packets: at(1),
            rx_errors: at(2),
            rx_dropped: at(3),
            tx_bytes: at(8),
            tx_packets: at(9),
            tx_errors: at(10),
            tx_dropped: at(11),
        };
        Some((name.trim().to_owned(), network)).filter(|(name, _)| name != "lo")
    };
    text.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passive_opens_is_found_by_counter_name() {
        let snmp = "Ip: Forwarding DefaultTTL\nIp: 1 64\nTcp: ActiveOpens PassiveOpens MaxConn\n\
                    Tcp: 3 42 -1\nUdp: InDatagrams\nUdp: 5\n";
        assert_eq!(passive_opens(snmp), 42);
        assert_eq!(passive_opens("Tcp: PassiveOpens\n"), 0);
    }

    #[test]
    fn parses_proc_and_cgroup_statistics() {
        assert_eq!(host_memory("MemFree: 1 kB\nMemTotal:   2048 kB\n"), 2 << 20);
        let stat = "cpu  1 2 3 4 5 6 7 8 9 10\ncpu0 1 2\ncpu1 3 4\nintr 5\n";
        assert_eq!(host_cpu(stat), (36 * TICK_NANOS, 2));
        let dev = "Inter-| x\n face |y\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  \
                   eth0: 10 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n";
        let networks = parse_net_dev(dev);
        assert_eq!(networks.len(), 1);
        let eth0 = &networks["eth0"];
        assert_eq!(
            (
                eth0.rx_bytes,
                eth0.rx_dropped,
                eth0.tx_bytes,
                eth0.tx_dropped
            ),
            (10, 4, 50, 8)
        );
        let new = parse_block_io_v2("8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=0\n");
        let old = parse_block_io_v1(
            "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\n",
            "8:0 Read 3\n8:0 Write 4\nTotal 7\n",
        );
        assert_eq!(new, old);
        assert_eq!(
            (new[0].major, new[0].read_bytes, new[0].write_operations),
            (8, 1, 4)
        );
        assert_eq!(parse_table("a 1\nb x\nc 3\n").len(), 2);
    }
}
