//! Adapts quinn: the socket, timers and congestion control behind its extension traits, connection
//! IDs and MTU discovery. Nothing here knows about peers.

pub(crate) mod fixed_window;
pub(crate) mod frame_cid;
pub(crate) mod min_window;
mod pages;
pub(crate) mod path_mtu;
mod receive_buffer;
mod runtime;
pub(crate) mod socket;
