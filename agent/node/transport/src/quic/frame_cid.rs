//! The connection ID that marks a connection for overlay frames in its first packet.

use quinn::{ConnectionId, Incoming};

/// Prefix of the initial destination connection ID of a frame connection. The server must choose
/// its configuration before it can decrypt anything. This is only a hint; TLS determines the
/// protocol.
const CID_PREFIX: &[u8] = b"frames";
/// Length of that connection ID in bytes. QUIC requires at least 8 unpredictable bytes.
const INITIAL_CID_BYTES: usize = 16;

/// Returns true if an incoming connection is a frame connection.
pub(crate) fn is_frame_connection(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(CID_PREFIX)
}

/// Generates the initial destination connection ID for a frame connection.
pub(crate) fn initial_cid() -> ConnectionId {
    let mut bytes = [0; INITIAL_CID_BYTES];
    // If `getrandom` fails, two connections may collide, and one is then retried.
    let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    bytes
        .iter_mut()
        .zip(CID_PREFIX)
        .for_each(|(to, byte)| *to = *byte);
    ConnectionId::new(&bytes)
}
