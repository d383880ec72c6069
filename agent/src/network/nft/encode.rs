//! Encodes a ruleset as the messages of one nf_tables batch. No I/O.
//!
//! Constants and names are from the kernel's `linux/netfilter/nf_tables.h`.

use super::{Base, Chain, ChainType, Expression, Family, Hook, Prefix, Ruleset, octets};
use crate::network::netlink::{Attributes, Message, flag};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

/// The nfnetlink subsystem ID, which is the high byte of the message type.
const NF_TABLES: u16 = 10;
/// Family of our tables: both IP versions (`NFPROTO_INET`).
const INET: u8 = 1;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;

const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
pub(super) const GET_CHAIN: u16 = 4;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const DELETE_RULE: u16 = 8;
const NEW_SET: u16 = 9;
pub(super) const GET_SET: u16 = 10;
const DELETE_SET: u16 = 11;
const NEW_ELEMENT: u16 = 12;

/// Register for values; the second one starts 16 bytes later.
const REGISTER_1: u32 = 1;
const REGISTER_2: u32 = 2;
/// The second 32-bit word of register 1, which holds the port after an IPv4 address.
const REGISTER_1_WORD_1: u32 = 9;
/// The fifth 32-bit word from the start of register 1, which holds the port after an IPv6 address.
const REGISTER_1_WORD_4: u32 = 12;
/// The register that holds a verdict.
const REGISTER_VERDICT: u32 = 0;

/// `IFNAMSIZ`: names are compared with their padding.
const INTERFACE_NAME_BYTES: usize = 16;

/// The maximum number of map elements per message. Attribute lengths are 16 bits, and an element
/// with an IPv6 address and a port takes 44 bytes.
const ELEMENTS_MAX: usize = 1000;

/// The name prefix of the empty marker chain that identifies a table's content.
const FINGERPRINT: &str = "content-";

/// Returns the name of the marker chain for this ruleset. The name ends with the number of rules
/// and jumps. Comparing that with the kernel's count detects removed rules, since the marker itself
/// would remain.
pub(super) fn fingerprint(ruleset: &Ruleset) -> String {
    let mut hasher = DefaultHasher::new();
    ruleset.hash(&mut hasher);
    let rules = || ruleset.chains.iter().flat_map(|chain| &chain.rules);
    let steps = rules().flatten();
    let jumps = steps.filter(|step| matches!(step, Expression::Jump(_)));
    let uses = rules().count() + jumps.count();
    format!("{FINGERPRINT}{:016x}-{uses}", hasher.finish())
}

/// Returns the messages that fill a table that has no rules. Existing chains and maps are reused.
/// Map names include the `fingerprint`, so the same name always has the same elements.
pub(super) fn content(table: &str, fingerprint: &str, ruleset: &Ruleset) -> Vec<Message> {
    let marker = Chain {
        name: fingerprint.to_owned(),
        base: None,
        rules: Vec::new(),
    };
    let chains = || ruleset.chains.iter().chain([&marker]);
    let mut messages: Vec<Message> = chains().map(|of| chain(table, of)).collect();
    let mut maps = 0;
    for chain in chains() {
        for expressions in &chain.rules {
            let mut of = Map::default();
            for expression in expressions {
                if let Some(targets) = targets(expression) {
                    maps += 1;
                    of = Map {
                        name: format!("{fingerprint}-{maps}"),
                        number: maps,
                    };
                    messages.extend(map(table, &of, &targets));
                }
            }
            messages.push(rule(table, &chain.name, expressions, &of));
        }
    }
    messages
}

/// The chains and maps to delete from a table.
#[derive(Debug, Default)]
pub(super) struct Stale {
    pub(super) chains: Vec<String>,
    pub(super) maps: Vec<String>,
}

/// Returns the batch that updates a table in place. A packet in flight sees either a chain's old
/// rules or its new ones. Remaining chains are not re-registered on their hooks, because a packet
/// could then miss both the old and the new chain.
pub(super) fn exchange(name: &str, stale: &Stale, content: &[Message]) -> Vec<Message> {
    let of = || Attributes::default().text(1, name);
    let remove = |kind, attributes| message(kind, 0, INET, attributes);
    let mut batch = vec![begin(), table(name, NEW_TABLE), remove(DELETE_RULE, of())];
    let chains = stale.chains.iter();
    batch.extend(chains.map(|chain| remove(DELETE_CHAIN, of().text(3, chain))));
    let maps = stale.maps.iter();
    batch.extend(maps.map(|map| remove(DELETE_SET, of().text(2, map))));
    batch.extend_from_slice(content);
    batch.push(end());
    batch
}

/// Returns the batch that deletes and recreates a table.
pub(super) fn replace(name: &str, content: &[Message]) -> Vec<Message> {
    // Add before delete: deleting a table that is not there is an error.
    let mut batch = vec![begin(), table(name, NEW_TABLE), table(name, DELETE_TABLE)];
    batch.push(table(name, NEW_TABLE));
    batch.extend_from_slice(content);
    batch.push(end());
    batch
}

/// Returns the batch that only adds to a table.
pub(super) fn add(content: &[Message]) -> Vec<Message> {
    let mut batch = vec![begin()];
    batch.extend_from_slice(content);
    batch.push(end());
    batch
}

/// Returns the batch that deletes a table. It succeeds even if the table does not exist.
pub(super) fn remove(name: &str) -> Vec<Message> {
    vec![
        begin(),
        table(name, NEW_TABLE),
        table(name, DELETE_TABLE),
        end(),
    ]
}

/// Returns the map values for an expression that picks one of several targets.
fn targets(expression: &Expression) -> Option<Targets> {
    let with_port = |(address, port): &(IpAddr, u16)| {
        let mut value = octets(*address);
        value.extend(port.to_be_bytes());
        value.extend([0, 0]);
        value
    };
    match expression {
        Expression::RedirectToAny(targets) => Some(Targets {
            is_v4: targets.iter().all(|(address, _)| address.is_ipv4()),
            has_ports: true,
            values: targets.iter().map(with_port).collect(),
        }),
        Expression::LeadToAny(addresses) => Some(Targets {
            is_v4: addresses.iter().all(IpAddr::is_ipv4),
            has_ports: false,
            values: addresses.iter().map(|address| octets(*address)).collect(),
        }),
        _ => None,
    }
}

pub(super) fn message(kind: u16, flags: u16, family: u8, attributes: Attributes) -> Message {
    let mut payload = vec![family, 0, 0, 0];
    payload.extend(attributes.into_bytes());
    Message {
        kind: NF_TABLES << 8 | kind,
        flags,
        payload,
    }
}

fn batch_edge(kind: u16) -> Message {
    let subsystem = NF_TABLES.to_be_bytes();
    Message {
        kind,
        flags: 0,
        payload: vec![0, 0, subsystem[0], subsystem[1]],
    }
}

fn begin() -> Message {
    batch_edge(BATCH_BEGIN)
}

fn end() -> Message {
    batch_edge(BATCH_END)
}

fn table(name: &str, kind: u16) -> Message {
    let attributes = Attributes::default().text(1, name);
    message(kind, flag::CREATE, INET, attributes)
}

fn chain(table: &str, chain: &Chain) -> Message {
    let mut attributes = Attributes::default().text(1, table).text(3, &chain.name);
    if let Some(Base {
        kind,
        hook,
        priority,
    }) = chain.base
    {
        let number = match hook {
            Hook::Prerouting => 0,
            Hook::Input => 1,
            Hook::Forward => 2,
            Hook::Output => 3,
            Hook::Postrouting => 4,
        };
        let hook = Attributes::default()
            .be32(1, number)
            .be32(2, priority as u32);
        let name = match kind {
            ChainType::Filter => "filter",
            ChainType::Nat => "nat",
            ChainType::Route => "route",
        };
        attributes = attributes.nest(4, hook).text(7, name);
    }
    message(NEW_CHAIN, flag::CREATE, INET, attributes)
}

fn rule(table: &str, chain: &str, expressions: &[Expression], map: &Map) -> Message {
    let mut list = Attributes::default();
    for expression in expressions {
        for (name, data) in encode(expression, map) {
            let expression = Attributes::default().text(1, name).nest(2, data);
            list = list.nest(1, expression);
        }
    }
    let attributes = Attributes::default()
        .text(1, table)
        .text(2, chain)
        .nest(4, list);
    message(NEW_RULE, flag::CREATE | flag::APPEND, INET, attributes)
}

/// A map's name and its ID within the batch.
#[derive(Debug, Default)]
struct Map {
    name: String,
    number: u32,
}

/// A map's values: addresses, or addresses with ports.
struct Targets {
    is_v4: bool,
    has_ports: bool,
    values: Vec<Vec<u8>>,
}

/// Encodes a map from an index to an address, or to an address and port.
fn map(table: &str, map: &Map, targets: &Targets) -> Vec<Message> {
    const TYPE_INTEGER: u32 = 4;
    const TYPE_IPV4: u32 = 7;
    const TYPE_IPV6: u32 = 8;
    const THEN_SERVICE: u32 = 13;
    const FLAG_MAP: u32 = 8;
    let (address, bytes) = if targets.is_v4 {
        (TYPE_IPV4, 4)
    } else {
        (TYPE_IPV6, 16)
    };
    let (kind, bytes) = if targets.has_ports {
        (address << 6 | THEN_SERVICE, bytes + 4)
    } else {
        (address, bytes)
    };
    let set = Attributes::default()
        .text(1, table)
        .text(2, &map.name)
        .be32(3, FLAG_MAP)
        .be32(4, TYPE_INTEGER)
        .be32(5, 4)
        .be32(6, kind)
        .be32(7, bytes)
        .be32(10, map.number);
    let mut messages = vec![message(NEW_SET, flag::CREATE, INET, set)];
    let numbered: Vec<(u32, &Vec<u8>)> = (0..).zip(&targets.values).collect();
    for some in numbered.chunks(ELEMENTS_MAX) {
        let mut elements = Attributes::default();
        for (key, target) in some {
            let element = Attributes::default()
                // `numgen` produces keys in native byte order.
                .nest(1, Attributes::default().bytes(1, &key.to_ne_bytes()))
                .nest(2, Attributes::default().bytes(1, target));
            elements = elements.nest(1, element);
        }
        let elements = Attributes::default()
            .text(1, table)
            .text(2, &map.name)
            .nest(3, elements)
            .be32(4, map.number);
        messages.push(message(NEW_ELEMENT, flag::CREATE, INET, elements));
    }
    messages
}

type Encoded = Vec<(&'static str, Attributes)>;

/// Encodes one expression. `map` is used by expressions that pick one of several targets.
fn encode(expression: &Expression, map: &Map) -> Encoded {
    match expression {
        Expression::Family(family) => {
            const META_NFPROTO: u32 = 15;
            let number = match family {
                Family::V4 => 2,
                Family::V6 => 10,
            };
            vec![meta(META_NFPROTO), compare(true, &[number])]
        }
        Expression::Source(prefix) => address(prefix, 12, 8, true),
        Expression::SourceNot(prefix) => address(prefix, 12, 8, false),
        Expression::Destination(prefix) => address(prefix, 16, 24, true),
        Expression::Protocol(protocol) => {
            const META_L4PROTO: u32 = 16;
            vec![meta(META_L4PROTO), compare(true, &[protocol.number()])]
        }
        Expression::DestinationPort(port) => {
            const TRANSPORT_HEADER: u32 = 2;
            vec![
                payload(TRANSPORT_HEADER, 2, 2),
                compare(true, &port.to_be_bytes()),
            ]
        }
        Expression::InputIs(name) => interface(META_INPUT_NAME, name, true),
        Expression::InputIsNot(name) => interface(META_INPUT_NAME, name, false),
        Expression::OutputIs(name) => interface(META_OUTPUT_NAME, name, true),
        Expression::OutputIsNot(name) => interface(META_OUTPUT_NAME, name, false),
        Expression::ToLocal => to_local(),
        Expression::Established => conntrack(CT_STATE, STATE_ESTABLISHED | STATE_RELATED),
        Expression::Redirected => conntrack(CT_STATUS, STATUS_DESTINATION_NAT),
        Expression::MarkFlowBySender => {
            const LINK_HEADER: u32 = 0;
            let set = Attributes::default().be32(2, CT_MARK).be32(4, REGISTER_1);
            vec![payload(LINK_HEADER, 8, 4), ("ct", set)]
        }
        Expression::RestoreMark => restore_mark(),
        Expression::Jump(chain) => vec![verdict(VERDICT_JUMP, Some(chain))],
        Expression::Return => vec![verdict(VERDICT_RETURN, None)],
        Expression::Accept => vec![verdict(VERDICT_ACCEPT, None)],
        Expression::Drop => vec![verdict(VERDICT_DROP, None)],
        Expression::RedirectTo(address, port) => vec![
            immediate(REGISTER_1, &octets(*address)),
            immediate(REGISTER_2, &port.to_be_bytes()),
            redirect(Family::of(*address), Some(REGISTER_2)),
        ],
        Expression::RedirectToAny(targets) => redirect_to_any(targets, map),
        Expression::LeadTo(address) => vec![
            immediate(REGISTER_1, &octets(*address)),
            redirect(Family::of(*address), None),
        ],
        Expression::LeadToAny(addresses) => lead_to_any(addresses, map),
        Expression::Reset => vec![("reject", Attributes::default().be32(1, 1))],
        Expression::Unreachable => unreachable_port(),
        Expression::Masquerade => vec![("masq", Attributes::default())],
    }
}

/// Encodes DNAT to the address and port of a random target.
fn redirect_to_any(targets: &[(IpAddr, u16)], map: &Map) -> Encoded {
    let is_v4 = targets.iter().all(|(address, _)| address.is_ipv4());
    let (family, port_at) = if is_v4 {
        (Family::V4, REGISTER_1_WORD_1)
    } else {
        (Family::V6, REGISTER_1_WORD_4)
    };
    let mut encoded = choose(targets.len(), map);
    encoded.push(redirect(family, Some(port_at)));
    encoded
}

/// Encodes DNAT to one of the addresses, chosen at random.
fn lead_to_any(addresses: &[IpAddr], map: &Map) -> Encoded {
    let is_v4 = addresses.iter().all(IpAddr::is_ipv4);
    let mut encoded = choose(addresses.len(), map);
    encoded.push(redirect(if is_v4 { Family::V4 } else { Family::V6 }, None));
    encoded
}

fn unreachable_port() -> Encoded {
    const BY_ICMP_OF_EITHER: u32 = 2;
    const PORT_UNREACHABLE: u8 = 1;
    let reject = Attributes::default()
        .be32(1, BY_ICMP_OF_EITHER)
        .bytes(2, &[PORT_UNREACHABLE]);
    vec![("reject", reject)]
}

/// Copies the conntrack mark to the packet. The rule does not match if the flow has no mark.
fn restore_mark() -> Encoded {
    const META_MARK: u32 = 3;
    let load = Attributes::default().be32(1, REGISTER_1).be32(2, CT_MARK);
    let set = Attributes::default().be32(2, META_MARK).be32(3, REGISTER_1);
    vec![
        ("ct", load),
        compare(false, &0u32.to_ne_bytes()),
        ("meta", set),
    ]
}

fn to_local() -> Encoded {
    const RESULT_ADDRESS_TYPE: u32 = 3;
    const OF_DESTINATION: u32 = 2;
    const TYPE_LOCAL: u32 = 2;
    let fib = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, RESULT_ADDRESS_TYPE)
        .be32(3, OF_DESTINATION);
    vec![("fib", fib), compare(true, &TYPE_LOCAL.to_ne_bytes())]
}

/// Loads a random one of the map's `count` values into register 1.
fn choose(count: usize, map: &Map) -> Encoded {
    const BY_CHANCE: u32 = 1;
    let choose = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, count as u32)
        .be32(3, BY_CHANCE);
    let look_up = Attributes::default()
        .text(1, &map.name)
        .be32(2, REGISTER_1)
        .be32(3, REGISTER_1)
        .be32(4, map.number);
    vec![("numgen", choose), ("lookup", look_up)]
}

fn meta(key: u32) -> (&'static str, Attributes) {
    let attributes = Attributes::default().be32(1, REGISTER_1).be32(2, key);
    ("meta", attributes)
}

fn compare(equal: bool, value: &[u8]) -> (&'static str, Attributes) {
    let attributes = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, u32::from(!equal))
        .nest(3, Attributes::default().bytes(1, value));
    ("cmp", attributes)
}

fn payload(header: u32, offset: u32, bytes: u32) -> (&'static str, Attributes) {
    let attributes = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, header)
        .be32(3, offset)
        .be32(4, bytes);
    ("payload", attributes)
}

/// `register 1 & mask`.
fn mask(mask: &[u8]) -> (&'static str, Attributes) {
    let zero = vec![0; mask.len()];
    let attributes = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, REGISTER_1)
        .be32(3, mask.len() as u32)
        .nest(4, Attributes::default().bytes(1, mask))
        .nest(5, Attributes::default().bytes(1, &zero));
    ("bitwise", attributes)
}

fn immediate(register: u32, value: &[u8]) -> (&'static str, Attributes) {
    let attributes = Attributes::default()
        .be32(1, register)
        .nest(2, Attributes::default().bytes(1, value));
    ("immediate", attributes)
}

const VERDICT_DROP: u32 = 0;
const VERDICT_ACCEPT: u32 = 1;
const VERDICT_JUMP: u32 = -3i32 as u32;
const VERDICT_RETURN: u32 = -5i32 as u32;

fn verdict(code: u32, chain: Option<&str>) -> (&'static str, Attributes) {
    let mut verdict = Attributes::default().be32(1, code);
    if let Some(chain) = chain {
        verdict = verdict.text(2, chain);
    }
    let attributes = Attributes::default()
        .be32(1, REGISTER_VERDICT)
        .nest(2, Attributes::default().nest(2, verdict));
    ("immediate", attributes)
}

fn redirect(family: Family, port_register: Option<u32>) -> (&'static str, Attributes) {
    const TO_DESTINATION: u32 = 1;
    let family = match family {
        Family::V4 => 2,
        Family::V6 => 10,
    };
    let mut attributes = Attributes::default()
        .be32(1, TO_DESTINATION)
        .be32(2, family)
        .be32(3, REGISTER_1);
    if let Some(register) = port_register {
        attributes = attributes.be32(5, register);
    }
    ("nat", attributes)
}

const META_INPUT_NAME: u32 = 6;
const META_OUTPUT_NAME: u32 = 7;

fn interface(key: u32, name: &str, equal: bool) -> Encoded {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(INTERFACE_NAME_BYTES, 0);
    vec![meta(key), compare(equal, &padded)]
}

/// Encodes an address match. `v4` and `v6` are the address's byte offsets in the IP header.
fn address(prefix: &Prefix, v4: u32, v6: u32, equal: bool) -> Encoded {
    const NETWORK_HEADER: u32 = 1;
    let bytes = octets(prefix.address);
    let offset = if bytes.len() == 4 { v4 } else { v6 };
    let kept = prefix_mask(bytes.len(), prefix.length);
    let wanted: Vec<u8> = bytes.iter().zip(&kept).map(|(b, m)| b & m).collect();
    let mut encoded = vec![payload(NETWORK_HEADER, offset, bytes.len() as u32)];
    if kept.iter().any(|byte| *byte != 0xff) {
        encoded.push(mask(&kept));
    }
    encoded.push(compare(equal, &wanted));
    encoded
}

fn prefix_mask(bytes: usize, length: u8) -> Vec<u8> {
    (0..bytes)
        .map(|at| {
            let bits = u32::from(length).saturating_sub(at as u32 * 8).min(8);
            (0xff00u16 >> bits) as u8
        })
        .collect()
}

const CT_STATE: u32 = 0;
const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
const STATE_ESTABLISHED: u32 = 2;
const STATE_RELATED: u32 = 4;
const STATUS_DESTINATION_NAT: u32 = 0x20;

/// Matches if any of `bits` is set in the conntrack field `key`.
fn conntrack(key: u32, bits: u32) -> Encoded {
    let load = Attributes::default().be32(1, REGISTER_1).be32(2, key);
    vec![
        ("ct", load),
        mask(&bits.to_ne_bytes()),
        compare(false, &0u32.to_ne_bytes()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_end_inside_a_byte() {
        assert_eq!(prefix_mask(4, 12), [0xff, 0xf0, 0, 0]);
        assert_eq!(prefix_mask(4, 32), [0xff; 4]);
        assert_eq!(prefix_mask(4, 0), [0; 4]);
    }

    #[test]
    fn an_equal_ruleset_has_an_equal_fingerprint() {
        let one = |port| Ruleset {
            chains: vec![Chain {
                name: "ports".into(),
                base: None,
                rules: vec![vec![Expression::DestinationPort(port), Expression::Accept]],
            }],
        };
        assert_eq!(fingerprint(&one(80)), fingerprint(&one(80)));
        assert_ne!(fingerprint(&one(80)), fingerprint(&one(81)));
    }

    #[test]
    fn large_maps_are_split_into_messages_below_the_length_limit() {
        for (address, has_port) in [("10.0.0.1", false), ("fd00::1", true)] {
            let address: IpAddr = address.parse().unwrap();
            let choice = if has_port {
                Expression::RedirectToAny(vec![(address, 80); 2500])
            } else {
                Expression::LeadToAny(vec![address; 2500])
            };
            let messages = map("skep", &Map::default(), &targets(&choice).unwrap());
            assert_eq!(messages.len(), 1 + 3);
            assert!(messages.iter().all(|m| m.payload.len() < 1 << 16));
        }
    }
}
