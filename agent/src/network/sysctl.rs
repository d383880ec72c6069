//! The kernel's settings below /proc/sys.

use std::path::Path;

/// Sets a sysctl unless it already has that value. Paths under `net` apply to the calling thread's
/// network namespace.
pub(super) fn set(path: &str, value: &str) -> std::io::Result<()> {
    if is(path, value) {
        return Ok(());
    }
    std::fs::write(Path::new("/proc/sys").join(path), value)
}

pub(super) fn is(path: &str, value: &str) -> bool {
    let now = std::fs::read_to_string(Path::new("/proc/sys").join(path));
    now.is_ok_and(|now| now.trim() == value)
}

/// Raises a numeric sysctl to at least `least`.
pub(super) fn raise(path: &str, least: u32) -> std::io::Result<()> {
    let now = std::fs::read_to_string(Path::new("/proc/sys").join(path))?;
    match now.trim().parse::<u32>() {
        Ok(now) if now >= least => Ok(()),
        _ => set(path, &least.to_string()),
    }
}

/// Changes `accept_ra` from 1 to 2 on all interfaces. With IPv6 forwarding on, the kernel would
/// otherwise ignore router advertisements, and those interfaces would lose their default route and
/// address.
pub(super) fn keep_hearing_routers() {
    let interfaces = std::fs::read_dir("/proc/sys/net/ipv6/conf");
    for interface in interfaces.into_iter().flatten().flatten() {
        let setting = interface.path().join("accept_ra");
        if std::fs::read_to_string(&setting).is_ok_and(|now| now.trim() == "1") {
            // Ignore errors, since the interface may just have been removed.
            let _ = std::fs::write(&setting, "2");
        }
    }
}
