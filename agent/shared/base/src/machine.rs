//! Measures this machine: its load, sensors, disk and kernel.

use crate::{disk, kernel, wifi};
use rustix::fs::StatVfsMountFlags;
use skep_model::health::Reading;
use skep_types::machine::{Disk, Machine, Vitals, Wifi};
use std::fs;
use std::path::{Path, PathBuf};

/// The kernel modules that skep uses.
const MODULES: [&str; 5] = ["overlay", "veth", "bridge", "nf_tables", "vxlan"];
/// The sysctls below `kernel` by which a machine restarts after an oops or a lockup, with the values
/// that a card sets.
const PANIC_SETTINGS: [(&str, u32); 5] = [
    ("panic", 10),
    ("panic_on_oops", 1),
    ("softlockup_panic", 1),
    ("hardlockup_panic", 1),
    ("panic_on_rcu_stall", 1),
];
const HWMON: &str = "/sys/class/hwmon";
const CGROUPS: &str = "/sys/fs/cgroup";
const THERMAL: &str = "/sys/class/thermal";

/// Measures the machine's present condition. Blocks.
pub fn vitals(data_dir: &str) -> Vitals {
    let (busy_ticks, total_ticks) = parse_ticks(&read("/proc/stat"));
    let (memory_used, memory_total) = memory();
    Vitals {
        uptime: crate::clock::monotonic().0 / 1000,
        load_average: load_average(),
        busy_ticks,
        total_ticks,
        memory_used,
        memory_total,
        disk: measure_disk(data_dir),
        temperature: temperature(Path::new(THERMAL)),
        undervoltage: undervoltage(Path::new(HWMON)),
    }
}

/// Measures what the machine's faults are judged from. Blocks.
pub fn reading(data_dir: &str) -> Reading {
    let disk = measure_disk(data_dir).unwrap_or_default();
    let stat = rustix::fs::statvfs(data_dir);
    Reading {
        disk_bytes: disk.used.saturating_add(disk.free),
        free_bytes: disk.free,
        // Btrfs has no fixed number of inodes, and reports 0.
        refuses_writes: stat.is_ok_and(|it| it.f_files > 0 && it.f_ffree == 0),
        is_read_only: disk.read_only,
        celsius: temperature(Path::new(THERMAL)),
    }
}

/// Collects the facts that `doctor` judges. Blocks, and runs `iw` on a machine with Wi-Fi.
pub fn inspect(data_dir: &str) -> Machine {
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy().into_owned();
    let all_kernels = Path::new("/lib/modules");
    let list = |name: &str| read(all_kernels.join(&release).join(name));
    let modules = list("modules.dep") + &list("modules.builtin");
    let is_missing =
        |name: &&str| !has_module(&modules, name) && !Path::new("/sys/module").join(name).exists();
    let missing = MODULES.into_iter().filter(is_missing).map(str::to_owned);
    let wifi = wifi::active().into_iter().map(|interface| Wifi {
        power_saving: wifi::is_power_saving(&interface),
        interface,
    });
    Machine {
        kernel_too_old: !kernel::is_at_least(5, 12),
        // If no kernel has modules installed, everything may be built in.
        modules_removed: modules.is_empty() && entries(all_kernels).next().is_some(),
        missing_modules: (!modules.is_empty()).then(|| missing.collect()),
        kernel_release: release,
        disk: measure_disk(data_dir),
        undervoltage: undervoltage(Path::new(HWMON)),
        wifi: wifi.collect(),
        may_swap_agent: may_swap(
            &read("/proc/swaps"),
            &read("/proc/self/cgroup"),
            Path::new(CGROUPS),
        ),
        missing_panic_settings: missing_panic_settings(Path::new("/proc/sys/kernel")),
    }
}

/// Returns those of [`PANIC_SETTINGS`] that the kernel has, and that are off.
fn missing_panic_settings(sysctls: &Path) -> Vec<String> {
    let off = PANIC_SETTINGS
        .into_iter()
        .filter(|(name, _)| read(sysctls.join(name)).trim() == "0");
    off.map(|(name, value)| format!("kernel.{name}={value}"))
        .collect()
}

/// Returns true if `swaps` lists swap space, and no cgroup of the process forbids its use.
fn may_swap(swaps: &str, own_cgroups: &str, root: &Path) -> bool {
    // The first line has the headings.
    let has_swap = swaps.lines().nth(1).is_some();
    let own = own_cgroups
        .lines()
        .find_map(|line| line.strip_prefix("0::/"));
    let mut groups = own.into_iter().flat_map(|own| Path::new(own).ancestors());
    has_swap && !groups.any(|group| read(root.join(group).join("memory.swap.max")).trim() == "0")
}

/// Returns the kernel's page size.
pub fn page_bytes() -> u64 {
    // SAFETY: `sysconf` takes no pointer, and Linux always knows this value.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    u64::try_from(bytes).unwrap_or_default()
}

/// Returns the load average over one minute.
pub fn load_average() -> f64 {
    parse_load_average(&read("/proc/loadavg"))
}

/// Returns the bytes of memory that are in use, and the total.
pub fn memory() -> (u64, u64) {
    parse_memory(&read("/proc/meminfo"))
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn parse_load_average(loadavg: &str) -> f64 {
    let first = loadavg.split_ascii_whitespace().next();
    first.and_then(|item| item.parse().ok()).unwrap_or(0.0)
}

fn parse_memory(meminfo: &str) -> (u64, u64) {
    let bytes = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|rest| rest.split_ascii_whitespace().next());
        let kilobytes: u64 = number.and_then(|item| item.parse().ok()).unwrap_or(0);
        kilobytes.saturating_mul(1024)
    };
    let total = bytes("MemTotal:");
    (total.saturating_sub(bytes("MemAvailable:")), total)
}

/// Returns the busy and total ticks from the text of `/proc/stat`.
fn parse_ticks(stat: &str) -> (u64, u64) {
    // user, nice, system, idle, iowait, irq, softirq and steal. Guests count as user already.
    let columns = stat.split_ascii_whitespace().skip(1).take(8);
    let ticks: Vec<u64> = columns.map(|item| item.parse().unwrap_or(0)).collect();
    let total: u64 = ticks.iter().sum();
    (total - ticks.iter().skip(3).take(2).sum::<u64>(), total)
}

/// Returns whether `modules` has an entry for `name`. For example, the line
/// `kernel/fs/overlayfs/overlay.ko.xz: kernel/…` is the entry for `overlay`.
fn has_module(modules: &str, name: &str) -> bool {
    let file = format!("/{name}.ko");
    modules.lines().any(|line| {
        let path = line.split(':').next().unwrap_or_default();
        path.contains(&file)
    })
}

fn measure_disk(dir: &str) -> Option<Disk> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Some(Disk {
        path: dir.to_owned(),
        used: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
        free: bytes(stat.f_bavail),
        read_only: stat.f_flag.contains(StatVfsMountFlags::RDONLY)
            || disk::is_read_only(Path::new(dir)),
    })
}

fn temperature(zones: &Path) -> Option<f64> {
    let millidegrees = |zone: PathBuf| read(zone.join("temp")).trim().parse::<i32>().ok();
    let hottest = entries(zones).filter_map(millidegrees).max()?;
    Some(f64::from(hottest) / 1000.0)
}

fn undervoltage(sensors: &Path) -> Option<bool> {
    VoltageAlarm::find_in(sensors)?.is_raised()
}

/// The Raspberry Pi's undervoltage alarm, which covers the last two seconds.
pub struct VoltageAlarm {
    path: PathBuf,
}

impl VoltageAlarm {
    pub fn find() -> Option<Self> {
        Self::find_in(Path::new(HWMON))
    }

    fn find_in(sensors: &Path) -> Option<Self> {
        let sensor = entries(sensors).find(|it| read(it.join("name")).trim() == "rpi_volt")?;
        Some(Self {
            path: sensor.join("in0_lcrit_alarm"),
        })
    }

    /// Does not block: the driver answers from memory.
    pub fn is_raised(&self) -> Option<bool> {
        Some(fs::read_to_string(&self.path).ok()?.trim() == "1")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_counts_unless_a_cgroup_above_the_agent_forbids_it() {
        let root = tempfile::tempdir().unwrap();
        let limit = root.path().join("slice/memory.swap.max");
        std::fs::create_dir(root.path().join("slice")).unwrap();
        for (swaps, max, expected) in [
            ("Filename\n", "max\n", false),
            ("Filename\n/var/swap\n", "max\n", true),
            ("Filename\n/var/swap\n", "0\n", false),
        ] {
            std::fs::write(&limit, max).unwrap();
            assert_eq!(may_swap(swaps, "0::/slice/unit\n", root.path()), expected);
        }
    }

    #[test]
    fn a_panic_setting_is_missing_only_if_the_kernel_has_it_and_it_is_off() {
        let sysctls = tempfile::tempdir().unwrap();
        for (name, value) in [("panic", "-1\n"), ("panic_on_oops", "0\n")] {
            fs::write(sysctls.path().join(name), value).unwrap();
        }
        let missing = missing_panic_settings(sysctls.path());
        assert_eq!(missing, ["kernel.panic_on_oops=1"]);
    }

    #[test]
    fn parses_the_files_of_proc() {
        assert_eq!(parse_load_average("1.50 0.7 0.5 2/300 999\n"), 1.5);
        assert_eq!(parse_load_average(""), 0.0);
        let memory = "MemTotal:    1000 kB\nMemFree: 10 kB\nMemAvailable:  250 kB\n";
        assert_eq!(parse_memory(memory), (750 << 10, 1000 << 10));
        assert_eq!(parse_ticks("cpu  1 2 3 40 50 6 7 8 9 9\ncpu0 1"), (27, 117));
        assert_eq!(parse_ticks(""), (0, 0));
    }

    #[test]
    fn a_module_is_found_by_its_own_entry() {
        let modules = "kernel/fs/overlayfs/overlay.ko.xz:\nkernel/a.ko: kernel/net/vxlan.ko\n";
        assert!(has_module(modules, "overlay"));
        assert!(!has_module(modules, "vxlan") && !has_module(modules, "lay"));
    }

    #[test]
    fn reads_the_sensors_of_a_raspberry_pi() {
        let root = std::env::temp_dir().join(format!("skep-sensors-{}", std::process::id()));
        let write = |sensor: &str, file: &str, text: &str| {
            fs::create_dir_all(root.join(sensor)).unwrap();
            fs::write(root.join(sensor).join(file), text).unwrap();
        };
        write("a", "name", "cpu_thermal\n");
        assert_eq!((temperature(&root), undervoltage(&root)), (None, None));
        write("a", "temp", "48500\n");
        write("b", "temp", "-3000\n");
        write("b", "name", "rpi_volt\n");
        write("b", "in0_lcrit_alarm", "0\n");
        assert_eq!(undervoltage(&root), Some(false));
        write("b", "in0_lcrit_alarm", "1\n");
        assert_eq!(undervoltage(&root), Some(true));
        assert_eq!(temperature(&root), Some(48.5));
        fs::remove_dir_all(root).unwrap();
    }
}
