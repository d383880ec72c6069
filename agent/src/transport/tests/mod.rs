//! Several endpoints in one process, over loopback.

mod crossing;
mod frames;
mod hostile;
mod joins;
mod lanes;
mod lasting;
mod talking;

use super::*;
use crate::identity::Authority;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use skep_control::model::NodeRole;
use skep_control::wire::{Lane, Report, Reported};
use smol::Timer;
use smol::channel::Receiver;
use smol::future::or;
use std::io::{self, IoSliceMut};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The default clock time of test nodes, in Unix seconds.
const NOW: u64 = 1_900_000_000;
const LIFE: Duration = Duration::from_secs(90 * 24 * 3600);
/// Timeout for every wait. It is generous because the machine may be busy.
const PATIENCE: Duration = Duration::from_secs(20);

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

fn authority() -> Authority {
    Authority::create(NOW).expect("an authority")
}

fn key() -> Arc<NodeKey> {
    Arc::new(NodeKey::generate().expect("a key"))
}

/// Generates two keys. The one with the lower node ID is first.
fn keys() -> (Arc<NodeKey>, Arc<NodeKey>) {
    let (one, two) = (key(), key());
    match node_id(one.public()) < node_id(two.public()) {
        true => (one, two),
        false => (two, one),
    }
}

/// Returns a membership with a certificate issued at time `signed`.
fn membership(by: &Authority, key: &NodeKey, role: NodeRole, signed: u64) -> Membership {
    let request = key.request().expect("a request");
    let issued = by.issue(&request, role, &"c1".into(), signed, LIFE);
    Membership {
        cluster: "c1".into(),
        chain_pem: issued.expect("a certificate").chain_pem,
        ca_certs_pem: vec![by.certificate_pem().to_owned()],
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
    let clock = Arc::new(Clock::of(clock));
    let (landed, frames) = smol::channel::bounded(1024);
    let settings = Settings {
        listen,
        key: key.clone(),
        clock: clock.clone(),
        landing: Arc::new(move |from, vni, frame| {
            let _ = landed.try_send((from.clone(), vni, frame.to_vec()));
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
async fn joined(roles: [NodeRole; 2]) -> (Authority, Node, Node) {
    let authority = authority();
    let [one, two] = roles.map(|role| Node::new(&authority, role));
    meet(&one, &two).await;
    (authority, one, two)
}

/// Connects `one` to `two` with a message, and consumes the resulting events.
async fn meet(one: &Node, two: &Node) {
    one.transport.send(&two.contact(), &report(1));
    two.received().await;
    one.connected().await;
}

impl Node {
    fn new(by: &Authority, role: NodeRole) -> Self {
        Self::with(by, role, &key())
    }

    fn with(by: &Authority, role: NodeRole, key: &Arc<NodeKey>) -> Self {
        start(key, || NOW, Some(&membership(by, key, role, NOW)))
    }

    fn addr(&self) -> SocketAddr {
        let addr = self.transport.0.endpoint.local_addr();
        socket::plain(addr.expect("is bound"))
    }

    fn contact(&self) -> Contact {
        Contact {
            node: self.node.clone(),
            addr: self.addr(),
        }
    }

    async fn next(&self) -> Event {
        within(self.events.recv()).await.expect("an event")
    }

    async fn connected(&self) -> Peer {
        match self.next().await {
            Event::Heard(Heard::Connected(peer)) => peer,
            other => panic!("expected a connection: {}", name(&other)),
        }
    }

    async fn disconnected(&self) -> NodeId {
        match self.next().await {
            Event::Heard(Heard::Disconnected(node)) => node,
            other => panic!("expected a disconnection: {}", name(&other)),
        }
    }

    /// Returns the next message, skipping all other events.
    async fn received(&self) -> (Peer, Message) {
        loop {
            if let Event::Heard(Heard::Received { from, message }) = self.next().await {
                return (from, message);
            }
        }
    }

    fn link_to(&self, other: &Self) -> Option<Arc<Link>> {
        let slot = self.transport.0.members().slots.get(&other.node).cloned();
        slot.and_then(|slot| slot.link())
    }

    /// Drops all of this node's packets from now on, in both directions.
    fn deafen(&self) {
        let addr = self.addr();
        let endpoint = &self.transport.0.endpoint;
        endpoint
            .rebind_abstract(Arc::new(Deaf(addr)))
            .expect("rebinds");
    }

    /// Connects with this node's credentials, without registering or driving the connection.
    async fn raw(&self, to: &Self) -> quinn::Connection {
        let standing = self.transport.0.standing().expect("is a member");
        let client = standing.client.clone();
        let shared = &self.transport.0;
        let made = dial::handshake(shared, client, to.addr(), to.node.as_str());
        made.await.expect("connects")
    }
}

/// A socket that drops all packets.
#[derive(Debug)]
struct Deaf(SocketAddr);

impl AsyncUdpSocket for Deaf {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self(self.0))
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
        Ok(self.0)
    }
}

impl UdpPoller for Deaf {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    or(async { Some(future.await) }, async {
        Timer::after(PATIENCE).await;
        None
    })
    .await
    .expect("in time")
}

/// Polls until `what` returns true.
async fn until(what: impl Fn() -> bool) {
    within(async {
        while !what() {
            Timer::after(Duration::from_millis(5)).await;
        }
    })
    .await;
}

fn name(event: &Event) -> String {
    match event {
        Event::Heard(heard) => format!("{heard:?}"),
        Event::Api { .. } => "Api".into(),
        Event::File { .. } => "File".into(),
        Event::Image { .. } => "Image".into(),
        Event::Join { .. } => "Join".into(),
        Event::Unwelcome(node) => format!("Unwelcome({node})"),
        Event::Expired(node) => format!("Expired({node})"),
    }
}

fn report(number: u64) -> Message {
    Message::Report(Box::new(Report {
        number,
        ..Report::default()
    }))
}

fn reported(number: u64) -> Message {
    Message::Reported(Reported {
        term: 1,
        number,
        wants_whole: false,
    })
}

fn number(message: &Message) -> u64 {
    match message {
        Message::Report(report) => report.number,
        Message::Reported(reported) => reported.number,
        other => panic!("no number in {other:?}"),
    }
}
