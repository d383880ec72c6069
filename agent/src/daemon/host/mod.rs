//! Reads the properties of the host: addresses, devices, labels and kernel features.

pub(super) mod addresses;
mod devices;
pub(super) mod info;
pub(super) mod labels;
