//! The operations on the board.

use crate::Handle;
use skep_base::error::Result;
use skep_control::model::WallTime;
use skep_types::machine::ClockChange;
use std::time::Duration;

/// The board that the agent runs on.
pub trait Machine: Handle {
    /// Fails if this agent may not reboot its machine.
    fn check_reboot(&self) -> Result<()>;
    /// Resolves when an orderly reboot of the machine has started.
    fn reboot(&self) -> later!(Result<()>);
    /// Sets the machine's clock, unless NTP keeps it. Fails if this agent shares its machine.
    fn set_clock(&self, time: WallTime) -> later!(Result<ClockChange>);
    /// Makes the board's LED flash from now on, for `duration`. Returns the LED's name.
    fn blink(&self, duration: Duration) -> later!(Result<String>);
}
