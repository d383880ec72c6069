//! How much of everything, and why.

use std::time::Duration;

// Time.

/// A connection on which nothing was said for so long ends by itself; both
/// sides must be silent. Probes keep those to a node's neighbours: a handshake has
/// fifty times the bytes of a probe, and a connection that rests costs some sixteen
/// kilobytes of memory. Who is gone is noticed by [`SILENCE`], not by this.
pub(super) const IDLE: Duration = Duration::from_secs(600);
/// A peer that leaves what was sent to it without a sign of life for so long
/// is gone.
pub(super) const SILENCE: Duration = Duration::from_secs(8);
/// How often that is looked at.
pub(super) const WATCH: Duration = Duration::from_secs(2);
/// After so many looks without a packet, half a minute, a connection rests: a sign of
/// life is asked for before a stream is opened on it, and while one is open.
pub(super) const REST_LOOKS: u32 = 15;
/// A handshake, from the first packet to the peer's consent.
pub(super) const HANDSHAKE: Duration = Duration::from_secs(3);
/// Before a network has been measured, the round trip is taken to be this: a
/// lost first packet is sent again after three of it, where QUIC's default
/// waits a second.
pub(super) const FIRST_ROUND_TRIP: Duration = Duration::from_millis(100);
/// Pause after the first failed dial; doubles with each.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Longest pause: with [`HANDSHAKE`], how late a node that is back is found by
/// those who dial it.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Failed dials after which a node is looked for on the local link.
pub(super) const SEARCH_AFTER: u32 = 2;
/// Two connections made within so short a time were dialed at once from both
/// sides. One made later means that its dialer had lost the first.
pub(super) const AT_ONCE: Duration = Duration::from_secs(2);
/// A connection that another replaced is kept for so long, for what is under
/// way on it.
pub(super) const LINGER: Duration = Duration::from_secs(2);
/// For a sign of life from a node that seems to be at two places.
pub(super) const ALIVE: Duration = Duration::from_millis(1500);
/// Between two bytes of one frame, and for the first frame of a stream.
pub(super) const FRAME_STALL: Duration = Duration::from_secs(15);
/// Before a lane that the peer refused is tried again.
pub(super) const REFUSED: Duration = Duration::from_secs(2);
/// For a lane to get a stream both ways. When requests and terminals have taken them
/// all, it goes one way.
pub(super) const CROWDED: Duration = Duration::from_millis(500);
/// A manager's judgement on a join goes through consensus.
pub(super) const JOIN: Duration = Duration::from_secs(30);
/// For a node to be reached when a stream to it is wanted.
pub(super) const REACH: Duration = Duration::from_secs(6);
/// For the last words at the end.
pub(super) const FAREWELL: Duration = Duration::from_secs(1);

/// The same for a connection that carries frames. A router on the way, which
/// lets nobody in but who is spoken to, forgets after half a minute.
pub(super) const FRAMES_IDLE: Duration = Duration::from_secs(25);

// Bytes a connection. An idle one holds no windows, only what is unread or
// unacknowledged counts: these bound a peer that is slow or hostile.

/// Unread bytes of one stream: 100 Mbit/s at a round trip of 20 ms.
pub(super) const STREAM_WINDOW: u32 = 256 << 10;
/// Unread bytes of a connection.
pub(super) const CONNECTION_WINDOW: u32 = 512 << 10;
/// Bytes sent and not yet acknowledged.
pub(super) const SEND_WINDOW: u64 = 512 << 10;
/// The smallest congestion window: the probes, pings and heartbeats of a long stall.
pub(super) const WINDOW_MIN: u64 = 48 << 10;
/// Datagrams that nobody has read yet; the oldest go first.
pub(super) const DATAGRAMS_IN: usize = 64 << 10;
/// Datagrams that could not be sent yet; the oldest go first.
pub(super) const DATAGRAMS_OUT: usize = 16 << 10;
/// Of a handshake in pieces: two certificates have some thousand
/// bytes, and three more while authorities are rotated.
pub(super) const HANDSHAKE_BYTES: usize = 16 << 10;
/// Frames that nobody has taken yet.
pub(super) const FRAMES_IN: usize = 1 << 20;
/// Frames that could not be sent yet; the oldest go first, as in any queue
/// before a wire. 100 Mbit/s send them in 20 ms.
pub(super) const FRAMES_OUT: usize = 256 << 10;
/// Frames sent and not yet acknowledged: 1 Gbit/s at a round trip of 16 ms.
pub(super) const FRAMES_UNDER_WAY: u64 = 2 << 20;
/// What the socket holds while the agent has no time for it: a burst of frames
/// at 1 Gbit/s for 8 ms. The kernel takes the memory only for what waits.
pub(super) const SOCKET: libc::c_int = 1 << 20;

// Counts a connection.

/// One way, opened by the peer: the lanes, the large messages beside them,
/// and those of a lane that is moving over.
pub(super) const STREAMS_ONE_WAY: u32 = 16;
/// Both ways, opened by the peer: those of lanes, and each other one is a request or
/// somebody's terminal.
pub(super) const STREAMS_BOTH_WAYS: u32 = EXCHANGES + 64;
/// Lanes whose streams go both ways.
pub(super) const EXCHANGES: u32 = 2;
/// Both ways, until the peer has opened more than lanes need. QUIC keeps a place for
/// each that may come, four kilobytes for all; most connections carry gossip and
/// nothing else.
pub(super) const STREAMS_AT_FIRST: u32 = EXCHANGES + 2;
/// Of the parts of images among streams, which all have 0: they wait for
/// whatever else is to be sent.
pub(super) const IMAGE_PRIORITY: i32 = -1;
/// Of a peer that has proven nothing.
pub(super) const STREAMS_ANONYMOUS: u32 = 1;
/// Large messages sent beside the lanes at once.
pub(super) const LARGE_AT_ONCE: usize = 2;
/// Connections to one peer that linger: one is the rule.
pub(super) const LINGERING_MAX: usize = 3;
/// Streams that wait until one node is reached: as many as its other end
/// would take.
pub(super) const WAITING_MAX: usize = STREAMS_BOTH_WAYS as usize;
/// Datagrams kept while a node is dialed: a probe is worthless a second later.
pub(super) const DATAGRAMS_KEPT: usize = 4;
/// Frames kept while a connection for them is made: first packets, which would
/// only come again a second later.
pub(super) const FRAMES_KEPT: usize = 64;
/// Datagrams with frames that one acknowledgement is for, when they come fast:
/// each costs its sender and its reader a packet.
pub(super) const FRAMES_UNANSWERED: u32 = 10;
/// Connections for frames with one peer: two when both ends began at once, and
/// one more when it was started anew.
pub(super) const FRAMES_CONNECTIONS_MAX: usize = 3;

// Counts of the endpoint.

/// Handshakes under way that others began; beyond, packets are ignored, and
/// come again.
pub(super) const HANDSHAKES_MAX: usize = 128;
/// From here on a stranger must first show that its address is its own.
pub(super) const HANDSHAKES_UNPROVEN: usize = 32;
/// Connections without a certificate at once.
pub(super) const STRANGERS_MAX: usize = 64;
/// Joins under way.
pub(super) const JOINS_MAX: usize = 32;
/// Lines in the log about peers that have proven nothing, in that time.
pub(super) const LINES_MAX: u32 = 30;
pub(super) const LINES_EVERY: Duration = Duration::from_secs(60);

// Frames.

/// A larger message goes beside its lane where order does not matter, so that
/// a snapshot holds up no heartbeat. In bytes.
pub(super) const LARGE: usize = 64 << 10;
/// Frames above this are taken in one at a time from a connection. In bytes.
pub(super) const LARGE_IN: usize = 256 << 10;
/// What a worker may say in one frame, in bytes: a report of a hundred
/// thousand tasks fits.
pub(super) const WORKER_FRAME_MAX: usize = 16 << 20;
/// One frame of gossip, in bytes: deltas and digests are small.
pub(super) const GOSSIP_FRAME_MAX: usize = 1 << 20;
/// The first frame of a stream, in bytes.
pub(super) const HELLO_MAX: usize = 64;
/// What is asked to join, and the answer, in bytes.
pub(super) const JOIN_FRAME_MAX: usize = 64 << 10;
/// A frame is read in pieces of so many bytes, so that one that only claims
/// to be large takes no memory.
pub(super) const PIECE: usize = 64 << 10;
