//! Several endpoints in one process, over loopback.

mod ca_rotation;
mod channels;
mod frames;
mod hostile;
mod joins;
mod messaging;
mod reconnection;

use crate::identity::RootCa;
use crate::*;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use skep_control::wire::{Channel, Message, Report, ReportAck};
use skep_model::NodeRole;
use smol::Timer;
use smol::channel::Receiver;
use smol::future::or;
use std::io::{self, IoSliceMut};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The default clock time of test nodes, in Unix seconds.
const NOW: u64 = 1_900_000_000;
const CERT_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// Timeout for every wait. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A node of a test cluster.
struct Node {
    transport: Transport,
    events: Receiver<Event>,
    /// Received overlay frames: sender, VNI and frame.
    frames: Receiver<(NodeId, u32, Vec<u8>)>,
    key: Arc<NodeKey>,
    clock: Arc<Clock>,
    node: NodeId,
}

fn new_ca() -> RootCa {
    RootCa::create(NOW).expect("an authority")
}

fn key() -> Arc<NodeKey> {
    Arc::new(NodeKey::generate().expect("a key"))
}

/// Generates two keys. The one with the lower node ID is first.
fn ordered_keys() -> (Arc<NodeKey>, Arc<NodeKey>) {
    let one = key();
    let two = key();
    if node_id(one.public()) < node_id(two.public()) {
        (one, two)
    } else {
        (two, one)
    }
}

/// Returns a membership with a certificate issued at time `signed`.
fn membership(ca: &RootCa, key: &NodeKey, role: NodeRole, signed: u64) -> Membership {
    let request = key.csr().expect("a request");
    let issued = ca.issue(&request, role, &"c1".into(), signed, CERT_LIFETIME);
    Membership {
        cluster: "c1".into(),
        chain_pem: issued.expect("a certificate").chain_pem,
        ca_certs_pem: vec![ca.certificate_pem().to_owned()],
        addr: "127.0.0.1:0".parse().expect("an address"),
        managers: Vec::new(),
        ca_crosses_pem: Vec::new(),
    }
}

fn start(key: &Arc<NodeKey>, clock: fn() -> u64, member: Option<&Membership>) -> Node {
    let any = "127.0.0.1:0".parse().expect("an address");
    start_at(any, key, clock, member)
}

fn start_at(
    listen: SocketAddr,
    key: &Arc<NodeKey>,
    clock: fn() -> u64,
    member: Option<&Membership>,
) -> Node {
    let clock = Arc::new(Clock::in_memory(clock));
    let (frame_sender, frames) = smol::channel::bounded(1024);
    let settings = Settings {
        listen,
        key: key.clone(),
        clock: clock.clone(),
        on_frame: Arc::new(move |from, frames| {
            for frame in frames {
                let _ = frame_sender.try_send((from.clone(), frame.vni, frame.bytes.to_vec()));
            }
        }),
    };
    let (sender, events) = smol::channel::bounded(64);
    Node {
        transport: Transport::start(settings, member, sender).expect("starts"),
        events,
        frames,
        key: key.clone(),
        clock,
        node: node_id(key.public()),
    }
}

/// Returns a CA and two connected members. The first one dialed.
async fn connected_pair(roles: [NodeRole; 2]) -> (RootCa, Node, Node) {
    let ca = new_ca();
    let [one, two] = roles.map(|role| Node::new(&ca, role));
    connect_pair(&one, &two).await;
    (ca, one, two)
}

/// Connects `one` to `two` with a message, and consumes the resulting events.
async fn connect_pair(one: &Node, two: &Node) {
    one.transport.send(&two.contact(), report(1));
    two.received().await;
    one.connected().await;
}

impl Node {
    fn new(ca: &RootCa, role: NodeRole) -> Self {
        Self::with_key(ca, role, &key())
    }

    fn with_key(ca: &RootCa, role: NodeRole, key: &Arc<NodeKey>) -> Self {
        start(key, || NOW, Some(&membership(ca, key, role, NOW)))
    }

    fn addr(&self) -> SocketAddr {
        let addr = self.transport.shared.endpoint.local_addr();
        crate::quic::socket::unmapped(addr.expect("is bound"))
    }

    fn contact(&self) -> Contact {
        Contact {
            node: self.node.clone(),
            addr: self.addr(),
        }
    }

    fn send_frame(&self, to: &Contact, vni: u32, frame: &[u8]) {
        self.transport.send_frames(to, vni, &[[frame, &[]]]);
    }

    async fn next_event(&self) -> Event {
        with_timeout(self.events.recv()).await.expect("an event")
    }

    async fn connected(&self) -> Peer {
        match self.next_event().await {
            Event::Engine(TransportEvent::Connected(peer)) => peer,
            other => panic!("expected a connection: {}", describe(&other)),
        }
    }

    async fn disconnected(&self) -> NodeId {
        match self.next_event().await {
            Event::Engine(TransportEvent::Disconnected(node)) => node,
            other => panic!("expected a disconnection: {}", describe(&other)),
        }
    }

    /// Returns the next message, skipping all other events.
    async fn received(&self) -> (Peer, Message) {
        loop {
            if let Event::Engine(TransportEvent::Received { from, message }) =
                self.next_event().await
            {
                return (from, message);
            }
        }
    }

    fn link_to(&self, other: &Self) -> Option<Arc<Link>> {
        let peer = self
            .transport
            .shared
            .members()
            .peers
            .get(&other.node)
            .cloned();
        peer.and_then(|peer| peer.link())
    }

    /// Drops all of this node's packets from now on, in both directions.
    fn blackhole(&self) {
        let addr = self.addr();
        let endpoint = &self.transport.shared.endpoint;
        endpoint
            .rebind_abstract(Arc::new(BlackholeSocket { address: addr }))
            .expect("rebinds");
    }

    /// Connects with this node's credentials, without registering or driving the connection.
    async fn connect_raw(&self, to: &Self) -> quinn::Connection {
        let tls_state = self.transport.shared.tls().expect("is a member");
        let client = tls_state.client.clone();
        let shared = &self.transport.shared;
        let connecting = crate::peer::dial::handshake(shared, client, to.addr(), to.node.as_str());
        connecting.await.expect("connects")
    }
}

/// A socket that drops all packets.
#[derive(Debug)]
struct BlackholeSocket {
    address: SocketAddr,
}

impl AsyncUdpSocket for BlackholeSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self {
            address: self.address,
        })
    }

    fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl UdpPoller for BlackholeSocket {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    or(async { Some(future.await) }, async {
        Timer::after(TIMEOUT).await;
        None
    })
    .await
    .expect("in time")
}

/// Polls until `condition` returns true.
async fn wait_until(condition: impl Fn() -> bool) {
    with_timeout(async {
        while !condition() {
            Timer::after(Duration::from_millis(5)).await;
        }
    })
    .await;
}

fn describe(event: &Event) -> String {
    match event {
        Event::Engine(input) => format!("{input:?}"),
        Event::Api { .. } => "Api".into(),
        Event::File { .. } => "File".into(),
        Event::Image { .. } => "Image".into(),
        Event::Client(_) => "Client".into(),
        Event::Round { .. } | Event::Point { .. } => "Round".into(),
        Event::Join { .. } => "Join".into(),
        Event::RejectedAsRemoved(node) => format!("Unwelcome({node})"),
        Event::RejectedAsExpired(node) => format!("Expired({node})"),
        Event::ExpiredForCaller(from) => format!("ExpiredFor({from})"),
    }
}

fn report(number: u64) -> Message {
    Message::Report {
        report: Box::new(Report {
            number,
            ..Report::default()
        }),
        storage: None,
    }
}

fn reported(number: u64) -> Message {
    Message::Reported(ReportAck {
        term: 1,
        number,
        wants_whole: false,
    })
}

fn sequence_number(message: &Message) -> u64 {
    match message {
        Message::Report { report, .. } => report.number,
        Message::Reported(reported) => reported.number,
        other => panic!("no number in {other:?}"),
    }
}
