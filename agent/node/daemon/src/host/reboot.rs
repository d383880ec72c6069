//! Reboots the machine through systemd, which stops the agent and the containers in order.
//!
//! Invariant: only the machine's own agent does so.

use super::sharing::Sharing;
use skep_base::error::{Error, Result};
use std::process::Command;

/// Fails unless this is the machine's own agent.
pub(crate) fn check() -> Result<()> {
    if Sharing::read().is_the_machine() {
        Ok(())
    } else {
        Err(Error::conflict(
            "the node runs in namespaces of its own, and does not reboot a machine that it shares: \
             restart its agent there",
        ))
    }
}

/// Returns once systemd has accepted the reboot. Blocks.
pub(crate) fn start() -> Result<()> {
    check()?;
    let mut command = Command::new("systemctl");
    // In a chroot, systemctl would otherwise do nothing and succeed.
    command.env("SYSTEMD_OFFLINE", "0");
    let reason = match command.arg("reboot").output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => format!(
            "{} ({})",
            String::from_utf8_lossy(&output.stderr).trim(),
            output.status
        ),
        Err(error) => error.to_string(),
    };
    Err(Error::internal(format!(
        "\"systemctl reboot\" failed on the node: {reason}: reboot it by hand"
    )))
}
