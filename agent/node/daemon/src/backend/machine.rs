//! Implements [`Machine`] with `host`.

use super::Node;
use skep_backend::Machine;
use skep_base::error::Result;
use skep_base::threads::unblock;
use skep_model::WallTime;
use skep_types::machine::{ClockChange, Shutdown};
use std::time::Duration;

impl Machine for Node {
    fn check_shutdown(&self, shutdown: Shutdown) -> Result<()> {
        crate::host::reboot::check(shutdown)
    }

    async fn shut_down(&self, shutdown: Shutdown) -> Result<()> {
        unblock(move || crate::host::reboot::start(shutdown)).await?;
        self.subsystems.history.record(
            "node",
            shutdown.as_str(),
            &self.subsystems.swarm.hostname(),
        );
        Ok(())
    }

    async fn set_clock(&self, time: WallTime) -> Result<ClockChange> {
        let run_dir = self.subsystems.run_dir.clone();
        let set = unblock(move || crate::host::clock::set(&run_dir, time));
        let change = set.await?;
        if !change.is_synchronized {
            let hostname = self.subsystems.swarm.hostname();
            self.subsystems
                .history
                .record("node", "set-clock", &hostname);
        }
        Ok(change)
    }

    async fn blink(&self, duration: Duration) -> Result<String> {
        self.subsystems.led.blink(duration).await
    }
}
