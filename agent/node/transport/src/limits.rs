//! Timeouts and size limits of the transport, with their reasons.

use std::time::Duration;

// Timeouts and intervals.

/// A connection closes after this long without traffic in either direction. Gossip probes keep the
/// connections to a node's neighbours open: a handshake costs 50 times the bytes of a probe, and an
/// idle connection about 16 kB of memory. Dead peers are detected by [`DEAD_PEER_TIMEOUT`], not by
/// this.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// A peer is considered dead if it sends nothing for this long after data was sent to it.
pub(crate) const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval of the liveness check.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is idle after this many checks (30 s) without a packet. An idle connection is
/// probed before a stream is opened on it, and while one is open.
pub(crate) const IDLE_CHECKS: u32 = 15;
/// After this many checks (a minute), the next connection in turn carries a packet of the full size.
pub(crate) const CHECKS_PER_MTU_CHECK: usize = 30;
/// Timeout for the first answer in a handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a whole handshake. Giving up on a peer that is merely busy would waste its work.
pub(crate) const SLOW_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(12);
/// Initial RTT estimate. A lost first packet is resent after three times this, instead of QUIC's
/// default of one second.
pub(crate) const INITIAL_RTT: Duration = Duration::from_millis(100);
/// The greatest factor by which an overload lengthens the timeouts of handshakes and silent peers.
pub(crate) const SLOWDOWN_MAX: u64 = 4;
/// Pause after the first failed dial; doubles with each.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff. Together with [`HANDSHAKE_TIMEOUT`], it bounds the time to reconnect to a node
/// that is back.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Maximum pause between attempts to replace a connection that works, but has an old certificate.
pub(crate) const REDIAL_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Number of failed dials after which a node is searched for with mDNS.
pub(crate) const MDNS_AFTER_FAILURES: u32 = 2;
/// A handshake that begins within this time of another's end counts as a simultaneous dial from both
/// sides. A later one means that its dialer has lost the first.
pub(crate) const SIMULTANEOUS_DIAL: Duration = Duration::from_secs(2);
/// How long a replaced connection stays open for data in flight.
pub(crate) const LINGER: Duration = Duration::from_secs(2);
/// Timeout for a liveness probe, for example when a node appears at two addresses.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout between two bytes of a frame, and for the first frame of a stream.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before retrying a channel that the peer refused.
pub(crate) const REFUSED_BACKOFF: Duration = Duration::from_secs(2);
/// Timeout for a channel to get a bidirectional stream. If requests and terminals use them all, the
/// channel falls back to a unidirectional stream.
pub(crate) const OPEN_BI_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a manager's decision on a join, which needs a Raft commit.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting to a node in order to open a stream.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for sending the final packets at shutdown.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the last holder of a closed endpoint's socket to drop it, on a busy node.
pub(crate) const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the node tries whether that port is free. The kernel gives no event for it.
pub(crate) const PORT_RELEASE_POLL: Duration = Duration::from_millis(10);

/// Idle timeout of a frame connection. NAT routers drop their mapping after 30 s.
pub(crate) const FRAMES_IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// How long the socket's receive buffer keeps its memory after the last burst of packets.
pub(crate) const RECEIVE_BUFFER_LINGER: Duration = Duration::from_secs(1);

// Byte limits per connection. Only unread or unacknowledged data uses memory, so these bound the
// cost of a slow or hostile peer.

/// Unread bytes of one stream: 100 Mbit/s at a round trip of 20 ms.
pub(crate) const STREAM_WINDOW: u32 = 256 << 10;
/// Unread bytes of a connection.
pub(crate) const CONNECTION_WINDOW: u32 = 512 << 10;
/// Bytes sent and not yet acknowledged.
pub(crate) const SEND_WINDOW: u64 = 512 << 10;
/// Minimum congestion window. It fits the probes, pings and heartbeats of a long stall.
pub(crate) const WINDOW_MIN: u64 = 48 << 10;
/// Receive buffer for datagrams. The oldest are dropped first.
pub(crate) const DATAGRAM_RECV_BUFFER: usize = 64 << 10;
/// Send buffer for datagrams. The oldest are dropped first.
pub(crate) const DATAGRAM_SEND_BUFFER: usize = 16 << 10;
/// Buffer for reassembling a handshake. Two certificates take about 1000 bytes, and a CA rotation
/// adds three more.
pub(crate) const CRYPTO_BUFFER: usize = 16 << 10;
/// Receive buffer for overlay frames.
pub(crate) const FRAMES_RECV_BUFFER: usize = 1 << 20;
/// Send buffer for overlay frames: 20 ms at 100 Mbit/s. The oldest are dropped first.
pub(crate) const FRAMES_SEND_BUFFER: usize = 256 << 10;
/// Frames sent and not yet acknowledged: 1 Gbit/s at a round trip of 16 ms.
pub(crate) const FRAMES_WINDOW: u64 = 2 << 20;
/// UDP send buffer: an 8 ms burst of frames at 1 Gbit/s. The kernel allocates memory only for queued
/// packets.
pub(crate) const SOCKET_SEND_BUFFER: libc::c_int = 1 << 20;
/// UDP receive buffer. The kernel doubles it, so that it holds one peer's [`FRAMES_WINDOW`] in
/// coalesced packets and still has room for heartbeats.
pub(crate) const SOCKET_RECV_BUFFER: libc::c_int = 1280 << 10;

// Count limits per connection.

/// Unidirectional streams that the peer may open: for channels, for large messages, and for a
/// channel that is switching streams.
pub(crate) const UNI_STREAMS_MAX: u32 = 16;
/// Bidirectional streams that the peer may open: those of the channels, plus one per request or
/// terminal.
pub(crate) const BI_STREAMS_MAX: u32 = BI_CHANNELS + 64;
/// Number of channels that use bidirectional streams.
pub(crate) const BI_CHANNELS: u32 = 2;
/// Initial bidirectional stream limit, raised when the peer opens more than the channels need.
/// quinn allocates state for every permitted stream (4 kB for the full limit), and most connections
/// carry only gossip.
pub(crate) const BI_STREAMS_INITIAL: u32 = BI_CHANNELS + 2;
/// Priority of image transfer streams. Other streams have at least 0 and are sent first.
pub(crate) const IMAGE_PRIORITY: i32 = -1;
/// Stream limit for an unauthenticated peer.
pub(crate) const STREAMS_ANONYMOUS: u32 = 1;
/// Large messages sent concurrently on their own streams.
pub(crate) const LARGE_SENDS_MAX: usize = 2;
/// Replaced connections to one peer that may stay open. Usually there is one.
pub(crate) const LINGERING_MAX: usize = 3;
/// Stream requests that may wait for a connection to one node. Equal to the peer's stream limit.
pub(crate) const WAITING_MAX: usize = BI_STREAMS_MAX as usize;
/// Datagrams queued while a node is dialed. A probe is useless a second later.
pub(crate) const QUEUED_DATAGRAMS_MAX: usize = 4;
/// Frames queued while a frame connection is made. These are first packets, which would be
/// retransmitted only after a second.
pub(crate) const QUEUED_FRAMES_MAX: usize = 64;
/// Received frames that are delivered together, if that many are waiting: two TCP packets of 64 kB.
pub(crate) const FRAMES_BATCH_MAX: usize = 100;
/// Outgoing frames that share an allocation. It is freed when the last of them has been sent.
pub(crate) const FRAMES_PER_ALLOCATION: usize = 20;
/// Frame datagrams covered by one ACK at high rates. Each ACK costs both sides a packet.
pub(crate) const FRAMES_ACK_THRESHOLD: u32 = 10;
/// Frame connections per peer: two after a simultaneous dial, and one more after the peer restarts.
pub(crate) const FRAMES_CONNECTIONS_MAX: usize = 3;

// Count limits per endpoint.

/// Concurrent incoming handshakes. Further packets are ignored, and the client retransmits them.
pub(crate) const HANDSHAKES_MAX: usize = 128;
/// From this many concurrent handshakes on, clients must validate their address with a QUIC Retry.
pub(crate) const RETRY_THRESHOLD: usize = 32;
/// Concurrent connections without a client certificate.
pub(crate) const ANONYMOUS_MAX: usize = 64;
/// Concurrent join requests.
pub(crate) const JOINS_MAX: usize = 32;
/// Log lines about unauthenticated peers per `LOG_INTERVAL`.
pub(crate) const LOG_LINES_MAX: u32 = 30;
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(60);

// Frame size limits.

/// Messages above this many bytes get their own stream if order does not matter, so that a snapshot
/// does not delay heartbeats.
pub(crate) const LARGE_SEND_BYTES: usize = 64 << 10;
/// Frames above this many bytes are read one at a time per connection.
pub(crate) const LARGE_RECV_BYTES: usize = 256 << 10;
/// Maximum bytes in a frame from a worker. A report of 100,000 tasks fits.
pub(crate) const WORKER_FRAME_MAX: usize = 16 << 20;
/// Maximum bytes in a gossip frame. Deltas and digests are small.
pub(crate) const GOSSIP_FRAME_MAX: usize = 1 << 20;
/// Maximum bytes in the first frame of a stream.
pub(crate) const HELLO_MAX: usize = 64;
/// Maximum bytes in a join request or response.
pub(crate) const JOIN_FRAME_MAX: usize = 64 << 10;
/// Initial buffer size for a frame, in bytes. The buffer grows as data arrives, so a false length
/// costs little memory.
pub(crate) const READ_BUFFER_INITIAL: usize = 64 << 10;
