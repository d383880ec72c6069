//! This node's listen, advertise and data path addresses.
//!
//! Owns `DATA/node/place`, which stores the addresses given to `swarm init` or `swarm join` for as
//! long as the membership lasts.
//!
//! Invariant: a user-specified address that is not local (a router forwards it), or that comes from
//! the agent's flags or the listen address, never changes. Any other address follows the host to a
//! new network.

use super::super::{Flags, address};
use super::{Swarm, lock};
use crate::disk::{self, Durability};
use crate::error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The value that Docker's client sends by default. It is treated as unspecified.
const LISTEN_DEFAULT: &str = "0.0.0.0:2377";

/// The addresses of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    /// The address of the swarm's single UDP port.
    pub(super) listen: SocketAddr,
    /// The current advertise address.
    pub(super) addr: SocketAddr,
    /// The interface to take the address from, if the user specified one.
    interface: Option<String>,
    /// Whether `addr` must never be updated automatically.
    is_fixed: bool,
    /// The address for container traffic between nodes. `None` means `addr`.
    pub(super) data_path: Option<IpAddr>,
}

impl Place {
    /// Builds the addresses from a request. Empty values default to the agent's flags. `towards` is
    /// a peer that is used to select the source address.
    ///
    /// # Errors
    /// Fails if a value is neither an IP address nor an interface.
    pub(super) fn of(
        listen: &str,
        advertise: &str,
        flags: &Flags,
        towards: Option<SocketAddr>,
    ) -> Result<Self> {
        let listen = listening(listen, flags.listen)?;
        let port = listen.port();
        if advertise.is_empty() {
            let own = flags.advertise_addr.or_else(|| specific(listen.ip()));
            let found = own.or_else(|| towards.and_then(address::towards));
            let ip = found.unwrap_or_else(address::best);
            return Ok(Self {
                listen,
                addr: SocketAddr::new(ip, port),
                interface: None,
                is_fixed: own.is_some(),
                data_path: None,
            });
        }
        let wish = address::wished(advertise, port).map_err(|e| {
            Error::invalid(format!(
                "advertise address must be a non-zero IP address or network interface (with \
                 optional port number): {e}"
            ))
        })?;
        Ok(Self {
            listen,
            addr: wish.addr,
            is_fixed: wish.interface.is_none() && !address::is_own(wish.addr.ip()),
            interface: wish.interface,
            data_path: None,
        })
    }

    /// Sets the data path address from an IP address or interface name, unless `wish` is empty.
    ///
    /// # Errors
    /// Fails if the value is neither of these, or has a port.
    pub(super) fn with_data_path(mut self, wish: &str) -> Result<Self> {
        if wish.is_empty() {
            return Ok(self);
        }
        // Docker's error text.
        const BAD: &str = "data path address must be a non-zero IP address or network interface (without a port number)";
        let wished = address::wished(wish, 0)
            .map_err(|e| Error::invalid(format!("{BAD}: {e}")))?
            .addr;
        if wished.port() != 0 || wished.ip().is_unspecified() {
            return Err(Error::invalid(BAD));
        }
        self.data_path = Some(wished.ip());
        Ok(self)
    }

    /// Creates a `Place` from only the listen and advertise addresses.
    pub(super) fn at(listen: SocketAddr, addr: SocketAddr) -> Self {
        Self {
            listen,
            addr,
            interface: None,
            is_fixed: false,
            data_path: None,
        }
    }

    /// Returns the new addresses if the advertise address is no longer local and may be changed.
    pub(super) fn moved(&self) -> Option<Self> {
        if self.is_fixed || address::is_own(self.addr.ip()) {
            return None;
        }
        // Keep the address family: peers may support only the one that they already use.
        let is_v6 = self.addr.is_ipv6();
        let interface = self.interface.as_deref();
        let of_interface = interface.and_then(|name| address::of_interface(name, is_v6));
        // If there is no address at all, the cable is unplugged, so keep the old one.
        let ip = of_interface.or_else(|| address::outward(is_v6))?;
        Some(Self {
            addr: SocketAddr::new(ip, self.addr.port()),
            ..self.clone()
        })
    }

    pub(super) fn load(data_dir: &Path) -> Result<Option<Self>> {
        disk::read_record(&path(data_dir))
    }

    /// Writes the addresses to disk and syncs them.
    pub(super) fn save(&self, data_dir: &Path) -> Result<()> {
        disk::write_record(&path(data_dir), self, Durability::Synced)
    }

    pub(super) fn forget(data_dir: &Path) {
        // A leftover file has no effect without the membership.
        let _ = std::fs::remove_file(path(data_dir));
    }
}

impl Swarm {
    /// Returns the data path address, if the user specified one.
    pub(in super::super) fn data_path(&self) -> Option<IpAddr> {
        lock(&self.0.place).as_ref()?.data_path
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("node").join("place")
}

fn specific(ip: IpAddr) -> Option<IpAddr> {
    (!ip.is_unspecified()).then_some(ip)
}

/// Parses a listen address: an IP address or interface name, with an optional port.
fn listening(wish: &str, default: SocketAddr) -> Result<SocketAddr> {
    if wish.is_empty() || wish == LISTEN_DEFAULT {
        return Ok(default);
    }
    let wished = address::wished(wish, default.port())
        .map_err(|e| Error::invalid(format!("listen address must be an IP address or network interface (with optional port number): {e}")))?;
    Ok(wished.addr)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn of(flags: &[&str], listen: &str, advertise: &str) -> Place {
        let flags = Flags::try_parse_from([&["agent"], flags].concat()).expect("valid");
        Place::of(listen, advertise, &flags, None).expect("a place")
    }

    #[test]
    fn the_clients_default_listen_address_counts_as_unspecified() {
        let flags = ["--listen", "127.0.0.1:7000"];
        let place = of(&flags, LISTEN_DEFAULT, "");
        assert_eq!(place.listen.to_string(), "127.0.0.1:7000");
        assert_eq!(place.addr.to_string(), "127.0.0.1:7000");
        assert_eq!(of(&flags, "0.0.0.0:9", "").listen.to_string(), "0.0.0.0:9");
        assert_eq!(
            of(&flags, "127.0.0.2", "").listen.to_string(),
            "127.0.0.2:7000"
        );
    }

    #[test]
    fn parses_and_validates_the_data_path_address() {
        let place = |wish: &str| of(&[], "", "127.0.0.1").with_data_path(wish);
        let elsewhere = |wish: &str| place(wish).expect("a place").data_path;
        assert_eq!(elsewhere(""), None);
        assert_eq!(elsewhere("10.9.0.1"), "10.9.0.1".parse().ok());
        assert_eq!(elsewhere("lo"), "127.0.0.1".parse().ok());
        for wrong in ["0.0.0.0", "10.9.0.1:4789", "nowhere0"] {
            let error = place(wrong).expect_err("refused");
            assert!(error.message.starts_with("data path address must be"));
        }
    }

    #[test]
    fn a_forwarded_address_stays_and_a_vanished_local_one_is_replaced() {
        let forwarded = of(&[], "", "203.0.113.9:99");
        assert_eq!(forwarded.addr.to_string(), "203.0.113.9:99");
        assert_eq!(forwarded.moved(), None);
        assert_eq!(of(&[], "", "127.0.0.1").moved(), None, "it is there");
        let gone = Place {
            addr: "203.0.113.9:99".parse().expect("an address"),
            interface: Some("lo".into()),
            ..of(&[], "", "127.0.0.1")
        };
        let moved = gone.moved().expect("it is not there");
        assert_eq!(moved.addr.to_string(), "127.0.0.1:99");
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Place>("node-place");
    }
}
