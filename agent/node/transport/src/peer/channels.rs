//! Sends and receives the messages of each channel (an ordered message class) on a connection.
//!
//! Consensus and gossip use one unidirectional stream per direction. Control (assignments and
//! reports) and sync use a bidirectional stream: the first side with a message opens it, and the
//! other replies on it. If both open one at once, each side writes on its own.
//!
//! **Invariant:** a node writes a channel on one stream at a time, which preserves order. It writes
//! no message on a stream that the peer may still refuse.

use super::bidi_stream::StreamGuard;
use super::connection::{Link, handle_stream_error};
use super::{PeerEntry, superseded};
use crate::channel::codec::{self, FrameError};
use crate::{Event, Shared, limits, lock};
use quinn::{RecvStream, SendStream};
use skep_control::codec::DecodeError;
use skep_control::wire::{Channel, FRAME_MAX, Message, StreamKind, TransportEvent};
use skep_model::NodeRole;
use smol::Timer;
use smol::future::or;
use std::sync::Arc;

/// Sends a channel's queued messages in order while this connection is current. Then waits for
/// their acknowledgement before it releases the channel to the next connection.
pub(crate) async fn write(
    shared: &Arc<Shared>,
    peer: &PeerEntry,
    link: &Arc<Link>,
    channel: Channel,
) {
    let _lock = peer.writer_lock(channel).lock().await;
    let mut stream = None;
    while link.is_current() {
        if !channel.one_way().may_open(Some(link.local_role)) {
            // This node was just promoted. Leave the messages for the connection that is being made
            // with the new certificate.
            superseded(link).await;
            continue;
        }
        let Some(next) = peer.pop(channel, link.version) else {
            or(peer.wait_for_message(channel), superseded(link)).await;
            continue;
        };
        if let Some(next) = send_large(link, channel, next)
            && let Err(error) = write_one(shared, link, channel, &mut stream, &next).await
        {
            if link.connection.close_reason().is_some() {
                return;
            }
            log::warn!("node {}: {channel:?}: {error}", link.node);
            stream = None;
            // Back off: the peer would probably refuse the next message too.
            let pause = async {
                Timer::after(limits::REFUSED_BACKOFF).await;
            };
            or(pause, superseded(link)).await;
        }
    }
    if let Some(mut stream) = stream
        && stream.finish().is_ok()
    {
        let acked = async {
            let _ = stream.stopped().await;
        };
        or(acked, async {
            Timer::after(limits::LINGER).await;
        })
        .await;
    }
}

async fn write_one(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    channel: Channel,
    stream: &mut Option<SendStream>,
    bytes: &[u8],
) -> Result<(), FrameError> {
    if stream.is_none() {
        // Boxed: this runs once, but would enlarge every connection's future.
        *stream = Some(Box::pin(open(shared, link, channel)).await?);
    }
    match stream {
        Some(stream) => codec::write(stream, bytes).await,
        None => Ok(()),
    }
}

/// Returns the stream on which to write a channel, opening one if necessary.
async fn open(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    channel: Channel,
) -> Result<SendStream, FrameError> {
    let mut stream = lock(&link.reply_streams).remove(&channel);
    if stream.is_none() && channel.has_answers() {
        stream = open_bi(shared, link, channel).await;
    }
    let stream = match stream {
        Some(stream) => stream,
        None => open_uni(link, channel).await?,
    };
    let _ = stream.set_priority(priority(channel));
    Ok(stream)
}

/// Returns a channel's QUIC stream priority. The default for streams is 0.
fn priority(channel: Channel) -> i32 {
    match channel {
        Channel::Consensus => 3,
        Channel::Control => 2,
        Channel::Gossip => 1,
        Channel::Sync => 0,
    }
}

pub(crate) async fn open_uni(link: &Link, channel: Channel) -> Result<SendStream, FrameError> {
    let opened = link.connection.open_uni().await;
    let mut stream = opened.map_err(|e| FrameError::Closed(e.to_string()))?;
    codec::write_hello(&mut stream, link.version, channel.one_way()).await?;
    Ok(stream)
}

/// Opens a bidirectional stream, starts reading it and returns its send half. Returns `None` if no
/// stream is available or the peer refuses it.
async fn open_bi(shared: &Arc<Shared>, link: &Arc<Link>, channel: Channel) -> Option<SendStream> {
    let opened = codec::with_timeout(limits::OPEN_BI_TIMEOUT, async {
        let opened = link.connection.open_bi().await;
        opened.map_err(|e| FrameError::Closed(e.to_string()))
    });
    let accepted = async {
        let (mut send, mut receive) = opened.await?;
        send_hello(link, channel, &mut send).await?;
        if codec::read_hello(&mut receive).await? == StreamKind::Exchange(channel) {
            Ok((send, receive))
        } else {
            Err(FrameError::Malformed("hello"))
        }
    };
    // Give up once superseded: the next connection needs this channel, and the peer may be gone.
    let timeout = async {
        superseded(link).await;
        Timer::after(limits::LINGER).await;
        Err(FrameError::Closed("no answer".into()))
    };
    match or(accepted, timeout).await {
        Ok((send, receive)) => {
            spawn_reader(shared, link, channel, receive);
            Some(send)
        }
        Err(error) => {
            log::debug!(
                "node {}: {channel:?} falls back to a unidirectional stream: {error}",
                link.node
            );
            None
        }
    }
}

/// Accepts a bidirectional stream that the peer opened for a channel.
pub(crate) async fn accept_bi(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    channel: Channel,
    (mut send, receive): (SendStream, RecvStream),
) {
    if send_hello(link, channel, &mut send).await.is_ok() {
        lock(&link.reply_streams).insert(channel, send);
        spawn_reader(shared, link, channel, receive);
    }
}

async fn send_hello(
    link: &Link,
    channel: Channel,
    send: &mut SendStream,
) -> Result<(), FrameError> {
    let _ = send.set_priority(priority(channel));
    codec::write_hello(send, link.version, StreamKind::Exchange(channel)).await
}

/// Sends a large message on its own stream if the channel does not need ordering. Returns the
/// message if it must be sent on the channel's stream instead.
fn send_large(link: &Arc<Link>, channel: Channel, bytes: Vec<u8>) -> Option<Vec<u8>> {
    /// Lower than all channels.
    const PRIORITY: i32 = -1;
    if bytes.len() <= limits::LARGE_SEND_BYTES || channel.has_answers() {
        return Some(bytes);
    }
    let Some(permit) = link.large_out.try_acquire_arc() else {
        return Some(bytes);
    };
    let link = link.clone();
    skep_base::threads::spawn(async move {
        let _guards = (permit, StreamGuard::new(link.clone()));
        let sent = async {
            let mut stream = open_uni(&link, channel).await?;
            let _ = stream.set_priority(PRIORITY);
            codec::write(&mut stream, &bytes).await?;
            let _ = stream.finish();
            let _ = stream.stopped().await;
            Ok::<(), FrameError>(())
        };
        if let Err(error) = sent.await {
            log::debug!("node {}: {channel:?}: {error}", link.node);
        }
    })
    .detach();
    None
}

/// Spawns a task that reads a channel's messages from `stream`.
pub(crate) fn spawn_reader(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    channel: Channel,
    stream: RecvStream,
) {
    let shared = shared.clone();
    let link = link.clone();
    skep_base::threads::spawn(async move {
        let read = read_messages(&shared, &link, channel, stream);
        let closed = async {
            link.connection.closed().await;
        };
        or(read, closed).await;
    })
    .detach();
}

async fn read_messages(shared: &Shared, link: &Link, channel: Channel, mut stream: RecvStream) {
    loop {
        match read_message(link, channel, &mut stream).await {
            Ok(None) => return,
            Ok(Some(message)) if !channel.carries(&message) => {
                return link.close_for_violation(&format!(
                    "received a message for another channel on {channel:?}"
                ));
            }
            Ok(Some(message)) if !message.may_send(link.role) => {
                let role = link.role;
                return link.close_for_violation(&format!(
                    "a {role:?} may not send that message on {channel:?}"
                ));
            }
            Ok(Some(message)) => {
                let from = link.peer();
                shared
                    .emit(Event::Engine(TransportEvent::Received { from, message }))
                    .await;
            }
            // Skip message kinds from newer versions.
            Err(error @ FrameError::UnknownMessage(_)) => {
                log::debug!("node {}: skipped {error}", link.node);
            }
            Err(error) => return handle_stream_error(link, None, &mut stream, error),
        }
    }
}

async fn read_message(
    link: &Link,
    channel: Channel,
    stream: &mut RecvStream,
) -> Result<Option<Message>, FrameError> {
    let Some(length) = codec::read_length(stream).await? else {
        return Ok(None);
    };
    let max = frame_max(link.role, channel);
    if length > max {
        return Err(FrameError::TooLarge { bytes: length, max });
    }
    let _permit = if length > limits::LARGE_RECV_BYTES {
        Some(link.large_in.acquire().await)
    } else {
        None
    };
    let bytes = codec::read_body(stream, length).await?;
    match Message::read(&bytes) {
        Ok(message) => Ok(Some(message)),
        Err(DecodeError::Unknown(kind)) => Err(FrameError::UnknownMessage(kind)),
        Err(DecodeError::Garbage) => Err(FrameError::Malformed("message")),
    }
}

/// Returns the maximum frame size in bytes for the sender's role and the channel.
fn frame_max(role: NodeRole, channel: Channel) -> usize {
    match (role, channel) {
        (_, Channel::Gossip | Channel::Sync) => limits::GOSSIP_FRAME_MAX,
        (NodeRole::Worker, _) => limits::WORKER_FRAME_MAX,
        (NodeRole::Manager, _) => FRAME_MAX,
    }
}
