//! Sends and receives the messages of each lane (an ordered message class) on a connection.
//!
//! Consensus and gossip use one unidirectional stream per direction. Control (assignments and
//! reports) and sync use a bidirectional stream: the first side with a message opens it, and the
//! other replies on it. If both open one at once, each side writes on its own.
//!
//! **Invariant:** a node writes a lane on one stream at a time, which preserves order. It writes no
//! message on a stream that the peer may still refuse.

use super::frame::{self, Fault};
use super::link::{Link, refuse};
use super::peers::{Slot, superseded};
use super::stream::Held;
use super::{Shared, limits, lock};
use quinn::{RecvStream, SendStream};
use skep_control::model::NodeRole;
use skep_control::wire::{FRAME_MAX, Heard, Kind, Lane, Message, Unread};
use smol::Timer;
use smol::future::or;
use std::sync::Arc;

/// Sends a lane's queued messages in order while this connection is current. Then waits for their
/// acknowledgement before it releases the lane to the next connection.
pub(super) async fn write(shared: &Arc<Shared>, slot: &Slot, link: &Arc<Link>, lane: Lane) {
    let _turn = slot.turn(lane).lock().await;
    let mut stream = None;
    while link.is_current() {
        if !lane.one_way().may_open(Some(link.own_role)) {
            // This node was just promoted. Leave the messages for the connection that is being made
            // with the new certificate.
            superseded(link).await;
            continue;
        }
        let Some(next) = slot.pop(lane, link.version) else {
            or(slot.rung(lane), superseded(link)).await;
            continue;
        };
        if let Some(next) = send_beside(link, lane, next)
            && let Err(fault) = write_one(shared, link, lane, &mut stream, &next).await
        {
            if link.connection.close_reason().is_some() {
                return;
            }
            log::warn!("node {}: {lane:?}: {fault}", link.node);
            stream = None;
            // Back off: the peer would probably refuse the next message too.
            let pause = async {
                Timer::after(limits::REFUSED).await;
            };
            or(pause, superseded(link)).await;
        }
    }
    if let Some(mut stream) = stream
        && stream.finish().is_ok()
    {
        let arrived = async {
            let _ = stream.stopped().await;
        };
        or(arrived, async {
            Timer::after(limits::LINGER).await;
        })
        .await;
    }
}

async fn write_one(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    lane: Lane,
    stream: &mut Option<SendStream>,
    bytes: &[u8],
) -> Result<(), Fault> {
    if stream.is_none() {
        // Boxed: this runs once, but would enlarge every connection's future.
        *stream = Some(Box::pin(open(shared, link, lane)).await?);
    }
    match stream {
        Some(stream) => frame::write(stream, bytes).await,
        None => Ok(()),
    }
}

/// Returns the stream on which to write a lane, opening one if necessary.
async fn open(shared: &Arc<Shared>, link: &Arc<Link>, lane: Lane) -> Result<SendStream, Fault> {
    let mut stream = lock(&link.answers).remove(&lane);
    if stream.is_none() && lane.has_answers() {
        stream = open_exchange(shared, link, lane).await;
    }
    let stream = match stream {
        Some(stream) => stream,
        None => open_one_way(link, lane).await?,
    };
    let _ = stream.set_priority(priority(lane));
    Ok(stream)
}

/// Returns a lane's QUIC stream priority. The default for streams is 0.
fn priority(lane: Lane) -> i32 {
    match lane {
        Lane::Consensus => 3,
        Lane::Control => 2,
        Lane::Gossip => 1,
        Lane::Sync => 0,
    }
}

pub(super) async fn open_one_way(link: &Link, lane: Lane) -> Result<SendStream, Fault> {
    let opened = link.connection.open_uni().await;
    let mut stream = opened.map_err(|e| Fault::Gone(e.to_string()))?;
    frame::write_hello(&mut stream, link.version, lane.one_way()).await?;
    Ok(stream)
}

/// Opens a bidirectional stream, starts reading it and returns its send half. Returns `None` if no
/// stream is available or the peer is too old to support this.
async fn open_exchange(shared: &Arc<Shared>, link: &Arc<Link>, lane: Lane) -> Option<SendStream> {
    let opened = frame::soon(limits::CROWDED, async {
        let opened = link.connection.open_bi().await;
        opened.map_err(|e| Fault::Gone(e.to_string()))
    });
    let agreed = async {
        let (mut send, mut receive) = opened.await?;
        greet(link, lane, &mut send).await?;
        match frame::read_hello(&mut receive).await? == Kind::Exchange(lane) {
            true => Ok((send, receive)),
            false => Err(Fault::Garbage("hello")),
        }
    };
    // Give up once superseded: the next connection needs this lane, and the peer may be gone.
    let overdue = async {
        superseded(link).await;
        Timer::after(limits::LINGER).await;
        Err(Fault::Gone("no answer".into()))
    };
    match or(agreed, overdue).await {
        Ok((send, receive)) => {
            listen(shared, link, lane, receive);
            Some(send)
        }
        Err(fault) => {
            log::debug!("node {}: {lane:?} goes one way: {fault}", link.node);
            None
        }
    }
}

/// Accepts a bidirectional stream that the peer opened for a lane.
pub(super) async fn accept_exchange(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    lane: Lane,
    (mut send, receive): (SendStream, RecvStream),
) {
    if greet(link, lane, &mut send).await.is_ok() {
        lock(&link.answers).insert(lane, send);
        listen(shared, link, lane, receive);
    }
}

async fn greet(link: &Link, lane: Lane, send: &mut SendStream) -> Result<(), Fault> {
    let _ = send.set_priority(priority(lane));
    frame::write_hello(send, link.version, Kind::Exchange(lane)).await
}

/// Sends a large message on its own stream if the lane does not need ordering. Returns the message
/// if it must be sent on the lane's stream instead.
fn send_beside(link: &Arc<Link>, lane: Lane, bytes: Vec<u8>) -> Option<Vec<u8>> {
    /// Lower than all lanes.
    const PRIORITY: i32 = -1;
    if bytes.len() <= limits::LARGE || lane.has_answers() {
        return Some(bytes);
    }
    let Some(permit) = link.large_out.try_acquire_arc() else {
        return Some(bytes);
    };
    let link = link.clone();
    crate::threads::spawn(async move {
        let _held = (permit, Held::new(link.clone()));
        let sent = async {
            let mut stream = open_one_way(&link, lane).await?;
            let _ = stream.set_priority(PRIORITY);
            frame::write(&mut stream, &bytes).await?;
            let _ = stream.finish();
            let _ = stream.stopped().await;
            Ok::<(), Fault>(())
        };
        if let Err(fault) = sent.await {
            log::debug!("node {}: {lane:?}: {fault}", link.node);
        }
    })
    .detach();
    None
}

/// Spawns a task that reads a lane's messages from `stream`.
pub(super) fn listen(shared: &Arc<Shared>, link: &Arc<Link>, lane: Lane, stream: RecvStream) {
    let (shared, link) = (shared.clone(), link.clone());
    crate::threads::spawn(async move {
        let read = read_messages(&shared, &link, lane, stream);
        let gone = async {
            link.connection.closed().await;
        };
        or(read, gone).await;
    })
    .detach();
}

async fn read_messages(shared: &Shared, link: &Link, lane: Lane, mut stream: RecvStream) {
    loop {
        match read_message(link, lane, &mut stream).await {
            Ok(None) => return,
            Ok(Some(message)) if !lane.carries(&message) => {
                return link.accuse(&format!("received a message for another lane on {lane:?}"));
            }
            Ok(Some(message)) if !message.may_send(link.role) => {
                let role = link.role;
                return link.accuse(&format!("a {role:?} may not say that on {lane:?}"));
            }
            Ok(Some(message)) => {
                let from = link.peer();
                shared.hear(Heard::Received { from, message }).await;
            }
            // Skip message kinds from newer versions.
            Err(fault @ Fault::Message(_)) => {
                log::debug!("node {}: skipped {fault}", link.node);
            }
            Err(fault) => return refuse(link, None, &mut stream, fault),
        }
    }
}

async fn read_message(
    link: &Link,
    lane: Lane,
    stream: &mut RecvStream,
) -> Result<Option<Message>, Fault> {
    let Some(length) = frame::read_length(stream).await? else {
        return Ok(None);
    };
    let max = frame_max(link.role, lane);
    if length > max {
        return Err(Fault::TooLarge { bytes: length, max });
    }
    let _turn = match length > limits::LARGE_IN {
        true => Some(link.large_in.acquire().await),
        false => None,
    };
    let bytes = frame::read_body(stream, length).await?;
    match Message::read(&bytes) {
        Ok(message) => Ok(Some(message)),
        Err(Unread::Unknown(kind)) => Err(Fault::Message(kind)),
        Err(Unread::Garbage) => Err(Fault::Garbage("message")),
    }
}

/// Returns the maximum frame size in bytes for the sender's role and the lane.
fn frame_max(role: NodeRole, lane: Lane) -> usize {
    match (role, lane) {
        (_, Lane::Gossip | Lane::Sync) => limits::GOSSIP_FRAME_MAX,
        (NodeRole::Worker, _) => limits::WORKER_FRAME_MAX,
        (NodeRole::Manager, _) => FRAME_MAX,
    }
}
