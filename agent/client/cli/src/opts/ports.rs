//! Published and exposed ports: `[[IP:]HOST:]CONTAINER[/PROTOCOL]`, with
//! ranges on either side.

use std::net::IpAddr;

/// One container port and where it is published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortMapping {
    pub(crate) ip: String,
    /// A host port, a range to choose from, or empty.
    pub(crate) host: String,
    pub(crate) container: u16,
    pub(crate) protocol: String,
}

/// Parses `80` or `80-90`.
pub(crate) fn parse_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = first.parse().ok()?;
    let last = last.parse().ok()?;
    (first <= last).then_some((first, last))
}

/// Parses a publish argument and expands its port range.
pub(crate) fn parse(spec: &str) -> Result<Vec<PortMapping>, String> {
    let (rest, container) = spec
        .rsplit_once(':')
        .map_or(("", spec), |(rest, c)| (rest, c));
    let (ip, host) = rest.rsplit_once(':').map_or(("", rest), |(ip, h)| (ip, h));
    let (container, protocol) = container.split_once('/').unwrap_or((container, "tcp"));
    let ip = match ip.strip_prefix('[') {
        Some(inner) => inner
            .strip_suffix(']')
            .ok_or_else(|| format!("invalid IP address {ip}: missing ']'"))?,
        None => ip,
    };
    if !ip.is_empty() && ip.parse::<IpAddr>().is_err() {
        return Err(format!("invalid IP address: {ip}"));
    }
    if container.is_empty() {
        return Err(format!("no port specified: {spec}<empty>"));
    }
    let (first, last) =
        parse_range(container).ok_or_else(|| format!("invalid containerPort: {container}"))?;
    let hosts = match host {
        "" => None,
        host => Some(parse_range(host).ok_or_else(|| format!("invalid hostPort: {host}"))?),
    };
    if let Some((host_first, host_last)) = hosts
        && host_last - host_first != last - first
        && first != last
    {
        return Err(format!(
            "invalid ranges specified for container and host Ports: {container} and {host}"
        ));
    }
    let protocol = protocol.to_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
        return Err(format!("invalid proto: {protocol}"));
    }
    let ports = (first..=last).map(|container| {
        let host = match hosts {
            None => String::new(),
            // A single container port with a host range: the daemon picks one host port.
            Some((host_first, host_last)) if first == last && host_first != host_last => {
                format!("{host_first}-{host_last}")
            }
            Some((host_first, _)) => (host_first + (container - first)).to_string(),
        };
        PortMapping {
            ip: ip.to_owned(),
            host,
            container,
            protocol: protocol.clone(),
        }
    });
    Ok(ports.collect())
}

/// Converts the long form, `published=…,target=…`, to the short form.
pub(crate) fn to_short_form(spec: &str) -> Result<String, String> {
    if !spec.contains('=') {
        return Ok(spec.to_owned());
    }
    let mut published = "";
    let mut target = "";
    let mut protocol = "tcp";
    for field in spec.split(',') {
        match field.split_once('=') {
            Some(("published", value)) => published = value,
            Some(("target", value)) => target = value,
            Some(("protocol", value)) => protocol = value,
            Some((key, _)) if !key.is_empty() => {}
            _ => {
                return Err(format!(
                    "invalid publish opts format (should be name=value but got '{field}')"
                ));
            }
        }
    }
    Ok(format!("{published}:{target}/{protocol}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(spec: &str) -> Vec<String> {
        let ports = parse(spec).unwrap();
        ports
            .iter()
            .map(|p| format!("{}|{}|{}/{}", p.ip, p.host, p.container, p.protocol))
            .collect()
    }

    #[test]
    fn every_form() {
        assert_eq!(parsed("80"), ["||80/tcp"]);
        assert_eq!(parsed("8080:80/udp"), ["|8080|80/udp"]);
        assert_eq!(parsed("127.0.0.1::80"), ["127.0.0.1||80/tcp"]);
        assert_eq!(parsed("[::1]:1:2"), ["::1|1|2/tcp"]);
        assert_eq!(parsed("1-2:3-4"), ["|1|3/tcp", "|2|4/tcp"]);
        assert_eq!(parsed("1-9:80"), ["|1-9|80/tcp"]);
        assert_eq!(to_short_form("published=1,target=2"), Ok("1:2/tcp".into()));
    }

    #[test]
    fn errors_have_dockers_messages() {
        let error_for = |spec| parse(spec).unwrap_err();
        assert_eq!(error_for("x"), "invalid containerPort: x");
        assert_eq!(error_for("x:80"), "invalid hostPort: x");
        assert_eq!(error_for("80:80:80:80"), "invalid IP address: 80:80");
        assert_eq!(error_for("80/foo"), "invalid proto: foo");
        assert_eq!(
            error_for("8080-8082:80-81"),
            "invalid ranges specified for container and host Ports: 80-81 and 8080-8082"
        );
    }
}
