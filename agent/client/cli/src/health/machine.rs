//! `doctor`'s checks of a machine: kernel, disk, power supply, swap and Wi-Fi.

use super::findings::{Findings, Severity};
use skep_console::units;
use skep_control::health::low_space_bytes;
use skep_types::condition::Kind;
use skep_types::machine::{Disk, Machine};

/// The kernel modules that skep uses, with the severity and the consequence of each one's absence.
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

/// Runs all checks. `is_disk_reported` says that the agent has already reported a disk problem.
pub(super) fn check(findings: &mut Findings, machine: &Machine, is_disk_reported: bool) {
    check_kernel(findings, machine);
    if machine.kernel_too_old {
        let text = "no container can start before Linux 5.12: upgrade the kernel";
        findings.add(Severity::Problem, "kernel", text);
    }
    if !machine.missing_panic_settings.is_empty() {
        let text = format!(
            "an oops or a lockup of the kernel can freeze this machine for good: write {} into \
             /etc/sysctl.d/panic.conf, one on each line, and run `sysctl -p` on that file",
            machine.missing_panic_settings.join(" ")
        );
        findings.add(Severity::Warning, "kernel", &text);
    }
    let is_listed = [Kind::DiskFull, Kind::DiskReadOnly]
        .iter()
        .any(|it| findings.has(*it, &findings.node));
    if let Some(disk) = machine
        .disk
        .as_ref()
        .filter(|_| !is_disk_reported && !is_listed)
    {
        check_disk(findings, disk);
    }
    if machine.undervoltage == Some(true) && !findings.has(Kind::Undervoltage, &findings.node) {
        let text = "the voltage is too low: the board is throttled and may corrupt its SD card; use a stronger power supply or a better cable";
        findings.add(Severity::Warning, "power", text);
    }
    if machine.may_swap_agent {
        let text = "keys and secrets in the agent's memory can be swapped to the disk: give skep.service \
            MemorySwapMax=0 with `systemctl edit skep`, which needs the memory controller, or turn swap off";
        findings.add(Severity::Warning, "swap", text);
    }
    for wifi in &machine.wifi {
        check_wifi(findings, &wifi.interface, wifi.power_saving);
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

fn check_kernel(findings: &mut Findings, machine: &Machine) {
    let release = &machine.kernel_release;
    if machine.modules_removed {
        let text = format!(
            "the modules of the running kernel {release} are missing: reboot if the \
             kernel was upgraded"
        );
        findings.add(Severity::Warning, "kernel", &text);
    }
    let Some(missing) = &machine.missing_modules else {
        return;
    };
    for (name, severity, consequence) in MODULES {
        if missing.iter().any(|module| module == name) {
            let text = format!("{release} has no {name}: {consequence}");
            findings.add(severity, "kernel", &text);
        }
    }
    if missing.is_empty() {
        findings.add(Severity::Pass, "kernel", release);
    }
}

/// Checks that the file system of the data directory is writable and has free space.
fn check_disk(findings: &mut Findings, disk: &Disk) {
    let dir = &disk.path;
    let size = units::human_size(disk.free as f64);
    if disk.read_only {
        let text =
            format!("{dir} is read-only, possibly after errors on a worn SD card: check `dmesg`");
        findings.add(Severity::Problem, "disk", &text);
    } else if disk.free < low_space_bytes(disk.used.saturating_add(disk.free)) {
        let text = format!("{size} free in {dir}: run `system prune -a` to remove unused data");
        findings.add(Severity::Warning, "disk", &text);
    } else {
        findings.add(Severity::Pass, "disk", &format!("{size} free in {dir}"));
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
        let rows = findings.rows();
        let lines: Vec<&str> = rows.lines().collect();
        assert_eq!(lines[0], "ok\twifi\tpower saving is off on wlan0");
        assert!(lines[1].starts_with("warning\twifi\tpower saving is on on wlan1"));
        assert!(lines[1].contains("wifi.powersave disable"));
    }

    #[test]
    fn a_kernel_that_would_not_restart_is_a_warning_with_the_settings() {
        let machine = Machine {
            missing_panic_settings: vec!["kernel.panic=10".into(), "kernel.panic_on_oops=1".into()],
            ..Machine::default()
        };
        let mut findings = Findings::default();
        check(&mut findings, &machine, false);
        let rows = findings.rows();
        assert!(rows.starts_with("warning\tkernel\tan oops"), "{rows}");
        assert!(rows.contains("kernel.panic=10 kernel.panic_on_oops=1"));
    }

    #[test]
    fn undervoltage_is_a_warning() {
        let report = |undervoltage| {
            let machine = Machine {
                undervoltage,
                ..Machine::default()
            };
            let mut findings = Findings::default();
            check(&mut findings, &machine, false);
            findings.rows()
        };
        assert_eq!(report(Some(false)), "");
        assert!(report(Some(true)).starts_with("warning\tpower\tthe voltage is too low"));
    }
}
