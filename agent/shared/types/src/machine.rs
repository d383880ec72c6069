//! Bodies of `/skep/v1/vitals` and `/skep/v1/nodes/{id}/report`: what a node measures on request.

use crate::system::Event;
use serde::{Deserialize, Serialize};
use skep_model::WallTime;

/// `POST` with `time` in nanoseconds since 1970 sets the node's clock, and returns a [`ClockChange`].
pub const CLOCK_PATH: &str = "/skep/v1/clock";
/// `POST` with `seconds` makes the board's LED flash, and returns the LED's name.
pub const BLINK_PATH: &str = "/skep/v1/blink";
/// The longest flashing, in seconds.
pub const BLINK_SECONDS_MAX: u64 = 3_600;

/// How a machine ends its services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    Reboot,
    Poweroff,
}

impl Shutdown {
    /// Returns the word of `systemctl`, of the route and of the history.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reboot => "reboot",
            Self::Poweroff => "poweroff",
        }
    }

    /// Returns the verb for a message.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Reboot => "reboot",
            Self::Poweroff => "halt",
        }
    }
}

/// What a node has done with a time that it was given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClockChange {
    /// How far the node's clock was behind that time. It is negative if the clock was ahead.
    pub behind_seconds: i64,
    /// NTP keeps the clock, so the node has left it as it is.
    pub is_synchronized: bool,
}

/// The most nodes that one request for vitals may name. The receiving node asks them all at once.
pub const VITALS_NODES_MAX: usize = 16;

/// A node's present condition. `GET /skep/v1/vitals?nodes=ID,ID` maps the IDs of the nodes that
/// answered to these.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Vitals {
    /// Seconds since the boot. 0 if the node does not tell.
    pub uptime: u64,
    /// Over one minute.
    pub load_average: f64,
    /// Clock ticks of all CPUs since boot. Two measurements give the use between them.
    pub busy_ticks: u64,
    pub total_ticks: u64,
    /// Bytes.
    pub memory_used: u64,
    pub memory_total: u64,
    pub disk: Option<Disk>,
    /// The hottest thermal zone, in degrees Celsius.
    pub temperature: Option<f64>,
    /// `None` on machines without the Raspberry Pi's sensor.
    pub undervoltage: Option<bool>,
}

/// The file system of the data directory. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Disk {
    pub path: String,
    pub used: u64,
    /// Without the blocks that are reserved for root.
    pub free: u64,
    pub read_only: bool,
}

/// The facts about a machine that `doctor` judges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Machine {
    pub kernel_release: String,
    pub kernel_too_old: bool,
    /// Other kernels have modules installed, but the running one has none.
    pub modules_removed: bool,
    /// The needed modules that the kernel lacks. `None` if it has no list of its modules.
    pub missing_modules: Option<Vec<String>>,
    pub disk: Option<Disk>,
    pub undervoltage: Option<bool>,
    pub wifi: Vec<Wifi>,
    /// The machine has swap space, and nothing keeps the agent's memory out of it.
    pub may_swap_agent: bool,
    /// The sysctls that the kernel needs to restart after an oops or a lockup, as `name=value`.
    pub missing_panic_settings: Vec<String>,
}

/// A wireless interface that is up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Wifi {
    pub interface: String,
    pub power_saving: Option<bool>,
}

/// The response of `GET /skep/v1/nodes/{id}/report`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeReport {
    pub machine: Machine,
    /// As in `/info`.
    pub warnings: Vec<String>,
    /// The same with their topics.
    pub agent_warnings: Vec<crate::condition::AgentWarning>,
    pub system_time: WallTime,
    /// The node's latest local events, oldest first.
    pub events: Vec<Event>,
}
