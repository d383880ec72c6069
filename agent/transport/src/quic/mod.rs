//! Adapts quinn: the socket, timers and congestion control behind its extension traits, connection
//! IDs and MTU discovery. Nothing here knows about peers.

pub(crate) mod fixed_window;
pub(crate) mod frame_cid;
pub(crate) mod min_window;
pub(crate) mod path_mtu;
mod runtime;
pub(crate) mod socket;
