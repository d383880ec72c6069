//! The host: its addresses, devices, labels and kernel features, its clock, LED and reboot.

pub(super) mod addresses;
pub(super) mod clock;
mod devices;
pub(super) mod info;
pub(super) mod labels;
pub(super) mod led;
pub(super) mod reboot;
pub(super) mod sharing;

pub(crate) use devices::follow_devices;
