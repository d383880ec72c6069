//! Generates a container's `/etc/resolv.conf` and `/etc/hosts`. No I/O.

use crate::firewall::RESOLVER_IP;
use skep_base::error::{Error, Result};
use skep_model::{Config, HostConfig};
use std::net::IpAddr;

/// Docker's fallback resolvers, used if the node has only loopback resolvers.
const FALLBACK_SERVERS: [&str; 2] = ["8.8.8.8", "8.8.4.4"];

/// A parsed `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResolvConf {
    pub(crate) servers: Vec<String>,
    pub(super) search: Vec<String>,
    pub(super) options: Vec<String>,
}

impl ResolvConf {
    pub(crate) fn parse(text: &str) -> Self {
        let mut parsed = Self::default();
        for line in text.lines() {
            let mut fields = line.split_whitespace().map(str::to_owned);
            match fields.next().as_deref() {
                Some("nameserver") => parsed.servers.extend(fields.next()),
                // The last of several lines counts.
                Some("search" | "domain") => parsed.search = fields.collect(),
                Some("options") => parsed.options.extend(fields),
                _ => {}
            }
        }
        parsed
    }

    /// Replaces the node's settings with those that the user specified.
    pub(super) fn with_overrides(
        mut self,
        servers: &[String],
        search: &[String],
        options: &[String],
    ) -> Self {
        if !servers.is_empty() {
            self.servers = servers.to_vec();
        }
        if !search.is_empty() {
            // A single dot means no search domains.
            self.search = search.iter().filter(|s| *s != ".").cloned().collect();
        }
        if !options.is_empty() {
            self.options = options.to_vec();
        }
        self
    }

    /// Removes loopback servers, which are unreachable from another namespace.
    pub(super) fn without_loopback(mut self) -> Self {
        self.servers.retain(|server| !is_loopback(server));
        if self.servers.is_empty() {
            self.servers = FALLBACK_SERVERS.map(str::to_owned).to_vec();
        }
        self
    }

    /// Makes the embedded resolver the only server, and defaults `ndots` to 0.
    pub(super) fn with_embedded(mut self) -> Self {
        self.servers = vec![RESOLVER_IP.to_string()];
        if !self.options.iter().any(|o| o.starts_with("ndots:")) {
            self.options.push("ndots:0".into());
        }
        self
    }

    pub(super) fn render(&self) -> String {
        let mut text = String::from("# Made by skep.\n");
        for server in &self.servers {
            push_line(&mut text, &format!("nameserver {server}"));
        }
        if !self.search.is_empty() {
            push_line(&mut text, &format!("search {}", self.search.join(" ")));
        }
        if !self.options.is_empty() {
            push_line(&mut text, &format!("options {}", self.options.join(" ")));
        }
        text
    }
}

/// Refuses settings that would add a line to `render_hosts`, `hostname` or `resolv.conf`.
pub fn check_names(config: &Config, host: &HostConfig) -> Result<()> {
    for (setting, texts) in [
        ("hostname", std::slice::from_ref(&config.hostname)),
        ("domain name", std::slice::from_ref(&config.domainname)),
        ("extra host", &host.extra_hosts),
        ("link", &host.links),
        ("DNS server", &host.dns),
        ("DNS search domain", &host.dns_search),
        ("DNS option", &host.dns_options),
    ] {
        if let Some(text) = texts.iter().find(|text| text.contains(breaks_line)) {
            return Err(Error::invalid(format!(
                "invalid {setting} {text:?}: remove the control character"
            )));
        }
    }
    for (_, address) in host
        .extra_hosts
        .iter()
        .filter_map(|entry| entry.split_once([':', '=']))
    {
        let ip = address
            .trim_matches(['[', ']'])
            .split('%')
            .next()
            .unwrap_or_default();
        if address != HOST_GATEWAY && ip.parse::<IpAddr>().is_err() {
            return Err(Error::invalid(format!(
                "invalid IP address in add-host: {address:?}"
            )));
        }
    }
    Ok(())
}

fn breaks_line(c: char) -> bool {
    c.is_control() && c != '\t'
}

/// Appends exactly one line, even for containers created before [`check_names`] existed.
fn push_line(text: &mut String, line: &str) {
    text.push_str(&line.replace(breaks_line, "_"));
    text.push('\n');
}

fn is_loopback(server: &str) -> bool {
    // An address may carry its zone: `fe80::1%eth0`.
    let plain = server.split('%').next().unwrap_or_default();
    plain.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

const BASE_HOSTS: &str = "127.0.0.1\tlocalhost\n\
::1\tlocalhost ip6-localhost ip6-loopback\n\
fe00::\tip6-localnet\n\
ff00::\tip6-mcastprefix\n\
ff02::1\tip6-allnodes\n\
ff02::2\tip6-allrouters\n";

/// The keyword for the node's own address in `--add-host`.
const HOST_GATEWAY: &str = "host-gateway";

/// Returns the text of `/etc/hosts`. `addresses` holds the container's addresses, and `gateway` is
/// the address for `host-gateway`.
pub(super) fn render_hosts(
    addresses: &[String],
    hostname: &str,
    domainname: &str,
    extra: &[String],
    gateway: Option<&str>,
) -> String {
    let mut text = String::from(BASE_HOSTS);
    append_extra_hosts(&mut text, extra, gateway);
    for address in addresses {
        if hostname.is_empty() {
            continue;
        }
        if domainname.is_empty() {
            push_line(&mut text, &format!("{address}\t{hostname}"));
        } else {
            push_line(
                &mut text,
                &format!("{address}\t{hostname}.{domainname} {hostname}"),
            );
        }
    }
    text
}

/// Adds `name:ip` lines.
pub(super) fn append_extra_hosts(text: &mut String, extra: &[String], gateway: Option<&str>) {
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    for entry in extra {
        let Some((name, address)) = entry.split_once([':', '=']) else {
            continue;
        };
        let address = address.trim_matches(['[', ']']);
        let address = match address {
            HOST_GATEWAY => gateway.unwrap_or_default(),
            address => address,
        };
        if !address.is_empty() {
            push_line(text, &format!("{address}\t{name}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_RESOLV_CONF: &str = "# comment\nnameserver 127.0.0.53\nnameserver 192.0.2.53\n\
        domain old.example\nsearch example.org lan\noptions edns0 trust-ad\n";

    fn strings(fields: &[&str]) -> Vec<String> {
        fields.iter().map(|w| (*w).to_owned()).collect()
    }

    #[test]
    fn loopback_resolvers_are_not_passed_to_containers() {
        let plain = ResolvConf::parse(NODE_RESOLV_CONF).without_loopback();
        assert_eq!(
            plain.render(),
            "# Made by skep.\nnameserver 192.0.2.53\nsearch example.org lan\noptions edns0 trust-ad\n"
        );
        let none = ResolvConf::parse("nameserver ::1\nnameserver 127.0.0.1").without_loopback();
        assert_eq!(none.servers, FALLBACK_SERVERS);
    }

    #[test]
    fn user_defined_networks_use_the_embedded_resolver() {
        let text = ResolvConf::parse(NODE_RESOLV_CONF)
            .with_overrides(&[], &strings(&["."]), &[])
            .with_embedded()
            .render();
        assert_eq!(
            text,
            "# Made by skep.\nnameserver 127.0.0.11\noptions edns0 trust-ad ndots:0\n"
        );
        let kept = ResolvConf::default()
            .with_overrides(&[], &[], &strings(&["ndots:2"]))
            .with_embedded();
        assert_eq!(kept.options, ["ndots:2"]);
    }

    #[test]
    fn hosts_lists_the_container_and_extra_hosts() {
        let text = render_hosts(
            &strings(&["172.17.0.2"]),
            "web",
            "lan",
            &strings(&["db:10.0.0.9", "six:[fd00::1]", "up:host-gateway", "bad"]),
            Some("172.17.0.1"),
        );
        assert!(text.starts_with("127.0.0.1\tlocalhost\n::1\tlocalhost"));
        assert!(text.contains("10.0.0.9\tdb\nfd00::1\tsix\n172.17.0.1\tup\n"));
        assert!(text.ends_with("172.17.0.2\tweb.lan web\n"));
    }
}
