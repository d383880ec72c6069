//! Published ports: `8080:80/udp`, `127.0.0.1:8000-8010:80-90`, or the long
//! form.

use super::error::ComposeError;
use super::section::{DroppedKeys, Section, merge_by_key, record};
use super::yaml::node::{Node, Value};
use std::net::IpAddr;
use std::ops::RangeInclusive;

record! {
    /// A container port and how it is published.
    pub struct Port {
        /// `ingress` or `host`.
        mode: String = "mode",
        target: u64 = "target",
        /// 0 lets the cluster choose a port.
        published: u64 = "published",
        protocol: String = "protocol",
        host_ip: HostIp = "host_ip",
    }
    ignored ["name", "app_protocol"];
}

/// The host address on which a port is published. It is never printed, because Docker's stack
/// format has no such field and its client rejects Compose's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostIp(pub String);

impl Section for HostIp {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let address = node.text()?;
        match address.parse::<IpAddr>() {
            Ok(_) => Ok(Self(address.to_owned())),
            Err(_) => Err(node.type_error("an IP address")),
        }
    }
    fn merge_from(&mut self, over: Self) {
        self.0.merge_from(over.0);
    }
    fn is_empty(&self) -> bool {
        true
    }
    fn print(&self) -> Value {
        Value::Null
    }
}

/// All ports of a service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ports(pub Vec<Port>);

impl Section for Ports {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let mut ports = Vec::new();
        for (number, item) in node.items()?.iter().enumerate() {
            let read = match &item.value {
                Value::Map(_) => Port::read(item, dropped).and_then(|port| {
                    if port.target.max(port.published) > u16::MAX.into() {
                        Err(item.error("has a port greater than 65535"))
                    } else {
                        Ok(vec![port])
                    }
                }),
                _ => item.scalar().and_then(|text| {
                    parse_short_syntax(&text).map_err(|message| item.error(message))
                }),
            };
            ports.extend(read.map_err(|problem| problem.within(number.to_string()))?);
        }
        Ok(Self(ports))
    }

    /// A later file's port replaces the one with the same published port and protocol. Docker's
    /// client ignores the protocol here, and keeps only one of the automatically assigned ports.
    fn merge_from(&mut self, over: Self) {
        merge_by_key(&mut self.0, over.0, |port| {
            let chosen = (port.published == 0).then_some(port.target);
            let protocol = match port.protocol.as_str() {
                "" => "tcp",
                protocol => protocol,
            };
            (port.published, chosen, protocol.to_owned())
        });
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// Parses `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`. Ports may be ranges.
fn parse_short_syntax(text: &str) -> Result<Vec<Port>, String> {
    let (rest, protocol) = match text.rsplit_once('/') {
        Some((rest, "")) => (rest, "tcp".to_owned()),
        Some((rest, protocol)) => (rest, protocol.to_ascii_lowercase()),
        None => (text, "tcp".to_owned()),
    };
    if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        return Err(format!(
            "invalid proto: {protocol}: must be tcp, udp or sctp"
        ));
    }
    let (rest, target) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (address, published) = rest.rsplit_once(':').unwrap_or(("", rest));
    let address = address.strip_circumfix('[', ']').unwrap_or(address);
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return Err(format!("invalid IP address: {address}"));
    }
    if target.is_empty() {
        return Err(format!("no port specified: {text}<empty>"));
    }
    let targets = parse_range(target).ok_or_else(|| format!("invalid containerPort: {target}"))?;
    let published = match published {
        "" => None,
        text => Some(parse_range(text).ok_or_else(|| format!("invalid hostPort: {text}"))?),
    };
    pair_ranges(&targets, published.as_ref())
        .map(|pairs| build_ports(&pairs, &protocol, address))
        .ok_or_else(|| format!("invalid ranges specified for container and host Ports: {text}"))
}

/// Returns (target, published) pairs. A single target may be published on a whole range.
fn pair_ranges(
    targets: &RangeInclusive<u16>,
    published: Option<&RangeInclusive<u16>>,
) -> Option<Vec<(u16, u16)>> {
    let Some(published) = published else {
        return Some(targets.clone().map(|target| (target, 0)).collect());
    };
    if targets.len() == 1 {
        return Some(
            published
                .clone()
                .map(|port| (*targets.start(), port))
                .collect(),
        );
    }
    (targets.len() == published.len()).then(|| targets.clone().zip(published.clone()).collect())
}

fn build_ports(pairs: &[(u16, u16)], protocol: &str, address: &str) -> Vec<Port> {
    let port = |(target, published): &(u16, u16)| Port {
        mode: "ingress".to_owned(),
        target: (*target).into(),
        published: (*published).into(),
        protocol: protocol.to_owned(),
        host_ip: HostIp(address.to_owned()),
        ..Port::default()
    };
    let mut ports: Vec<Port> = pairs.iter().map(port).collect();
    // Docker's client sorts a range as strings: 10000 before 9999.
    ports.sort_by_key(|port| port.target.to_string());
    ports
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (start, end) = text.split_once('-').unwrap_or((text, text));
    let range = start.parse().ok()?..=end.parse().ok()?;
    (!range.is_empty()).then_some(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each port as `published:target/protocol`.
    fn read(text: &str) -> Result<Vec<String>, String> {
        let format = |p: &Port| format!("{}:{}/{}", p.published, p.target, p.protocol);
        parse_short_syntax(text).map(|ports| ports.iter().map(format).collect())
    }

    #[test]
    fn short_forms_are_read_with_their_ranges() {
        let expected = |ports: &[&str]| Ok(ports.iter().map(|p| (*p).to_owned()).collect());
        assert_eq!(read("80"), expected(&["0:80/tcp"]));
        assert_eq!(read("53:53/UDP"), expected(&["53:53/udp"]));
        assert_eq!(read("[::1]:80:8080"), expected(&["80:8080/tcp"]));
        assert_eq!(read("9-10:9-10"), expected(&["10:10/tcp", "9:9/tcp"]));
        assert_eq!(
            read("8000-8001:80"),
            expected(&["8000:80/tcp", "8001:80/tcp"])
        );
    }

    #[test]
    fn invalid_ports_are_rejected() {
        for text in [
            "", "a:80", "80:", "70000", "80/icmp", "x:80:80", "1-3:1-2", "3-1",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
