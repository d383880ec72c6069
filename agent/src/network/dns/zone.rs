//! The DNS names on each network, and lookups in them. No I/O.

use crate::network::nft::Prefix;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The prefix of the name that always resolves to all tasks of a service.
const TASKS: &str = "tasks.";

/// The names of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Names {
    /// The network's name, in lower case.
    network: String,
    /// The network's subnets. Reverse lookups of unknown addresses in them get NXDOMAIN.
    blocks: Vec<Prefix>,
    /// Addresses by lower-case name. An empty list means that the name exists without addresses.
    addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Services by lower-case name.
    services: BTreeMap<String, Vec<Service>>,
    /// The first name an address was given.
    reverse: BTreeMap<IpAddr, String>,
}

/// A service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::network) struct Service {
    /// If empty, the service name resolves to the tasks' addresses.
    pub(in crate::network) virtual_ips: Vec<IpAddr>,
    /// Task's name → its addresses.
    pub(in crate::network) tasks: Vec<(String, Vec<IpAddr>)>,
    pub(in crate::network) ports: Vec<SrvPort>,
}

/// A service port that has a name or a different published number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::network) struct SrvPort {
    /// Lower case; may be empty.
    pub(in crate::network) name: String,
    pub(in crate::network) protocol: String,
    pub(in crate::network) published: u16,
    /// The port that the tasks listen on.
    pub(in crate::network) target: u16,
}

/// The target of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) port: u16,
    pub(super) addresses: Vec<IpAddr>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Known<T> {
    /// The name exists, though it may have no records of the requested type.
    Here(T),
    /// The name does not exist (NXDOMAIN).
    Nobody,
    /// The name is not local, but an upstream may know it.
    NotOurs,
}

/// All names of this node, by network id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::network) struct Zone(BTreeMap<String, Names>);

/// One container's view of the zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::network) struct Asker {
    /// The IDs of the container's networks, starting with the one that has its default route.
    pub(in crate::network) networks: Vec<String>,
    /// The container's private aliases (`--link`), mapped to the real names.
    pub(in crate::network) links: BTreeMap<String, String>,
    pub(in crate::network) upstreams: Upstreams,
}

/// Where queries for non-local names are forwarded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::network) enum Upstreams {
    /// To the node's resolvers.
    Node,
    /// To these servers, from the container's own namespace.
    These(Vec<SocketAddr>),
    /// Not forwarded: the container's networks are internal, and no server on them is configured.
    #[default]
    Nowhere,
}

impl Zone {
    pub(in crate::network) fn add_network(&mut self, id: &str, name: &str, blocks: Vec<Prefix>) {
        let names = self.0.entry(id.to_owned()).or_default();
        names.network = name.to_lowercase();
        names.blocks = blocks;
    }

    /// Adds an address to a name. With `None`, only registers the name.
    pub(in crate::network) fn add(&mut self, network: &str, name: &str, address: Option<IpAddr>) {
        let Some(names) = self.0.get_mut(network) else {
            return;
        };
        let addresses = names.addresses.entry(name.to_lowercase()).or_default();
        let Some(address) = address else {
            return;
        };
        if !addresses.contains(&address) {
            addresses.push(address);
        }
        names
            .reverse
            .entry(address)
            .or_insert_with(|| name.to_owned());
    }

    /// Adds a service's name and its `tasks.` name. A service takes precedence over containers with
    /// the same name. Several services may share a name.
    pub(in crate::network) fn add_service(&mut self, network: &str, name: &str, service: &Service) {
        let Some(names) = self.0.get_mut(network) else {
            return;
        };
        let lower = name.to_lowercase();
        let twin = format!("{TASKS}{lower}");
        let known = names.services.entry(lower.clone()).or_default();
        if known.is_empty() {
            names.addresses.insert(lower, Vec::new());
            names.addresses.insert(twin.clone(), Vec::new());
        }
        known.push(service.clone());
        let tasks = || service.tasks.iter().flat_map(|(_, addresses)| addresses);
        let means: Vec<IpAddr> = match service.virtual_ips.as_slice() {
            [] => tasks().copied().collect(),
            virtual_ips => virtual_ips.to_vec(),
        };
        for address in means {
            self.add(network, name, Some(address));
        }
        for address in tasks() {
            self.add(network, &twin, Some(*address));
        }
    }

    pub(super) fn resolve(&self, asker: &Asker, name: &str) -> Known<Vec<IpAddr>> {
        let name = plain(asker, name);
        if srv_parts(&name).is_some() {
            // The name only has SRV records.
            return self.serve(asker, &name).map(|_| Vec::new());
        }
        match self.addresses(asker, &name) {
            Some(addresses) => Known::Here(addresses),
            // `tasks.NAME` is always local, but `tasks.example.org` is not.
            None if is_tasks_of_nobody(&name) => Known::Nobody,
            None => asker.unknown(),
        }
    }

    /// Returns a name's addresses, or `None` if it is unknown on the container's networks.
    fn addresses(&self, asker: &Asker, name: &str) -> Option<Vec<IpAddr>> {
        let mut found: Option<Vec<IpAddr>> = None;
        for id in &asker.networks {
            let Some(names) = self.0.get(id) else {
                continue;
            };
            let addresses = names.addresses.get(name);
            let addresses = addresses.or_else(|| names.addresses.get(names.short(name)?));
            match addresses {
                Some(addresses) if !addresses.is_empty() => return Some(addresses.clone()),
                Some(_) => found = Some(Vec::new()),
                None => {}
            }
        }
        found
    }

    /// Returns the SRV targets for `_PORT._PROTOCOL.NAME`.
    pub(super) fn serve(&self, asker: &Asker, name: &str) -> Known<Vec<Target>> {
        let name = plain(asker, name);
        let Some(((port, protocol), of)) = srv_parts(&name) else {
            // Other names have no SRV records, so only report whether the name exists.
            return self.resolve(asker, &name).map(|_| Vec::new());
        };
        let of = plain(asker, of);
        let by_tasks = of.strip_prefix(TASKS).unwrap_or(&of);
        let services = asker.networks.iter().find_map(|id| {
            let names = self.0.get(id)?;
            let named = names.services.get(by_tasks);
            named.or_else(|| names.services.get(names.short(by_tasks)?))
        });
        if let Some(services) = services {
            let targets: Vec<Vec<Target>> = services
                .iter()
                .filter_map(|service| Some(service.targets(service.port(port, protocol)?)))
                .collect();
            return match targets.is_empty() {
                true => Known::Nobody,
                false => Known::Here(targets.concat()),
            };
        }
        match (self.addresses(asker, &of), port.parse()) {
            (Some(addresses), Ok(port)) => Known::Here(vec![Target {
                name: of,
                port,
                addresses,
            }]),
            (Some(_), Err(_)) => Known::Nobody,
            (None, _) => asker.unknown(),
        }
    }

    /// Returns the name of an address, in the form `NAME.NETWORK`.
    pub(super) fn reverse(&self, asker: &Asker, address: IpAddr) -> Known<String> {
        let networks = || asker.networks.iter().filter_map(|id| self.0.get(id));
        let named = networks().find_map(|names| {
            let name = names.reverse.get(&address)?;
            Some(format!("{name}.{}", names.network))
        });
        let mut blocks = networks().flat_map(|names| &names.blocks);
        match named {
            Some(name) => Known::Here(name),
            None if blocks.any(|block| block.contains(address)) => Known::Nobody,
            None => asker.unknown(),
        }
    }
}

impl<T> Known<T> {
    pub(super) fn map<U>(self, with: impl FnOnce(T) -> U) -> Known<U> {
        match self {
            Self::Here(it) => Known::Here(with(it)),
            Self::Nobody => Known::Nobody,
            Self::NotOurs => Known::NotOurs,
        }
    }
}

impl Names {
    /// Strips this network's suffix: `web.front` is `web` on the network `front`.
    fn short<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_suffix(&self.network)?.strip_suffix('.')
    }
}

impl Asker {
    /// Returns the result for an unknown name: NXDOMAIN if there is no upstream to forward to.
    fn unknown<T>(&self) -> Known<T> {
        match self.upstreams {
            Upstreams::Nowhere => Known::Nobody,
            Upstreams::Node | Upstreams::These(_) => Known::NotOurs,
        }
    }
}

impl Service {
    /// Returns the port that the tasks listen on, matched by port name or published number. Any
    /// other nonzero number is returned unchanged.
    fn port(&self, asked: &str, protocol: &str) -> Option<u16> {
        let number: Option<u16> = asked.parse().ok();
        let of_protocol = || self.ports.iter().filter(|port| port.protocol == protocol);
        let named = of_protocol().find(|port| !port.name.is_empty() && port.name == asked);
        let published =
            of_protocol().find(|port| port.published != 0 && Some(port.published) == number);
        let found = named.or(published).map(|port| port.target);
        found.or(number.filter(|number| *number != 0))
    }

    fn targets(&self, port: u16) -> Vec<Target> {
        let tasks = self
            .tasks
            .iter()
            .filter(|(_, addresses)| !addresses.is_empty());
        let target = |(name, addresses): &(String, Vec<IpAddr>)| Target {
            name: name.clone(),
            port,
            addresses: addresses.clone(),
        };
        tasks.map(target).collect()
    }
}

/// Normalizes a name: converts it to lower case, removes the trailing dot and resolves `--link`
/// aliases.
fn plain(asker: &Asker, name: &str) -> String {
    let name = name.trim_end_matches('.').to_lowercase();
    asker.links.get(&name).map_or(name, |n| n.to_lowercase())
}

fn is_tasks_of_nobody(name: &str) -> bool {
    let of = name.strip_prefix(TASKS);
    of.is_some_and(|of| !of.is_empty() && !of.contains('.'))
}

/// `_http._tcp.web` is port `http` of protocol `tcp`, of `web`.
fn srv_parts(name: &str) -> Option<((&str, &str), &str)> {
    let (port, rest) = name.strip_prefix('_')?.split_once("._")?;
    let (protocol, of) = rest.split_once('.')?;
    let is_known = matches!(protocol, "tcp" | "udp" | "sctp");
    (is_known && !port.is_empty() && !port.contains('.')).then_some(((port, protocol), of))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asker(networks: &[&str]) -> Asker {
        Asker {
            networks: networks.iter().map(|n| (*n).to_owned()).collect(),
            links: BTreeMap::from([("db".to_owned(), "Postgres".to_owned())]),
            upstreams: Upstreams::Nowhere,
        }
    }

    fn zone() -> Zone {
        let mut zone = Zone::default();
        zone.add_network("n1", "Front", Vec::new());
        zone.add_network(
            "n2",
            "back",
            Prefix::parse("10.2.0.0/16").into_iter().collect(),
        );
        zone.add("n1", "web", Some("10.1.0.2".parse().unwrap()));
        zone.add("n2", "postgres", Some("10.2.0.3".parse().unwrap()));
        let task = |name: &str, address: &str| (name.to_owned(), vec![ip(address)]);
        let port = SrvPort {
            name: "http".into(),
            protocol: "tcp".into(),
            published: 8080,
            target: 80,
        };
        let mut api = Service {
            virtual_ips: Vec::new(),
            tasks: vec![task("api.1.x", "10.2.0.4"), task("api.2.y", "10.2.0.5")],
            ports: vec![port],
        };
        zone.add("n2", "vip", Some(ip("10.2.0.4")));
        zone.add("n2", "api.1.x", Some(ip("10.2.0.4")));
        zone.add_service("n2", "api", &api);
        api.virtual_ips = vec![ip("10.2.0.9")];
        zone.add_service("n2", "vip", &api);
        zone.add_service("n2", "asleep", &Service::default());
        zone
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn here<T>(known: Known<T>) -> T {
        match known {
            Known::Here(it) => it,
            Known::Nobody => panic!("nobody"),
            Known::NotOurs => panic!("not ours"),
        }
    }

    #[test]
    fn names_resolve_only_on_their_own_network() {
        let zone = zone();
        let count =
            |networks: &[&str], name: &str| here(zone.resolve(&asker(networks), name)).len();
        assert_eq!(count(&["n1"], "WEB."), 1);
        assert_eq!(count(&["n1"], "web.front"), 1);
        assert_eq!(count(&["n1", "n2"], "db"), 1);
        assert_eq!(zone.resolve(&asker(&["n2"]), "web"), Known::Nobody);
        assert_eq!(zone.resolve(&asker(&["n1"]), "web.back"), Known::Nobody);
        let outward = Asker {
            upstreams: Upstreams::Node,
            ..asker(&["n1"])
        };
        assert_eq!(zone.resolve(&outward, "web.back"), Known::NotOurs);
        assert_eq!(zone.resolve(&outward, "tasks.nobody"), Known::Nobody);
        assert_eq!(zone.resolve(&outward, "tasks.example.org"), Known::NotOurs);
    }

    #[test]
    fn service_resolves_to_vip_or_tasks_and_exists_without_tasks() {
        let zone = zone();
        let of = |name: &str| here(zone.resolve(&asker(&["n2"]), name));
        assert_eq!(of("api").len(), 2);
        assert_eq!(of("tasks.api.back").len(), 2);
        assert_eq!(of("vip"), [ip("10.2.0.9")], "and no container of that name");
        assert_eq!(of("tasks.vip").len(), 2);
        assert!(of("asleep").is_empty() && of("tasks.asleep").is_empty());
    }

    #[test]
    fn ports_are_found_by_name_and_number() {
        let zone = zone();
        let of = |name: &str| zone.serve(&asker(&["n2"]), name);
        for (name, port) in [
            ("_http._tcp.vip", 80),
            ("_8080._tcp.tasks.vip", 80),
            ("_9._udp.api.back", 9),
        ] {
            let found = here(of(name));
            assert_eq!(found.len(), 2, "{name}");
            assert_eq!((found[0].name.as_str(), found[0].port), ("api.1.x", port));
        }
        assert_eq!(
            here(of("_5432._tcp.postgres"))[0].addresses,
            [ip("10.2.0.3")]
        );
        assert_eq!(of("_http._udp.vip"), Known::Nobody);
        assert_eq!(of("_http._tcp.nobody"), Known::Nobody);
        assert_eq!(of("_0._tcp.vip"), Known::Nobody);
        assert!(here(of("vip")).is_empty(), "a name without such a record");
        let resolved = zone.resolve(&asker(&["n2"]), "_http._tcp.vip");
        assert!(here(resolved).is_empty(), "and the other way round");
    }

    #[test]
    fn reverse_lookup_returns_name_and_network() {
        let of = |networks: &[&str], address: &str| zone().reverse(&asker(networks), ip(address));
        assert_eq!(here(of(&["n2"], "10.2.0.5")), "api.back");
        assert_eq!(here(of(&["n2"], "10.2.0.9")), "vip.back");
        assert_eq!(of(&["n2"], "10.2.0.77"), Known::Nobody);
        let outward = Asker {
            upstreams: Upstreams::Node,
            ..asker(&["n1"])
        };
        assert_eq!(zone().reverse(&outward, ip("10.2.0.4")), Known::NotOurs);
    }
}
