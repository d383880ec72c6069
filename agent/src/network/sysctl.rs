//! The kernel's settings below /proc/sys.

use std::path::Path;

/// Writes one, unless it is so already. What is below `net` is of the calling
/// thread's namespace.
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

/// Writes a number, unless a larger one is there.
pub(super) fn raise(path: &str, least: u32) -> std::io::Result<()> {
    let now = std::fs::read_to_string(Path::new("/proc/sys").join(path))?;
    match now.trim().parse::<u32>() {
        Ok(now) if now >= least => Ok(()),
        _ => set(path, &least.to_string()),
    }
}

/// Has interfaces that learn their router and their address from what routers
/// say go on with it when this machine forwards IPv6: the kernel takes it for a
/// router itself then, and would forget both.
pub(super) fn keep_hearing_routers() {
    let interfaces = std::fs::read_dir("/proc/sys/net/ipv6/conf");
    for interface in interfaces.into_iter().flatten().flatten() {
        let setting = interface.path().join("accept_ra");
        if std::fs::read_to_string(&setting).is_ok_and(|now| now.trim() == "1") {
            // One that has just gone needs none.
            let _ = std::fs::write(&setting, "2");
        }
    }
}
