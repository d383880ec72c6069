//! Describes the board's system. It only reads files.

use skep_model::os::OsInventory;
use std::fs;
use std::path::Path;

/// Debian's packages create it when they need a reboot.
pub(crate) const REBOOT_FLAG: &str = "/run/reboot-required";

fn read_line(path: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let text = text.trim_matches(['\0', '\n', ' ']);
    (!text.is_empty()).then(|| text.to_owned())
}

/// Returns all but what the last OS release has left.
pub(crate) fn read() -> OsInventory {
    let uname = rustix::system::uname();
    let kernel = uname.release().to_string_lossy().into_owned();
    let model = read_line("/sys/firmware/devicetree/base/model")
        .or_else(|| read_line("/sys/class/dmi/id/product_name"))
        .unwrap_or_else(|| uname.machine().to_string_lossy().into_owned());
    let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let mut lines = os_release.lines();
    let system = lines.find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let modules = Path::new("/lib/modules");
    let is_kernel_gone = !crate::paths_in(modules).is_empty() && !modules.join(&kernel).exists();
    OsInventory {
        model,
        system: system.unwrap_or("Linux").trim_matches('"').to_owned(),
        kernel,
        is_reboot_due: is_kernel_gone || Path::new(REBOOT_FLAG).exists(),
        ..OsInventory::default()
    }
}
