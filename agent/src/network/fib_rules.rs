//! The I/O layer for policy routing rules and their tables. Translates [`Step`]s to rtnetlink and
//! makes no decisions.
//!
//! Invariant: a rule is skep's if it has skep's priority and its table number equals its mark. A
//! route is skep's if it has skep's protocol number. All other rules and routes are ignored.

use super::netlink::{Attributes, Conversation, Message, attribute, flag, u32_at};
use super::return_path::{FoundWays, Key, Step, Way};
use crate::error::{Error, Result};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
const NEW_RULE: u16 = 32;
const DELETE_RULE: u16 = 33;
const GET_RULE: u16 = 34;

/// The size of `rtmsg` and of `fib_rule_hdr`, which have the same layout.
const HEADER: usize = 12;
const ROUTE_LINK: u16 = 4;
const ROUTE_GATEWAY: u16 = 5;
const ROUTE_TABLE: u16 = 15;
const RULE_PRIORITY: u16 = 6;
const RULE_MARK: u16 = 10;
const RULE_TABLE: u16 = 15;

/// After the rule for the local table (0) and before the main and default rules (32766 and 32767).
const PRIORITY: u32 = 2377;
/// The `RTPROT` number that marks skep's routes. It is otherwise unassigned.
const PROTOCOL: u8 = 77;

const V4: u8 = libc::AF_INET as u8;
const V6: u8 = libc::AF_INET6 as u8;

/// Manages the return routes of the network namespace in which it was opened.
pub(super) struct Policy(Conversation);

impl Policy {
    pub(super) fn open() -> Result<Self> {
        const NETLINK_ROUTE: isize = 0;
        Conversation::open(NETLINK_ROUTE).map(Self)
    }

    pub(super) fn found(&mut self) -> Result<FoundWays> {
        let mut found = FoundWays::default();
        for family in [V4, V6] {
            for payload in self.dump(GET_RULE, family)? {
                found.rules.extend(found_rule(&payload));
            }
            for payload in self.dump(GET_ROUTE, family)? {
                found.routes.extend(found_route(&payload));
            }
        }
        Ok(found)
    }

    /// Dumps the rules or routes of one IP family. The result is empty if the kernel lacks that
    /// family.
    fn dump(&mut self, kind: u16, family: u8) -> Result<Vec<Vec<u8>>> {
        let mut payload = vec![0; HEADER];
        payload[0] = family;
        let request = Message {
            kind,
            flags: 0,
            payload,
        };
        let answers = self.0.dump(&request)?.into_iter();
        // For an unsupported family, the kernel may dump all other families.
        let of_family = answers.map(|(_, payload)| payload);
        Ok(of_family.filter(|p| p.first() == Some(&family)).collect())
    }

    /// Applies the steps in order. Routes use the link with index `link`.
    pub(super) fn apply(&mut self, steps: &[Step], link: u32) -> Result<()> {
        let messages: Vec<Message> = steps.iter().map(|step| message(*step, link)).collect();
        if messages.is_empty() {
            return Ok(());
        }
        let refusals = self.0.send(&messages)?;
        // Ignore failed removals, since the entry may already be gone.
        let mut refusals = refusals.iter().filter(|refusal| {
            let step = steps.get(refusal.message);
            !matches!(step, Some(Step::RemoveRoute(_) | Step::RemoveRule(_)))
        });
        refusals.next().map_or(Ok(()), |refusal| {
            Err(Error::internal(format!(
                "the kernel refused {:?}: {}; it needs routing by marks (CONFIG_IP_MULTIPLE_TABLES, CONFIG_IPV6_MULTIPLE_TABLES)",
                steps.get(refusal.message),
                refusal.text()
            )))
        })
    }
}

fn message(step: Step, link: u32) -> Message {
    match step {
        Step::SetRoute(way) => Message {
            kind: NEW_ROUTE,
            flags: flag::CREATE | flag::REPLACE,
            payload: route(way, link),
        },
        Step::RemoveRoute(key) => Message {
            kind: DELETE_ROUTE,
            flags: 0,
            payload: header(key, route_header(0), table(key)),
        },
        Step::AddRule(key) => Message {
            kind: NEW_RULE,
            flags: flag::CREATE | flag::EXCLUSIVE,
            payload: rule(key),
        },
        Step::RemoveRule(key) => Message {
            kind: DELETE_RULE,
            flags: 0,
            payload: rule(key),
        },
    }
}

fn table(key: Key) -> Attributes {
    Attributes::default().bytes(ROUTE_TABLE, &key.mark.to_ne_bytes())
}

/// Returns the protocol, scope and type fields of a route header.
fn route_header(protocol: u8) -> [u8; 3] {
    const SCOPE_UNIVERSE: u8 = 0;
    const UNICAST: u8 = 1;
    [protocol, SCOPE_UNIVERSE, UNICAST]
}

fn header(key: Key, tail: [u8; 3], attributes: Attributes) -> Vec<u8> {
    let mut payload = vec![0; HEADER];
    payload[0] = if key.is_v4 { V4 } else { V6 };
    payload[5..8].copy_from_slice(&tail);
    payload.extend(attributes.into_bytes());
    payload
}

fn route(way: Way, link: u32) -> Vec<u8> {
    let gateway = match way.gateway {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    };
    let attributes = table(way.key())
        .bytes(ROUTE_GATEWAY, &gateway)
        .bytes(ROUTE_LINK, &link.to_ne_bytes());
    header(way.key(), route_header(PROTOCOL), attributes)
}

fn rule(key: Key) -> Vec<u8> {
    const TO_TABLE: u8 = 1;
    let attributes = Attributes::default()
        .bytes(RULE_PRIORITY, &PRIORITY.to_ne_bytes())
        .bytes(RULE_MARK, &key.mark.to_ne_bytes())
        .bytes(RULE_TABLE, &key.mark.to_ne_bytes());
    header(key, [0, 0, TO_TABLE], attributes)
}

/// Parses a rule. Returns `None` if it is not skep's.
fn found_rule(payload: &[u8]) -> Option<Key> {
    let attributes = payload.get(HEADER..)?;
    let number = |kind| attribute(attributes, kind).and_then(|value| u32_at(value, 0));
    let mark = number(RULE_MARK)?;
    let is_ours = number(RULE_PRIORITY) == Some(PRIORITY) && number(RULE_TABLE) == Some(mark);
    let is_v4 = payload.first() == Some(&V4);
    is_ours.then_some(Key { is_v4, mark })
}

/// Parses a route. Returns `None` if it is not skep's.
fn found_route(payload: &[u8]) -> Option<(Key, (IpAddr, u32))> {
    let attributes = payload.get(HEADER..)?;
    let is_ours = payload.get(5) == Some(&PROTOCOL);
    let number = |kind| attribute(attributes, kind).and_then(|value| u32_at(value, 0));
    let gateway = attribute(attributes, ROUTE_GATEWAY)?;
    let gateway = match <[u8; 4]>::try_from(gateway) {
        Ok(v4) => IpAddr::V4(Ipv4Addr::from(v4)),
        Err(_) => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(gateway).ok()?)),
    };
    let key = Key {
        is_v4: gateway.is_ipv4(),
        mark: number(ROUTE_TABLE)?,
    };
    is_ours.then_some((key, (gateway, number(ROUTE_LINK)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_rules_and_routes_round_trip_and_others_are_ignored() {
        let way = Way {
            mark: 0x0200_000a,
            gateway: "10.0.0.2".parse().unwrap(),
        };
        let key = way.key();
        assert_eq!(found_rule(&rule(key)), Some(key));
        let written = route(way, 7);
        assert_eq!(found_route(&written), Some((key, (way.gateway, 7))));
        let mut other = written.clone();
        other[5] = 3;
        assert_eq!(found_route(&other), None, "another's route");
        for end in 0..written.len() {
            found_route(&written[..end]);
            found_rule(&written[..end]);
        }
    }
}
