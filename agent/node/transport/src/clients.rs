//! A manager's side of the connections from clients with access keys: see `skep_remote::protocol`.
//!
//! **Invariant:** such a connection never becomes a link between nodes, and it can open no stream
//! before the agent has admitted its key.

use crate::quic::socket;
use crate::{Event, Shared, limits};
use quinn::{Connection, RecvStream, SendStream};
use skep_base::clock::with_timeout;
use skep_remote::protocol::{self, Greeting, OPEN};
use smol::channel::{Sender, bounded};
use smol::future::or;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use smol::net::unix::UnixStream;
use std::io;
use std::net::Shutdown;

/// Streams on one connection. A client that needs more opens another connection.
const STREAMS_MAX: u32 = 64;
/// Unread bytes of one stream, and unacknowledged bytes of a connection: 400 Mbit/s at the round
/// trip of Wi-Fi, which is up to 20 ms.
const STREAM_WINDOW: u32 = 1 << 20;
/// Unread bytes of one connection. A few streams may stall without stopping the others.
const CONNECTION_WINDOW: u32 = 4 * STREAM_WINDOW;
const COPY_BYTES_MIN: usize = 4 << 10;
const COPY_BYTES_MAX: usize = 128 << 10;

/// A client that has proved to hold a key, which the swarm may not know.
pub struct ClientConnection {
    pub key_id: String,
    connection: Connection,
    /// Closing it frees the connection's slot among the unauthenticated ones.
    pending: Sender<()>,
}

/// One HTTP connection of a client.
pub struct ClientStream {
    send: SendStream,
    recv: RecvStream,
}

pub(crate) fn transport_config() -> quinn::TransportConfig {
    let mut config = protocol::transport_config();
    config
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(CONNECTION_WINDOW.into())
        .send_window(STREAM_WINDOW.into())
        .crypto_buffer_size(limits::CRYPTO_BUFFER);
    config
}

/// Hands a new connection to the agent, and closes it unless that admits it soon.
pub(crate) async fn offer(shared: &Shared, connection: Connection) -> Option<()> {
    let permit = shared.anonymous.acquire(socket::remote(&connection).ip())?;
    let leaf = protocol::peer_certificate(&connection)?;
    let key_id = protocol::key_id(&leaf)?;
    let (pending, settled) = bounded(1);
    let client = ClientConnection {
        key_id,
        connection: connection.clone(),
        pending,
    };
    let settled = with_timeout(limits::READ_TIMEOUT, async {
        shared.emit(Event::Client(client)).await;
        let _ = settled.recv().await;
    });
    let evicted = async {
        permit.evicted().await;
        None
    };
    if or(settled, evicted).await.is_none() {
        connection.close(0_u8.into(), b"");
    }
    Some(())
}

impl ClientConnection {
    /// Admits the client, or returns once it has read the refusal.
    pub async fn greet(&self, greeting: &Greeting) -> io::Result<()> {
        let mut stream = self.connection.open_uni().await?;
        stream.write_all(&serde_json::to_vec(greeting)?).await?;
        stream.finish()?;
        if greeting.refusal.is_some() {
            return Err(self.connection.closed().await.into());
        }
        self.pending.close();
        self.connection
            .set_max_concurrent_bi_streams(STREAMS_MAX.into());
        Ok(())
    }

    pub async fn accept(&self) -> Option<ClientStream> {
        let (send, receive) = self.connection.accept_bi().await.ok()?;
        Some(ClientStream {
            send,
            recv: receive,
        })
    }

    /// Ends all streams at once. The client shows the reason.
    pub fn close(&self, reason: &str) {
        self.connection.close(0_u8.into(), reason.as_bytes());
    }
}

/// The buffer for one direction of a stream. Most streams carry a few lines, so it starts small. A
/// transfer makes it grow, because each write costs a system call and wakes its reader.
struct CopyBuffer {
    bytes: Vec<u8>,
}

impl CopyBuffer {
    fn new() -> Self {
        Self {
            bytes: vec![0; COPY_BYTES_MIN],
        }
    }

    fn grow_if_filled(&mut self, count: usize) {
        if count == self.bytes.len() && count < COPY_BYTES_MAX {
            self.bytes = vec![0; 2 * count];
        }
    }
}

impl ClientStream {
    /// Copies between the client and `socket`, whose other end then behaves as if the client were
    /// local: it sees the end of the input as a half-close, and a lost client as a close.
    pub async fn relay(self, has_leader: bool, mut socket: UnixStream) -> io::Result<()> {
        let Self {
            mut send,
            recv: mut receive,
        } = self;
        let mut kind = [0];
        if receive.read_exact(&mut kind).await.is_err() || kind != [OPEN] {
            return Ok(());
        }
        send.write_all(&[has_leader.into()]).await?;
        let stopped = send.stopped();
        let mut to_api = socket.clone();
        let up = async {
            let mut buffer = CopyBuffer::new();
            while let Some(count) = receive.read(&mut buffer.bytes).await? {
                // An API that reads no more may still have a response to deliver.
                let _ = to_api.write_all(&buffer.bytes[..count]).await;
                buffer.grow_if_filled(count);
                smol::future::yield_now().await;
            }
            let _ = to_api.shutdown(Shutdown::Write);
            std::future::pending().await
        };
        let down = async {
            let mut buffer = CopyBuffer::new();
            while let Ok(count @ 1..) = socket.read(&mut buffer.bytes).await {
                send.write_all(&buffer.bytes[..count]).await?;
                buffer.grow_if_filled(count);
            }
            send.finish()?;
            std::future::pending().await
        };
        // The client has received everything, or wants no more.
        let ended = async { Ok(stopped.await.map(drop)?) };
        or(ended, or(up, down)).await
    }
}
