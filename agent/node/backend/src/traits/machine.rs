//! The operations on the board.

use crate::Handle;
use skep_base::error::Result;
use skep_model::WallTime;
use skep_types::machine::{ClockChange, Shutdown};
use std::time::Duration;

/// The board that the agent runs on.
pub trait Machine: Handle {
    /// Fails if this agent may not shut its machine down.
    fn check_shutdown(&self, shutdown: Shutdown) -> Result<()>;
    /// Resolves when an orderly shutdown of the machine has started.
    fn shut_down(&self, shutdown: Shutdown) -> later!(Result<()>);
    /// Sets the machine's clock, unless NTP keeps it. Fails if this agent shares its machine.
    fn set_clock(&self, time: WallTime) -> later!(Result<ClockChange>);
    /// Makes the board's LED flash from now on, for `duration`. Returns the LED's name.
    fn blink(&self, duration: Duration) -> later!(Result<String>);
}
