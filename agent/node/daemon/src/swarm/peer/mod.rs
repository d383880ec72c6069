//! Connects this node to its swarm: opens the UDP port at the right addresses, and dispatches the
//! transport's events and overlay frames.

mod address_choice;
mod address_watch;
pub(super) mod advertise_addr;
mod api_access;
mod dispatch;
pub(super) mod manager_names;
mod overlay_frames;
