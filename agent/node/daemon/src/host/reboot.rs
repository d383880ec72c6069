//! Reboots or halts the machine through systemd, which stops the agent and the containers in order.
//!
//! Invariant: only the machine's own agent does so.

use super::sharing::Sharing;
use skep_base::error::{Error, Result};
use skep_types::machine::Shutdown;
use std::process::Command;

/// Fails unless this is the machine's own agent.
pub(crate) fn check(shutdown: Shutdown) -> Result<()> {
    if Sharing::read().is_the_machine() {
        return Ok(());
    }
    let advice = match shutdown {
        Shutdown::Reboot => "restart",
        Shutdown::Poweroff => "stop",
    };
    Err(Error::conflict(format!(
        "the node runs in namespaces of its own, and does not {} a machine that it shares: \
         {advice} its agent there",
        shutdown.verb()
    )))
}

/// Returns once systemd has accepted the shutdown. Blocks.
pub(crate) fn start(shutdown: Shutdown) -> Result<()> {
    check(shutdown)?;
    skep_base::boot_loop::note_ordered_shutdown();
    let mut command = Command::new("systemctl");
    // In a chroot, systemctl would otherwise do nothing and succeed.
    command.env("SYSTEMD_OFFLINE", "0");
    let reason = match command.arg(shutdown.as_str()).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => format!(
            "{} ({})",
            String::from_utf8_lossy(&output.stderr).trim(),
            output.status
        ),
        Err(error) => error.to_string(),
    };
    Err(Error::internal(format!(
        "\"systemctl {}\" failed on the node: {reason}: {} it by hand",
        shutdown.as_str(),
        shutdown.verb()
    )))
}
