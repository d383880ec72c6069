//! The parts of a channel (an ordered message class) that need no connection state: its framing and
//! its send queue. `peer::channels` runs the channels on a connection.

pub(crate) mod codec;
pub(crate) mod send_queue;
