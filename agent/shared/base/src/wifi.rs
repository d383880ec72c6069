//! The node's wireless interfaces.

use std::path::Path;
use std::process::Command;

const SYS_CLASS_NET: &str = "/sys/class/net";

pub fn is_wireless(interface: &str) -> bool {
    let directory = Path::new(SYS_CLASS_NET).join(interface);
    ["wireless", "phy80211"]
        .iter()
        .any(|name| directory.join(name).exists())
}

/// Returns the wireless interfaces that are not down.
pub fn active() -> Vec<String> {
    let entries = std::fs::read_dir(SYS_CLASS_NET)
        .into_iter()
        .flatten()
        .flatten();
    let is_down = |path: &Path| {
        std::fs::read_to_string(path.join("operstate")).is_ok_and(|state| state.trim() == "down")
    };
    let up = entries.filter(|entry| !is_down(&entry.path()));
    let names = up.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| is_wireless(name)).collect()
}

/// Returns whether power saving is on, or `None` if `iw` does not report it.
pub fn is_power_saving(interface: &str) -> Option<bool> {
    // Debian keeps it outside the PATH of ordinary users.
    let output = ["iw", "/usr/sbin/iw"].into_iter().find_map(|iw| {
        let mut command = Command::new(iw);
        command
            .args(["dev", interface, "get", "power_save"])
            .output()
            .ok()
    })?;
    match output.stdout.trim_ascii() {
        b"Power save: on" => Some(true),
        b"Power save: off" => Some(false),
        _ => None,
    }
}
