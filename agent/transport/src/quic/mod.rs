//! skep's implementations of quinn's extension traits: socket, timers and congestion control.

pub(crate) mod fixed_window;
pub(crate) mod min_window;
pub(crate) mod path_mtu;
mod runtime;
pub(crate) mod socket;
