//! Resolves a host and opens a TCP connection to the first address that answers.

use crate::error::{Error, Result};
use crate::lookup::lookup_by_system;
use crate::timeout::timeout_after;
use smol::{
    Timer,
    channel::bounded,
    future::{FutureExt as _, poll_fn},
    net::TcpStream,
};
use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    task::Poll,
    time::Duration,
};

/// Timeout for the DNS lookup, and separately for connecting. It allows for a few lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Head start of each address before the next is tried too (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const DNS_PORT: u16 = 53;

/// Connects to a host. `last` is the address that worked last time, and is tried first.
pub(crate) async fn dial(
    (host, port): (&str, u16),
    last: Option<SocketAddr>,
    timeout: Duration,
) -> Result<TcpStream> {
    let timeout = CONNECT_TIMEOUT.min(timeout);
    let resolved = lookup_host(host, port).or(timeout_after(timeout)).await;
    let resolved = resolved.map_err(|e| e.within(format_args!("dial tcp: lookup {host}")))?;
    let addresses = interleave_families(resolved, last);
    let Some(&first) = addresses.first() else {
        return Err(Error::internal(format!(
            "dial tcp: lookup {host}: no such host"
        )));
    };
    let timed_out = async { timeout_after(timeout).await.map_err(|error| (first, error)) };
    let connected = connect_first(addresses).or(timed_out).await;
    connected.map_err(|(address, e)| e.within(format_args!("dial tcp {address}: connect")))
}

/// Interleaves the address families, so that an unreachable family costs only one delay.
fn interleave_families(
    mut addresses: Vec<SocketAddr>,
    last: Option<SocketAddr>,
) -> Vec<SocketAddr> {
    addresses.sort_by_key(|address| Some(*address) != last);
    let starts_with_v4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let mut counts = [0, 0];
    let mut ranked: Vec<_> = (addresses.into_iter())
        .map(|address| {
            let family = usize::from(address.is_ipv4() != starts_with_v4);
            counts[family] += 1;
            (counts[family], family, address)
        })
        .collect();
    ranked.sort();
    ranked.into_iter().map(|(.., address)| address).collect()
}

/// Starts staggered connection attempts and returns the first that succeeds. `addresses` must not
/// be empty.
async fn connect_first(addresses: Vec<SocketAddr>) -> Result<TcpStream, (SocketAddr, Error)> {
    let mut waiting = addresses.into_iter();
    let mut attempts = Vec::new();
    let mut next = Timer::after(Duration::ZERO);
    poll_fn(|context| {
        while next.poll(context).is_ready() {
            let Some(address) = waiting.next() else { break };
            attempts.push((address, TcpStream::connect(address).boxed()));
            next.set_after(ATTEMPT_DELAY);
        }
        let mut index = 0;
        while let Some((address, attempt)) = attempts.get_mut(index) {
            match (attempt.poll(context), *address) {
                (Poll::Pending, _) => index += 1,
                (Poll::Ready(Ok(stream)), _) => return Poll::Ready(Ok(stream)),
                (Poll::Ready(Err(error)), address) => {
                    drop(attempts.remove(index));
                    match waiting.next() {
                        Some(other) => attempts.push((other, TcpStream::connect(other).boxed())),
                        None if attempts.is_empty() => {
                            return Poll::Ready(Err((address, error.into())));
                        }
                        None => {}
                    }
                }
            }
        }
        Poll::Pending
    })
    .await
}

/// Resolves a host name and a port. It may block. An error of kind `NotFound` means that the name
/// does not exist.
pub type Resolver = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

static RESOLVER: std::sync::OnceLock<Resolver> = std::sync::OnceLock::new();

/// Replaces the C library's resolver for this process. Only the first call has an effect.
pub fn set_resolver(resolver: Resolver) {
    let _ = RESOLVER.set(resolver);
}

async fn lookup_host(host: &str, port: u16) -> Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let is_local = host == "localhost" || host.trim_end_matches('.').ends_with(".local");
    if cfg!(target_os = "linux") && !is_local && !can_reach_nameserver() && !is_in_hosts_file(host)
    {
        return Err(Error::internal("network is unreachable"));
    }
    let resolved = resolve_on_thread(host.to_owned(), port).await;
    resolved.map_err(|error| match error {
        error if error.kind() == io::ErrorKind::NotFound => Error::internal("no such host"),
        error => Error::internal(error.to_string()),
    })
}

/// Returns true if `/etc/hosts` lists `name`, so that it resolves without a network.
#[must_use]
pub fn is_in_hosts_file(name: &str) -> bool {
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let lines = hosts.lines().filter_map(|line| line.split('#').next());
    let mut names = lines.flat_map(|line| line.split_whitespace().skip(1));
    names.any(|entry| entry.eq_ignore_ascii_case(name))
}

/// Resolves a host on a dedicated thread. If the system refuses a new thread, smol's blocking pool
/// would retry in a busy loop, ignoring all timeouts, and permanently lower its thread limit.
async fn resolve_on_thread(host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    let (sender, receiver) = bounded(1);
    let thread = std::thread::Builder::new().name("lookup".into());
    thread.spawn(move || {
        let addresses = match RESOLVER.get() {
            Some(resolver) => resolver(&host, port),
            None => lookup_by_system(&host, port),
        };
        // The caller may have timed out.
        let _ = sender.try_send(addresses);
    })?;
    receiver.recv().await.map_err(io::Error::other)?
}

/// Returns true if there is a route to any name server. Without one, the C library would still wait
/// for seconds.
fn can_reach_nameserver() -> bool {
    let Ok(text) = std::fs::read_to_string("/etc/resolv.conf") else {
        return true;
    };
    let parse_nameserver = |line: &str| line.strip_prefix("nameserver")?.trim().parse().ok();
    let mut servers = text.lines().filter_map(parse_nameserver).peekable();
    // With no name server configured, the resolver uses the local one.
    servers.peek().is_none() || servers.any(has_route)
}

fn has_route(to: IpAddr) -> bool {
    let from: SocketAddr = match to {
        IpAddr::V4(_) => ([0; 4], 0).into(),
        IpAddr::V6(_) => ([0; 16], 0).into(),
    };
    // Nothing is sent: the kernel only looks for a route.
    UdpSocket::bind(from).is_ok_and(|socket| socket.connect((to, DNS_PORT)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::{AddressFamily, SocketType, bind, getsockname, listen, socket};
    use smol::block_on;

    #[test]
    fn resolves_localhost() {
        let resolved = block_on(lookup_host("localhost", 80)).unwrap();
        assert!(!resolved.is_empty());
        assert!(
            resolved
                .iter()
                .all(|address| address.ip().is_loopback() && address.port() == 80)
        );
    }

    #[test]
    fn families_alternate_after_the_last_good_address() {
        let [a, b, c, d] = ["[fd00::1]:1", "[fd00::2]:1", "10.0.0.1:1", "10.0.0.2:1"]
            .map(|text| text.parse().unwrap());
        assert_eq!(interleave_families(vec![a, b, c, d], None), [a, c, b, d]);
        assert_eq!(interleave_families(vec![a, b, c, d], Some(d)), [d, a, c, b]);
    }

    #[test]
    fn an_address_that_drops_packets_does_not_hold_up_the_next() {
        // With a full accept queue, the kernel drops further SYNs.
        let full = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        bind(&full, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        listen(&full, 0).unwrap();
        let silent = SocketAddr::try_from(getsockname(&full).unwrap()).unwrap();
        let _queued = std::net::TcpStream::connect(silent).unwrap();
        let good = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let good = good.local_addr().map(|address| (address, good)).unwrap();
        let stream = block_on(connect_first(vec![silent, silent, good.0])).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), good.0);
    }
}
