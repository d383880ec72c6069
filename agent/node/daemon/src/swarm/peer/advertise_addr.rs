//! This node's listen, advertise and data path addresses.
//!
//! Owns `DATA/node/place`, which stores the addresses given to `swarm init` or `swarm join` for as
//! long as the membership lasts.
//!
//! Invariant: a user-specified address that is not local (a router forwards it), or that comes from
//! the agent's flags or a listen IP address, never changes. A named interface is never left. Any
//! other address follows the host: see `address_choice`.

use super::address_choice::{Home, Surroundings};
use crate::host::addresses::{self, AddrSpec};
use crate::swarm::{Swarm, lock};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::mirror;
use skep_control::engine::SwarmInit;
use skep_provision::flags::Flags;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The value that Docker's client sends by default. It is treated as unspecified.
const LISTEN_DEFAULT: &str = "0.0.0.0:2377";

/// The addresses of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeAddrs {
    /// The address of the swarm's single UDP port.
    pub(crate) listen: SocketAddr,
    /// The current advertise address.
    pub(crate) addr: SocketAddr,
    /// The interface to take the address from, if the user specified one.
    interface: Option<String>,
    /// Whether `addr` must never be updated automatically.
    is_fixed: bool,
    /// The address for container traffic between nodes. `None` means `addr`.
    pub(crate) data_path: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Follow::is_empty")]
    follow: Follow,
    /// The `HOST[:PORT]` names at which this node joined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) manager_names: Vec<String>,
}

/// What the addresses follow when the host's network changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Follow {
    home: Option<Home>,
    /// The IP address that the user specified. It is advertised whenever the host has it.
    requested: Option<IpAddr>,
    listen_interface: Option<String>,
    data_path_interface: Option<String>,
}

impl Follow {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl NodeAddrs {
    /// Resolves the addresses that `swarm init` was given, with or without a backup.
    pub(crate) fn for_init(init: &SwarmInit, flags: &Flags) -> Result<Self> {
        Self::resolve(&init.listen_addr, &init.advertise_addr, flags, None)?
            .with_data_path(&init.data_path_addr)
    }

    /// Builds the addresses from a request. Empty values default to the agent's flags. `peer` is
    /// a peer that is used to select the source address.
    ///
    /// # Errors
    /// Fails if a value is neither an IP address nor an interface.
    pub(crate) fn resolve(
        listen: &str,
        advertise: &str,
        flags: &Flags,
        peer: Option<SocketAddr>,
    ) -> Result<Self> {
        let AddrSpec {
            addr: listen,
            interface,
        } = parse_listen_addr(listen, flags.listen)?;
        let port = listen.port();
        let follow = |ip, requested| Follow {
            home: Home::of(ip, &skep_base::interfaces::addresses()),
            requested,
            listen_interface: interface.clone(),
            data_path_interface: None,
        };
        if advertise.is_empty() {
            let configured = flags.advertise_addr.or_else(|| if_specified(listen.ip()));
            let found = configured.or_else(|| peer.and_then(addresses::source_for));
            let ip = found.unwrap_or_else(addresses::default_or_loopback);
            let interface = interface.clone().filter(|_| flags.advertise_addr.is_none());
            return Ok(Self {
                listen,
                addr: SocketAddr::new(ip, port),
                is_fixed: configured.is_some() && interface.is_none(),
                interface,
                data_path: None,
                follow: follow(ip, None),
                manager_names: Vec::new(),
            });
        }
        let spec = addresses::parse_addr_spec(advertise, port).map_err(|e| {
            Error::invalid(format!(
                "advertise address must be a non-zero IP address or network interface (with \
                 optional port number): {e}"
            ))
        })?;
        Ok(Self {
            listen,
            addr: spec.addr,
            is_fixed: spec.interface.is_none() && !addresses::is_local(spec.addr.ip()),
            follow: follow(
                spec.addr.ip(),
                spec.interface.is_none().then_some(spec.addr.ip()),
            ),
            interface: spec.interface,
            data_path: None,
            manager_names: Vec::new(),
        })
    }

    /// Sets the data path address from an IP address or interface name, unless `spec` is empty.
    ///
    /// # Errors
    /// Fails if the value is neither of these, or has a port.
    pub(crate) fn with_data_path(mut self, spec: &str) -> Result<Self> {
        if spec.is_empty() {
            return Ok(self);
        }
        // Docker's error text.
        const INVALID_DATA_PATH: &str = "data path address must be a non-zero IP address or network interface (without a port number)";
        let AddrSpec {
            addr: parsed,
            interface,
        } = addresses::parse_addr_spec(spec, 0)
            .map_err(|e| Error::invalid(format!("{INVALID_DATA_PATH}: {e}")))?;
        if parsed.port() != 0 || parsed.ip().is_unspecified() {
            return Err(Error::invalid(INVALID_DATA_PATH));
        }
        self.data_path = Some(parsed.ip());
        self.follow.data_path_interface = interface;
        Ok(self)
    }

    /// Creates a `NodeAddrs` from only the listen and advertise addresses.
    pub(super) fn new(listen: SocketAddr, addr: SocketAddr) -> Self {
        Self {
            listen,
            addr,
            interface: None,
            is_fixed: false,
            follow: Follow::default(),
            manager_names: Vec::new(),
            data_path: None,
        }
    }

    /// Returns the addresses that fit the network as it is now, and whether the advertise address
    /// among them is tentative.
    pub(super) fn refreshed(&self, seen: &Surroundings) -> (Self, bool) {
        let mut next = self.clone();
        let follow = &self.follow;
        if let Some(name) = &follow.listen_interface {
            next.listen.set_ip(seen.successor(self.listen.ip(), name));
        }
        if let Some(name) = &follow.data_path_interface {
            next.data_path = self.data_path.map(|ip| seen.successor(ip, name));
        }
        if self.is_fixed {
            return (next, false);
        }
        if let Some(requested) = seen.own.iter().find(|it| Some(it.ip) == follow.requested) {
            next.addr.set_ip(requested.ip);
            return (next, false);
        }
        let home = follow.home.as_ref();
        let Some(choice) = seen.choose(self.addr.ip(), home, self.interface.as_deref()) else {
            return (next, false);
        };
        next.addr.set_ip(choice.ip);
        if home.is_none() && seen.peer_sources.contains(&choice.ip) {
            next.follow.home = Home::of(choice.ip, &seen.own);
        }
        (next, choice.is_tentative)
    }

    pub(crate) fn load(data_dir: &Path) -> Option<Self> {
        // The membership has most of this information too.
        let remedy = "this node listens at the address from its flags, and has no separate data \
            path address: remove this file if that is right, or else join again";
        mirror::read_or_report(&path(data_dir), remedy)
    }

    /// Writes the addresses to disk and syncs them.
    pub(crate) fn save(&self, data_dir: &Path) -> Result<()> {
        mirror::write(&path(data_dir), self)
    }

    pub(crate) fn remove(data_dir: &Path) {
        // A leftover file has no effect without the membership.
        let _ = mirror::remove(&path(data_dir));
    }
}

impl Swarm {
    /// Returns the data path address, if the user specified one.
    pub(crate) fn data_path(&self) -> Option<IpAddr> {
        lock(&self.shared.addresses).as_ref()?.data_path
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("node").join("place")
}

fn if_specified(ip: IpAddr) -> Option<IpAddr> {
    (!ip.is_unspecified()).then_some(ip)
}

/// Parses a listen address: an IP address or interface name, with an optional port.
fn parse_listen_addr(spec: &str, default: SocketAddr) -> Result<AddrSpec> {
    if spec.is_empty() || spec == LISTEN_DEFAULT {
        return Ok(AddrSpec {
            addr: default,
            interface: None,
        });
    }
    addresses::parse_addr_spec(spec, default.port())
        .map_err(|e| Error::invalid(format!("listen address must be an IP address or network interface (with optional port number): {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn resolve(flags: &[&str], listen: &str, advertise: &str) -> NodeAddrs {
        let flags = Flags::try_parse_from([&["agent"], flags].concat()).expect("valid");
        NodeAddrs::resolve(listen, advertise, &flags, None).expect("valid addresses")
    }

    #[test]
    fn the_clients_default_listen_address_counts_as_unspecified() {
        let flags = ["--listen", "127.0.0.1:7000"];
        let addrs = resolve(&flags, LISTEN_DEFAULT, "");
        assert_eq!(addrs.listen.to_string(), "127.0.0.1:7000");
        assert_eq!(addrs.addr.to_string(), "127.0.0.1:7000");
        assert_eq!(
            resolve(&flags, "0.0.0.0:9", "").listen.to_string(),
            "0.0.0.0:9"
        );
        assert_eq!(
            resolve(&flags, "127.0.0.2", "").listen.to_string(),
            "127.0.0.2:7000"
        );
    }

    #[test]
    fn parses_and_validates_the_data_path_address() {
        let addrs = |spec: &str| resolve(&[], "", "127.0.0.1").with_data_path(spec);
        let data_path = |spec: &str| addrs(spec).expect("valid addresses").data_path;
        assert_eq!(data_path(""), None);
        assert_eq!(data_path("10.9.0.1"), "10.9.0.1".parse().ok());
        assert_eq!(data_path("lo"), "127.0.0.1".parse().ok());
        for invalid in ["0.0.0.0", "10.9.0.1:4789", "nowhere0"] {
            let error = addrs(invalid).expect_err("refused");
            assert!(error.message.starts_with("data path address must be"));
        }
    }

    #[test]
    fn given_addresses_stay_and_named_interfaces_are_followed() {
        let refreshed = |addrs: &NodeAddrs, own: &[&str]| {
            let own = own.iter().map(|ip| skep_base::interfaces::HostAddress {
                interface: "lo".into(),
                ip: ip.parse().unwrap(),
                netmask: [255; 4].into(),
            });
            addrs
                .refreshed(&Surroundings {
                    own: own.collect(),
                    ..Surroundings::default()
                })
                .0
        };
        let forwarded = resolve(&[], "", "203.0.113.9:99");
        assert_eq!(refreshed(&forwarded, &["10.0.0.2"]), forwarded);

        let given = resolve(&[], "", "127.0.0.1:99");
        let moved = refreshed(&given, &["10.0.0.2"]);
        assert_eq!(moved.addr.to_string(), "10.0.0.2:99");
        assert_eq!(refreshed(&moved, &["10.0.0.2", "127.0.0.1"]), given);

        let named = resolve(&[], "lo:99", "").with_data_path("lo").unwrap();
        assert_eq!(refreshed(&named, &[]), named);
        let named = refreshed(&named, &["10.0.0.2"]);
        assert_eq!((named.listen, named.addr), (moved.addr, moved.addr));
        assert_eq!(named.data_path, Some(moved.addr.ip()));
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<NodeAddrs>("node-place");
    }
}
