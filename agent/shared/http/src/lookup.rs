//! Looks a host name up with the C library.
//!
//! Invariant: a name is unknown only if the name server has said so for each address family.

use dns_lookup::{AddrFamily, AddrInfoHints, LookupError, LookupErrorKind, SockType};
use std::io;
use std::net::{IpAddr, SocketAddr};

/// Returns the addresses of a host name or of an IP address. Blocks.
///
/// # Errors
/// The kind `NotFound` means that the name does not exist. Any other means that no name server has
/// answered.
pub fn lookup_by_system(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let mut addresses = in_any_family(|family| getaddrinfo(host, family))?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// musl fails a lookup if one of its two queries fails, and many routers answer only one of them
/// for a local name. So each family gets a lookup of its own after a failure.
fn in_any_family<T>(lookup: impl Fn(Option<AddrFamily>) -> io::Result<T>) -> io::Result<T> {
    let is_unknown = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    lookup(None)
        .or_else(|_| lookup(Some(AddrFamily::Inet)))
        .or_else(|error| {
            // A third wait for a silent name server would only delay the error.
            if is_unknown(&error) {
                lookup(Some(AddrFamily::Inet6))
            } else {
                Err(error)
            }
        })
}

fn getaddrinfo(host: &str, family: Option<AddrFamily>) -> io::Result<Vec<SocketAddr>> {
    let hints = AddrInfoHints {
        address: family.map_or(0, i32::from),
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let found = dns_lookup::getaddrinfo(Some(host), None, Some(hints)).map_err(to_io_error)?;
    found.map(|entry| Ok(entry?.sockaddr)).collect()
}

fn to_io_error(error: LookupError) -> io::Error {
    match error.kind() {
        LookupErrorKind::NoName | LookupErrorKind::NoData => {
            io::Error::new(io::ErrorKind::NotFound, "no such host")
        }
        LookupErrorKind::Again => io::Error::other("no name server has answered"),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use io::ErrorKind::{NotFound, Other};

    #[test]
    fn an_address_of_either_family_is_used_and_silence_is_no_denial() {
        for (ipv4, ipv6, expected) in [
            (Ok(4), Ok(6), Ok(10)),
            (Ok(4), Err(NotFound), Ok(4)),
            (Ok(4), Err(Other), Ok(4)),
            (Err(NotFound), Ok(6), Ok(6)),
            (Err(NotFound), Err(NotFound), Err(NotFound)),
            (Err(NotFound), Err(Other), Err(Other)),
            (Err(Other), Err(NotFound), Err(Other)),
        ] {
            let as_musl = |family| {
                Ok(match family {
                    None => ipv4? + ipv6?,
                    Some(AddrFamily::Inet) => ipv4?,
                    Some(_) => ipv6?,
                })
            };
            let found = in_any_family(as_musl).map_err(|error| error.kind());
            assert_eq!(found, expected, "{ipv4:?} {ipv6:?}");
        }
    }
}
