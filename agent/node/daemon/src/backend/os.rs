//! Implements [`OperatingSystem`] with `os`.

use super::Node;
use crate::host::sharing::Sharing;
use skep_backend::OperatingSystem;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_model::UpgradeReport;
use skep_model::os::{OsInventory, OsOrder};
use skep_types::os::{ShellFrame, ShellRequest};
use smol::channel::{Receiver, Sender};

impl OperatingSystem for Node {
    async fn os_inventory(&self) -> OsInventory {
        let updater = self.workflows.os.updater.clone();
        unblock(move || updater.inventory()).await
    }

    fn update_os(&self, order: OsOrder) -> UpgradeReport {
        self.workflows.os.obey_other_node(order)
    }

    fn note_remote_admin(&self) {
        self.workflows.os.note_remote_admin();
    }

    async fn start_shell(
        &self,
        request: ShellRequest,
        input: Receiver<ShellFrame>,
        output: Sender<ShellFrame>,
    ) -> Result<()> {
        if !Sharing::read().is_the_machine() {
            return Err(Error::conflict(
                "the node runs in namespaces of its own, and opens no shell on a machine that it shares",
            ));
        }
        // The history omits the command, whose arguments may have a password.
        let hostname = self.subsystems.swarm.hostname();
        self.subsystems.history.record("node", "shell", &hostname);
        let started = unblock(move || skep_os::shell::start(&request, input, output)).await;
        started.map_err(|error| Error::internal(format!("no shell starts on {hostname}: {error}")))
    }
}
