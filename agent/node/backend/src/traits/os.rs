//! The operations on the system under the agent.

use crate::Handle;
use skep_base::error::Result;
use skep_model::UpgradeReport;
use skep_model::os::{OsInventory, OsOrder};
use skep_types::os::{ShellFrame, ShellRequest};
use smol::channel::{Receiver, Sender};

/// The board's own system.
pub trait OperatingSystem: Handle {
    fn os_inventory(&self) -> later!(OsInventory);
    /// Continues the OS update that the leader has requested, and returns its progress.
    fn update_os(&self, order: OsOrder) -> UpgradeReport;
    /// Notes that an admin has reached this node over the network.
    fn note_remote_admin(&self);
    /// Starts a process as root. It gets the frames of `input`, and `output` ends with its exit code.
    /// Fails if this agent shares its machine.
    fn start_shell(
        &self,
        request: ShellRequest,
        input: Receiver<ShellFrame>,
        output: Sender<ShellFrame>,
    ) -> later!(Result<()>);
}
