//! Connects the agent to other nodes: its UDP endpoint, its addresses, and the streams that carry
//! API requests, secrets and overlay frames.

mod address_watch;
pub(super) mod advertise_addr;
mod api_dialer;
pub(super) mod endpoint;
mod overlay_frames;
pub(super) mod secrets;
