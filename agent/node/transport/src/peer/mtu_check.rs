//! Notices a path that has begun to drop large packets.
//!
//! QUIC finds that out only by losing several, and a connection that carries nothing but gossip
//! sends none. It then searches for the path MTU again.

use super::channels;
use super::connection::Link;
use crate::channel::codec::{self, FrameError};
use crate::limits;
use skep_control::codec::PADDING_KIND;
use skep_control::wire::Channel;

/// The most packets of one check. QUIC needs four separate losses.
const PACKETS_MAX: usize = 16;

/// Sends packets of the full size until one arrives.
pub(crate) async fn run(link: &Link) -> Result<(), FrameError> {
    for _ in 0..PACKETS_MAX {
        let before = link.connection.stats().path;
        let send = async {
            let mut stream = channels::open_uni(link, Channel::Gossip).await?;
            let padding = codec::encode(&(PADDING_KIND, vec![0_u8; before.current_mtu.into()]));
            codec::write(
                &mut stream,
                &padding.ok_or(FrameError::Malformed("padding"))?,
            )
            .await?;
            let _ = stream.finish();
            stream
                .stopped()
                .await
                .map_err(|e| FrameError::Closed(e.to_string()))
        };
        codec::with_timeout(limits::DEAD_PEER_TIMEOUT, send).await?;
        if link.connection.stats().path.lost_packets == before.lost_packets {
            break;
        }
    }
    Ok(())
}
