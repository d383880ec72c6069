//! Finds the managers of a swarm when only the CA digest of its join token is known.
//!
//! [`ManagerSearch`] asks the LAN by mDNS, and `discovery` responds on the managers. The digest is
//! no secret: every manager shows its CA to whoever connects.
//!
//! **Invariant:** anyone can forge a response. [`verify_managers`] therefore checks all candidates
//! at once by a TLS handshake, in which this node sends nothing of its own. False candidates delay
//! a round by at most one handshake timeout.

use crate::identity::{Certificate, Clock, NodeKey};
use crate::peer::dial::close_normally;
use crate::{limits, quic, random_byte, tls};
use skep_base::error::{Error, Result};
use skep_base::interfaces::AddressChanges;
use skep_base::mdns::{self, PACKET_MAX};
use skep_control::wire::Contact;
use skep_model::ClusterId;
use skep_remote::mdns::{build_query, parse_response};
use smol::Timer;
use smol::future::or;
use smol::net::UdpSocket;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of candidates in one round. Seven managers respond over IPv4 and IPv6.
const CANDIDATES_MAX: usize = 32;
/// Maximum number of candidates from one source address, so that one host cannot fill a round.
const CANDIDATES_PER_SOURCE_MAX: usize = 2;
/// How long a round waits for further responses after the first.
const GATHER_TIME: Duration = Duration::from_millis(300);
/// Minimum interval between two queries. A manager responds at most once a second.
const QUERY_INTERVAL: Duration = Duration::from_millis(1100);

/// A search on the LAN. Responses that arrive between two rounds count for the next one.
pub struct ManagerSearch {
    digest: String,
    socket: UdpSocket,
    changes: AddressChanges,
    next_query: Instant,
}

impl ManagerSearch {
    /// Opens the socket for a search for the managers whose CA has this digest.
    pub fn open(digest: &str) -> Result<Self> {
        let socket = mdns::open(mdns::PORT);
        let socket = socket.map_err(|e| Error::from(e).context("cannot open the mDNS port"))?;
        Ok(Self {
            digest: digest.to_owned(),
            socket,
            changes: AddressChanges::subscribe(),
            next_query: Instant::now(),
        })
    }

    async fn query(&mut self) {
        Timer::at(self.next_query).await;
        self.next_query = Instant::now() + QUERY_INTERVAL;
        let query = build_query(&self.digest, random_u16());
        mdns::multicast(&self.socket, mdns::interfaces(), move |_| query.clone()).await;
    }

    /// Sends a query and returns the unverified responses. Waits at most `patience` for the first.
    /// Asks again if the host gets an address meanwhile.
    pub async fn round(&mut self, patience: Duration) -> Vec<Contact> {
        self.query().await;
        let mut deadline = Instant::now() + patience;
        let mut candidates = Candidates::default();
        let mut packet = [0; PACKET_MAX];
        loop {
            // The timer is polled first, so that a flood cannot prolong the round.
            let expired = async {
                Timer::at(deadline).await;
                None
            };
            let received = async { self.socket.recv_from(&mut packet).await.ok().map(Some) };
            let changed = async {
                self.changes.next().await;
                Some(None)
            };
            let Some(received) = or(expired, or(received, changed)).await else {
                return candidates.kept.into_iter().map(|(_, it)| it).collect();
            };
            let Some((length, from)) = received else {
                if candidates.kept.is_empty() && self.next_query < deadline {
                    self.query().await;
                }
                continue;
            };
            let bytes = packet.get(..length).unwrap_or_default();
            let source = from.ip().to_canonical();
            // A manager names only itself.
            if let Some((node, addr)) = parse_response(bytes, &self.digest, source).pop() {
                candidates.offer(source, Contact { node, addr }, random_u16().into());
                deadline = deadline.min(Instant::now() + GATHER_TIME);
            }
            smol::future::yield_now().await;
        }
    }
}

fn random_u16() -> u16 {
    u16::from_le_bytes([random_byte(), random_byte()])
}

/// A bounded sample of one round's responses, each with its source address.
#[derive(Default)]
struct Candidates {
    kept: Vec<(IpAddr, Contact)>,
    offered: usize,
}

impl Candidates {
    /// Adds a response. Once the sample is full, every response has the same chance to be in it,
    /// so a true manager gets its turn in some round even among forged source addresses.
    fn offer(&mut self, source: IpAddr, contact: Contact, random: usize) {
        let same_source = self.kept.iter().filter(|(from, _)| *from == source);
        if same_source.count() >= CANDIDATES_PER_SOURCE_MAX
            || self.kept.iter().any(|(_, kept)| *kept == contact)
        {
            return;
        }
        self.offered += 1;
        if self.kept.len() < CANDIDATES_MAX {
            self.kept.push((source, contact));
        } else if let Some(slot) = self.kept.get_mut(random % self.offered) {
            *slot = (source, contact);
        }
    }
}

/// The address of a node that has proved to be a manager of `cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedAddr {
    pub cluster: ClusterId,
    pub addr: SocketAddr,
}

/// Returns the addresses at which a manager has a certificate of the CA with this digest. Uses a
/// port of its own, so it does not disturb the node's endpoint.
pub async fn verify_managers(
    addrs: &[SocketAddr],
    digest: &str,
    key: &NodeKey,
    clock: &Arc<Clock>,
) -> Result<Vec<VerifiedAddr>> {
    if addrs.is_empty() {
        return Ok(Vec::new());
    }
    let config = tls::join_client_config(&[digest.to_owned()], None, clock, Arc::default())?;
    let endpoint = quic::socket::endpoint((Ipv4Addr::UNSPECIFIED, 0).into(), key)?;
    let start = |addr: &SocketAddr| {
        let connecting = endpoint.connect_with(config.clone(), *addr, tls::JOIN_SERVER_NAME);
        Some(skep_base::threads::spawn(verify(connecting.ok()?, *addr)))
    };
    let handshakes: Vec<_> = addrs.iter().filter_map(start).collect();
    let mut verified = Vec::new();
    for handshake in handshakes {
        verified.extend(handshake.await);
    }
    Ok(verified)
}

async fn verify(connecting: quinn::Connecting, addr: SocketAddr) -> Option<VerifiedAddr> {
    let connected = async {
        let connection = connecting.await;
        let connection = connection.inspect_err(|e| log::debug!("no manager at {addr}: {e}"));
        connection.ok()
    };
    let timed_out = async {
        Timer::after(limits::HANDSHAKE_TIMEOUT).await;
        None
    };
    let connection = or(connected, timed_out).await?;
    let chain = tls::peer_chain(&connection);
    close_normally(&connection);
    let cluster = Certificate::parse(&chain?.leaf).ok()?.cluster;
    Some(VerifiedAddr { cluster, addr })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(candidates: &mut Candidates, host: u32, port: u16, random: usize) {
        let source = IpAddr::from(Ipv4Addr::from_bits(host));
        let node = "n".into();
        let addr = (source, port).into();
        candidates.offer(source, Contact { node, addr }, random);
    }

    #[test]
    fn one_host_cannot_crowd_out_a_manager() {
        let mut candidates = Candidates::default();
        (0..1000).for_each(|port| offer(&mut candidates, 1, port, 0));
        offer(&mut candidates, 2, 2377, 0);
        offer(&mut candidates, 2, 2377, 0);
        let ports: Vec<u16> = candidates.kept.iter().map(|it| it.1.addr.port()).collect();
        assert_eq!(ports, [0, 1, 2377]);
    }

    #[test]
    fn a_full_sample_stays_bounded_and_open_to_late_responses() {
        let mut candidates = Candidates::default();
        (0..1000).for_each(|host| offer(&mut candidates, host, 1, host as usize));
        offer(&mut candidates, 1000, 2377, 5);
        assert_eq!(candidates.kept.len(), CANDIDATES_MAX);
        assert!(candidates.kept.iter().any(|it| it.1.addr.port() == 2377));
    }
}
