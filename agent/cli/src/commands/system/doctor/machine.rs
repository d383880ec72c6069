//! `doctor` checks of the local host: kernel, disk, power supply and Wi-Fi.

use std::fs;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;

use super::{Findings, Severity};
use crate::output::units;
use skep_base::{disk, kernel, wifi};

/// Free space, in bytes, below which `doctor` warns: an image would barely fit.
const FREE_MIN: u64 = 500_000_000;
/// Kernel modules to check for, with the severity and the consequence of each one's absence.
const MODULES: [(&str, Severity, &str); 5] = [
    ("overlay", Severity::Problem, "no container can start"),
    ("veth", Severity::Problem, "containers have no network"),
    ("bridge", Severity::Problem, "containers have no network"),
    (
        "nf_tables",
        Severity::Problem,
        "port publishing and service discovery do not work",
    ),
    (
        "vxlan",
        Severity::Warning,
        "overlay networks go over QUIC, which takes more CPU",
    ),
];

/// Runs all host checks. `data_dir` is `None` if the agent has already reported a disk problem.
pub(super) fn check(findings: &mut Findings, data_dir: Option<&str>) {
    check_kernel(findings);
    if !kernel::is_at_least(5, 12) {
        let text = "no container can start before Linux 5.12: upgrade the kernel";
        findings.add(Severity::Problem, "kernel", text);
    }
    if let Some(data_dir) = data_dir {
        check_disk(findings, data_dir);
    }
    check_power(findings, Path::new("/sys/class/hwmon"));
    for interface in wifi::active() {
        check_wifi(findings, &interface, wifi::is_power_saving(&interface));
    }
}

fn check_wifi(findings: &mut Findings, interface: &str, saves_power: Option<bool>) {
    let remedy = "`nmcli connection modify NAME wifi.powersave disable` turns it off";
    let (severity, text) = match saves_power {
        Some(false) => (
            Severity::Pass,
            format!("power saving is off on {interface}"),
        ),
        Some(true) => (
            Severity::Warning,
            format!(
                "power saving is on on {interface}, which stalls the link for seconds: {remedy}"
            ),
        ),
        None => (
            Severity::Warning,
            format!(
                "power saving may be enabled on {interface} (install iw to check), which \
                 stalls the link for seconds: {remedy}"
            ),
        ),
    };
    findings.add(severity, "wifi", &text);
}

fn check_kernel(findings: &mut Findings) {
    let release = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    let modules_dir = Path::new("/lib/modules");
    let read =
        |name: &str| fs::read_to_string(modules_dir.join(&release).join(name)).unwrap_or_default();
    let modules = read("modules.dep") + &read("modules.builtin");
    if modules.is_empty() {
        // If no kernel has modules installed, everything may be built in.
        if fs::read_dir(modules_dir).is_ok_and(|mut others| others.next().is_some()) {
            let text = format!(
                "the modules of the running kernel {release} are missing: reboot if the \
                 kernel was upgraded"
            );
            findings.add(Severity::Warning, "kernel", &text);
        }
        return;
    }
    let mut has_all = true;
    for (name, severity, consequence) in MODULES {
        if !has_module(&modules, name) && !Path::new("/sys/module").join(name).exists() {
            findings.add(
                severity,
                "kernel",
                &format!("{release} has no {name}: {consequence}"),
            );
            has_all = false;
        }
    }
    if has_all {
        findings.add(Severity::Pass, "kernel", &release);
    }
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

/// Checks that the file system of the data directory is writable and has free space.
fn check_disk(findings: &mut Findings, dir: &str) {
    let Ok(stat) = rustix::fs::statvfs(dir) else {
        return;
    };
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let size = units::human_size(free as f64);
    if stat.f_flag.contains(StatVfsMountFlags::RDONLY) || disk::is_read_only(Path::new(dir)) {
        let text =
            format!("{dir} is read-only, possibly after errors on a worn SD card: check `dmesg`");
        findings.add(Severity::Problem, "disk", &text);
    } else if free < FREE_MIN {
        let text = format!("{size} free in {dir}: run `system prune -a` to remove unused data");
        findings.add(Severity::Warning, "disk", &text);
    } else {
        findings.add(Severity::Pass, "disk", &format!("{size} free in {dir}"));
    }
}

/// Checks the Raspberry Pi's undervoltage alarm, which covers the last two seconds.
fn check_power(findings: &mut Findings, sensors: &Path) {
    for sensor in fs::read_dir(sensors).into_iter().flatten().flatten() {
        let read = |name: &str| fs::read_to_string(sensor.path().join(name)).unwrap_or_default();
        if read("name").trim() == "rpi_volt" && read("in0_lcrit_alarm").trim() == "1" {
            let text = "the voltage is too low: the node is throttled and may corrupt its SD card; use a stronger power supply or a better cable";
            findings.add(Severity::Warning, "power", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wifi_power_saving_is_a_warning_with_a_remedy() {
        let mut findings = Findings::default();
        check_wifi(&mut findings, "wlan0", Some(false));
        check_wifi(&mut findings, "wlan1", Some(true));
        let lines: Vec<&str> = findings.text.lines().collect();
        assert_eq!(lines[0], "ok\twifi\tpower saving is off on wlan0");
        assert!(lines[1].starts_with("warning\twifi\tpower saving is on on wlan1"));
        assert!(lines[1].contains("wifi.powersave disable"));
    }

    #[test]
    fn undervoltage_is_a_warning() {
        let sensors = std::env::temp_dir().join(format!("skep-power-{}", std::process::id()));
        let report = |alarm: &str| {
            let sensor = sensors.join("hwmon1");
            fs::create_dir_all(&sensor).unwrap();
            fs::write(sensor.join("name"), "rpi_volt\n").unwrap();
            fs::write(sensor.join("in0_lcrit_alarm"), alarm).unwrap();
            let mut findings = Findings::default();
            check_power(&mut findings, &sensors);
            findings.text
        };
        assert_eq!(report("0\n"), "");
        assert!(report("1\n").starts_with("warning\tpower\tthe voltage is too low"));
        fs::remove_dir_all(sensors).unwrap();
    }

    #[test]
    fn has_module_matches_only_the_full_name_and_ignores_dependencies() {
        let modules = "kernel/drivers/net/veth.ko.xz:\nkernel/net/bridge/br_netfilter.ko: kernel/net/bridge/bridge.ko\n";
        assert!(has_module(modules, "veth"));
        assert!(!has_module(modules, "bridge") && !has_module(modules, "eth"));
    }
}
