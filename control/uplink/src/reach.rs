//! Compares what a board reaches before and after a change of its profiles or its packages.
//!
//! Invariant: only what has worked before is held against a change, so a LAN without internet passes.
//! These types are JSON in the record of an OS update, so a new field needs a default.

use serde::{Deserialize, Serialize};
use skep_model::os::Loss;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Which default route has a gateway that responds. A later one is worth more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Gateway {
    #[default]
    None,
    Ipv6,
    Ipv4,
}

/// The best that any of the board's name servers does with a question.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NameService {
    /// The board has no name server.
    #[default]
    None,
    Silent,
    /// It refuses or fails, as a router without internet does.
    Declines,
    /// It has an answer, which may be that the name does not exist.
    Answers,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Ntp,
    Dns,
}

/// A server that the board uses anyway.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Server {
    /// A name or an address.
    pub host: String,
    pub port: u16,
    pub protocol: Protocol,
    pub resolves: bool,
    /// Where it has responded. The next look tries that too, and so tells routes from names.
    pub reached_at: Option<SocketAddr>,
    /// That address is behind a gateway.
    pub is_beyond_lan: bool,
}

impl Server {
    pub fn new(host: &str, port: u16, protocol: Protocol) -> Self {
        Self {
            host: host.to_owned(),
            port,
            protocol,
            ..Self::default()
        }
    }

    /// Time servers and name servers stand in for each other, and a new profile may bring others.
    /// So they count only together, as proof of the way out of the LAN.
    fn is_replaceable(&self) -> bool {
        self.protocol != Protocol::Tcp
    }
}

/// What works on a board at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reach {
    /// A cable or a radio has an address.
    pub has_address: bool,
    pub has_fleet: bool,
    pub gateway: Gateway,
    pub name_service: NameService,
    pub servers: Vec<Server>,
}

/// Returns the words that tell an owner how to accept these losses.
pub fn advice(losses: &BTreeSet<Loss>) -> String {
    let words: Vec<_> = losses.iter().map(|loss| loss.word()).collect();
    format!("if that is meant, give --accept-loss {}", words.join(","))
}

impl Reach {
    /// Judges `after`, which has been observed with the servers of `self`.
    ///
    /// # Errors
    /// Names all that is lost and not `accepted`.
    pub fn check(&self, after: &Self, accepted: &BTreeSet<Loss>) -> Result<(), String> {
        // Nobody could send the next order, so no owner can accept these.
        if self.has_address && !after.has_address {
            return Err("the board has no address on any cable or radio".to_owned());
        }
        if self.has_fleet && !after.has_fleet {
            return Err("the board does not reach the rest of its fleet".to_owned());
        }
        let is_gateway_lost = after.gateway < self.gateway;
        let found = [
            (
                Loss::Gateway,
                is_gateway_lost.then(|| "the board has no gateway any more".to_owned()),
            ),
            // The servers behind a lost gateway are no second loss.
            (Loss::Servers, self.lost_server(after, is_gateway_lost)),
            (Loss::Names, self.lost_names(after)),
        ];
        let mut losses = accepted.clone();
        let mut reasons = Vec::new();
        for (loss, reason) in found {
            if let Some(reason) = reason
                && losses.insert(loss)
            {
                reasons.push(reason);
            }
        }
        if reasons.is_empty() {
            return Ok(());
        }
        Err(format!("{} ({})", reasons.join(", and "), advice(&losses)))
    }

    fn server(&self, like: &Server) -> Option<&Server> {
        let mut servers = self.servers.iter();
        servers.find(|own| own.host == like.host && own.port == like.port)
    }

    fn lost_server(&self, after: &Self, is_gateway_lost: bool) -> Option<String> {
        let is_reached = |server: &Server| {
            after
                .server(server)
                .is_some_and(|now| now.reached_at.is_some())
        };
        let mut earlier: Vec<_> = self.servers.iter().collect();
        earlier.retain(|server| server.reached_at.is_some());
        earlier.retain(|server| !(server.is_beyond_lan && is_gateway_lost));
        let has_way_out = earlier
            .iter()
            .any(|server| server.is_beyond_lan && is_reached(server));
        let lost = earlier.iter().find(|server| {
            if server.is_replaceable() {
                server.is_beyond_lan && !has_way_out
            } else {
                !is_reached(server)
            }
        })?;
        Some(format!(
            "the board no longer reaches {}, port {}",
            lost.host, lost.port
        ))
    }

    fn lost_names(&self, after: &Self) -> Option<String> {
        let is_lost = |server: &&Server| {
            server.resolves && !after.server(server).is_some_and(|now| now.resolves)
        };
        let reason = match (self.name_service, after.name_service) {
            (NameService::Answers, NameService::None) => "the board has no name server any more",
            (NameService::Answers | NameService::Declines, NameService::Silent) => {
                "no name server of the board responds any more"
            }
            (NameService::Answers, NameService::Declines) => {
                "the board's name servers no longer answer for names"
            }
            _ => {
                let lost = self.servers.iter().find(is_lost)?;
                return Some(format!("the name {} no longer resolves", lost.host));
            }
        };
        Some(reason.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a board with internet, less what the words of `faults` take away.
    fn board(faults: &str) -> Reach {
        let has = |word: &str| faults.split(' ').any(|fault| fault == word);
        let server = |host: &str, protocol, is_beyond_lan: bool| {
            let is_cut_off = has(host) || is_beyond_lan && has("no-way-out");
            Server {
                resolves: protocol != Protocol::Dns
                    && !has("unresolved")
                    && !has(&format!("unknown-{host}")),
                reached_at: (!is_cut_off).then(|| ([192, 0, 2, 1], 1).into()),
                is_beyond_lan,
                ..Server::new(host, 1, protocol)
            }
        };
        let gateways = [("no-gateway", Gateway::None), ("ipv6", Gateway::Ipv6)];
        let gateway = gateways.into_iter().find(|(word, _)| has(word));
        let services = [
            ("no-dns", NameService::None),
            ("silent", NameService::Silent),
            ("refused", NameService::Declines),
        ];
        let service = services.into_iter().find(|(word, _)| has(word));
        Reach {
            has_address: !has("no-address"),
            has_fleet: !has("alone"),
            gateway: gateway.map_or(Gateway::Ipv4, |(_, gateway)| gateway),
            name_service: service.map_or(NameService::Answers, |(_, service)| service),
            servers: vec![
                server("registry", Protocol::Tcp, false),
                server("webhook", Protocol::Tcp, true),
                server("pool", Protocol::Ntp, true),
                server("router", Protocol::Dns, false),
            ],
        }
    }

    #[test]
    fn a_change_counts_only_if_what_worked_still_works() {
        use Loss::{Gateway, Names, Servers};
        const OFFLINE: &str = "no-way-out unresolved refused";
        const CUT_OFF: &str = "no-gateway no-way-out silent unresolved";
        let cases: [(&str, &str, &[Loss], &str); 24] = [
            ("", "", &[], ""),
            (OFFLINE, OFFLINE, &[], ""),
            (CUT_OFF, CUT_OFF, &[], ""),
            (CUT_OFF, "", &[], ""),
            (
                "",
                "silent unresolved",
                &[],
                "responds any more (if that is meant, give --accept-loss names)",
            ),
            ("", "silent unresolved", &[Names], ""),
            (
                "",
                "silent unresolved",
                &[Gateway],
                "--accept-loss gateway,names)",
            ),
            ("", "refused unresolved", &[], "no longer answer"),
            ("", "no-dns unresolved", &[], "no name server any more"),
            (
                "",
                "unknown-registry",
                &[],
                "the name registry no longer resolves",
            ),
            (
                OFFLINE,
                "no-way-out unresolved silent",
                &[],
                "--accept-loss names)",
            ),
            (OFFLINE, "no-way-out unresolved no-dns", &[], ""),
            (
                "",
                "no-way-out",
                &[],
                "reaches webhook, port 1 (if that is meant, give --accept-loss servers)",
            ),
            ("webhook", "no-way-out", &[], "reaches pool"),
            ("", "no-way-out", &[Servers], ""),
            ("", "pool router", &[], ""),
            ("", "registry", &[], "reaches registry"),
            ("", CUT_OFF, &[], "--accept-loss gateway,names)"),
            ("", CUT_OFF, &[Gateway, Names], ""),
            ("", "ipv6", &[], "no gateway any more"),
            ("ipv6", "", &[], ""),
            ("ipv6", "no-gateway", &[], "no gateway any more"),
            ("", "alone", &Loss::ALL, "its fleet"),
            (CUT_OFF, "no-address", &Loss::ALL, "no address"),
        ];
        for (before, after, accepted, reason) in cases {
            let accepted = accepted.iter().copied().collect();
            let error = board(before).check(&board(after), &accepted).err();
            assert_eq!(
                error.is_none(),
                reason.is_empty(),
                "{before} / {after}: {error:?}"
            );
            assert!(
                error.unwrap_or_default().contains(reason),
                "{before} / {after}"
            );
        }
    }
}
