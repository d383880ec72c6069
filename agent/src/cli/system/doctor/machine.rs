//! `doctor` checks of the local host: kernel, disk, power supply and Wi-Fi.

use std::fs;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;

use super::{Findings, State};
use crate::cli::units;
use crate::{disk, kernel, wifi};

/// Free space, in bytes, below which `doctor` warns: an image would barely fit.
const FREE_MIN: u64 = 500_000_000;
/// Kernel modules to check for, with the severity and the consequence of each one's absence.
const PARTS: [(&str, State, &str); 5] = [
    ("overlay", State::Problem, "no container can start"),
    ("veth", State::Problem, "containers have no network"),
    ("bridge", State::Problem, "containers have no network"),
    (
        "nf_tables",
        State::Problem,
        "port publishing and service discovery do not work",
    ),
    (
        "vxlan",
        State::Warning,
        "overlay networks go over QUIC, which takes more CPU",
    ),
];

/// Runs all host checks. `data_dir` is `None` if the agent has already reported a disk problem.
pub(super) fn check(found: &mut Findings, data_dir: Option<&str>) {
    look_at_kernel(found);
    if !kernel::is_at_least(5, 12) {
        let text = "no container can start before Linux 5.12: upgrade the kernel";
        found.add(State::Problem, "kernel", text);
    }
    if let Some(data_dir) = data_dir {
        look_at_disk(found, data_dir);
    }
    look_at_power(found, Path::new("/sys/class/hwmon"));
    for interface in wifi::active() {
        look_at_wifi(found, &interface, wifi::saves_power(&interface));
    }
}

fn look_at_wifi(found: &mut Findings, interface: &str, saves_power: Option<bool>) {
    let remedy = "`nmcli connection modify NAME wifi.powersave disable` turns it off";
    let (state, text) = match saves_power {
        Some(false) => (State::Fine, format!("power saving is off on {interface}")),
        Some(true) => (
            State::Warning,
            format!(
                "power saving is on on {interface}, which stalls the link for seconds: {remedy}"
            ),
        ),
        None => (
            State::Warning,
            format!(
                "power saving may be enabled on {interface} (install iw to check), which \
                 stalls the link for seconds: {remedy}"
            ),
        ),
    };
    found.add(state, "wifi", &text);
}

fn look_at_kernel(found: &mut Findings) {
    let release = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    let all = Path::new("/lib/modules");
    let read = |name: &str| fs::read_to_string(all.join(&release).join(name)).unwrap_or_default();
    let modules = read("modules.dep") + &read("modules.builtin");
    if modules.is_empty() {
        // If no kernel has modules installed, everything may be built in.
        if fs::read_dir(all).is_ok_and(|mut others| others.next().is_some()) {
            let text = format!(
                "the modules of the running kernel {release} are missing: reboot if the \
                 kernel was upgraded"
            );
            found.add(State::Warning, "kernel", &text);
        }
        return;
    }
    let mut is_whole = true;
    for (name, state, lost) in PARTS {
        if !has_module(&modules, name) && !Path::new("/sys/module").join(name).exists() {
            found.add(state, "kernel", &format!("{release} has no {name}: {lost}"));
            is_whole = false;
        }
    }
    if is_whole {
        found.add(State::Fine, "kernel", &release);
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
fn look_at_disk(found: &mut Findings, folder: &str) {
    let Ok(at) = rustix::fs::statvfs(folder) else {
        return;
    };
    let free = at.f_bavail.saturating_mul(at.f_frsize);
    let size = units::human_size(free as f64);
    if at.f_flag.contains(StatVfsMountFlags::RDONLY) || disk::is_read_only(Path::new(folder)) {
        let text = format!(
            "{folder} is read-only, as after errors of a card that wears out: `dmesg` names them"
        );
        found.add(State::Problem, "disk", &text);
    } else if free < FREE_MIN {
        let text = format!("{size} free in {folder}: run `system prune -a` to remove unused data");
        found.add(State::Warning, "disk", &text);
    } else {
        found.add(State::Fine, "disk", &format!("{size} free in {folder}"));
    }
}

/// Checks the Raspberry Pi's undervoltage alarm, which covers the last two seconds.
fn look_at_power(found: &mut Findings, sensors: &Path) {
    for sensor in fs::read_dir(sensors).into_iter().flatten().flatten() {
        let read = |name: &str| fs::read_to_string(sensor.path().join(name)).unwrap_or_default();
        if read("name").trim() == "rpi_volt" && read("in0_lcrit_alarm").trim() == "1" {
            let text = "the voltage is too low: the board slows down, and may spoil its card; it wants a stronger supply or a better cable";
            found.add(State::Warning, "power", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wifi_power_saving_is_a_warning_with_a_remedy() {
        let mut found = Findings::default();
        look_at_wifi(&mut found, "wlan0", Some(false));
        look_at_wifi(&mut found, "wlan1", Some(true));
        let lines: Vec<&str> = found.text.lines().collect();
        assert_eq!(lines[0], "ok\twifi\tpower saving is off on wlan0");
        assert!(lines[1].starts_with("warning\twifi\tpower saving is on on wlan1"));
        assert!(lines[1].contains("wifi.powersave disable"));
    }

    #[test]
    fn undervoltage_is_a_warning() {
        let sensors = std::env::temp_dir().join(format!("skep-power-{}", std::process::id()));
        let told = |alarm: &str| {
            let sensor = sensors.join("hwmon1");
            fs::create_dir_all(&sensor).unwrap();
            fs::write(sensor.join("name"), "rpi_volt\n").unwrap();
            fs::write(sensor.join("in0_lcrit_alarm"), alarm).unwrap();
            let mut found = Findings::default();
            look_at_power(&mut found, &sensors);
            found.text
        };
        assert_eq!(told("0\n"), "");
        assert!(told("1\n").starts_with("warning\tpower\tthe voltage is too low"));
        fs::remove_dir_all(sensors).unwrap();
    }

    #[test]
    fn has_module_matches_only_the_full_name_and_ignores_dependencies() {
        let modules = "kernel/drivers/net/veth.ko.xz:\nkernel/net/bridge/br_netfilter.ko: kernel/net/bridge/bridge.ko\n";
        assert!(has_module(modules, "veth"));
        assert!(!has_module(modules, "bridge") && !has_module(modules, "eth"));
    }
}
