//! The host: its addresses, devices, labels and kernel features, and its reboot.

pub(super) mod addresses;
mod devices;
pub(super) mod info;
pub(super) mod labels;
pub(super) mod reboot;
pub(super) mod sharing;

pub(crate) use devices::follow_devices;
