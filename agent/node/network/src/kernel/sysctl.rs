//! The kernel's settings below /proc/sys.

use std::path::Path;

/// Sets a sysctl unless it already has that value. Paths under `net` apply to the calling thread's
/// network namespace.
pub(crate) fn set(path: &str, value: &str) -> std::io::Result<()> {
    if has_value(path, value) {
        return Ok(());
    }
    std::fs::write(Path::new("/proc/sys").join(path), value)
}

pub(crate) fn has_value(path: &str, value: &str) -> bool {
    let current = std::fs::read_to_string(Path::new("/proc/sys").join(path));
    current.is_ok_and(|current| current.trim() == value)
}

/// Gives a link's sysctl in `directory` the value that a new link would get.
pub(crate) fn reset(directory: &str, link: &str, name: &str) -> std::io::Result<()> {
    let default = std::fs::read_to_string(format!("/proc/sys/{directory}/default/{name}"))?;
    set(&format!("{directory}/{link}/{name}"), default.trim())
}

/// Raises a numeric sysctl to at least `minimum`.
pub(crate) fn raise(path: &str, minimum: u32) -> std::io::Result<()> {
    let current = std::fs::read_to_string(Path::new("/proc/sys").join(path))?;
    match current.trim().parse::<u32>() {
        Ok(current) if current >= minimum => Ok(()),
        _ => set(path, &minimum.to_string()),
    }
}

/// Changes `accept_ra` from 1 to 2 on all interfaces. With IPv6 forwarding on, the kernel would
/// otherwise ignore router advertisements, and those interfaces would lose their default route and
/// address.
pub(crate) fn keep_accepting_ra() {
    let interfaces = std::fs::read_dir("/proc/sys/net/ipv6/conf");
    for interface in interfaces.into_iter().flatten().flatten() {
        let setting = interface.path().join("accept_ra");
        if std::fs::read_to_string(&setting).is_ok_and(|current| current.trim() == "1") {
            // Ignore errors, since the interface may just have been removed.
            let _ = std::fs::write(&setting, "2");
        }
    }
}
