//! Encodes a ruleset as the messages of one nf_tables batch. No I/O.
//!
//! Constants and names are from the kernel's `linux/netfilter/nf_tables.h`.

use super::set::{MapRef, Set};
use super::{BaseChain, Chain, ChainType, Expression, Family, Hook, Ruleset, octets};
use crate::kernel::netlink::{Attributes, Message, flag};
use ipnet::IpNet;
use siphasher::sip::SipHasher13;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;

/// The nfnetlink subsystem ID, which is the high byte of the message type.
const NF_TABLES: u16 = 10;
/// Family of our tables: both IP versions (`NFPROTO_INET`).
pub(super) const INET: u8 = 1;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;

const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
pub(super) const GET_CHAIN: u16 = 4;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
pub(super) const GET_RULE: u16 = 7;
const DELETE_RULE: u16 = 8;
pub(super) const NEW_SET: u16 = 9;
pub(super) const GET_SET: u16 = 10;
const DELETE_SET: u16 = 11;
pub(super) const NEW_ELEMENT: u16 = 12;

/// Register for values; the second one starts 16 bytes later.
const REGISTER_1: u32 = 1;
const REGISTER_2: u32 = 2;
/// The second 32-bit word of register 1, which holds the port after an IPv4 address.
const REGISTER_1_WORD_1: u32 = 9;
/// The fifth 32-bit word from the start of register 1, which holds the port after an IPv6 address.
const REGISTER_1_WORD_4: u32 = 12;
/// The register that holds a verdict.
const REGISTER_VERDICT: u32 = 0;

/// The base of an offset into the IP header.
const NETWORK_HEADER: u32 = 1;

/// `IFNAMSIZ`: names are compared with their padding.
const INTERFACE_NAME_BYTES: usize = 16;

/// The name prefix of the empty marker chain that identifies a table's content.
const MARKER_PREFIX: &str = "content-";

/// Returns the name of the marker chain for this ruleset. The name ends with the number of rules
/// and jumps. Comparing that with the kernel's count detects removed rules, since the marker itself
/// would remain.
pub(super) fn fingerprint(ruleset: &Ruleset) -> String {
    // A fixed algorithm, so that an upgraded agent recognises the installed tables.
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    ruleset.hash(&mut hasher);
    let rules = || ruleset.chains.iter().flat_map(|chain| &chain.rules);
    let steps = rules().flatten();
    let jumps = steps.filter(|step| matches!(step, Expression::Jump(_)));
    let uses = rules().count() + jumps.count();
    format!("{MARKER_PREFIX}{:016x}-{uses}", hasher.finish())
}

/// Returns the messages that fill a table that has no rules. Existing chains and maps are reused.
/// Map names include the `fingerprint`, so the same name always has the same elements.
pub(super) fn content_messages(table: &str, fingerprint: &str, ruleset: &Ruleset) -> Vec<Message> {
    let marker = Chain {
        name: fingerprint.to_owned(),
        base: None,
        rules: Vec::new(),
    };
    let chains = || ruleset.chains.iter().chain([&marker]);
    let mut messages: Vec<Message> = chains().map(|item| chain_message(table, item)).collect();
    let mut maps = 0;
    for chain in chains() {
        for expressions in &chain.rules {
            let mut item = MapRef::default();
            for expression in expressions {
                if let Some(set) = Set::of(expression) {
                    maps += 1;
                    item = MapRef {
                        name: format!("{fingerprint}-{maps}"),
                        id: maps,
                    };
                    messages.extend(set.messages(table, &item));
                }
            }
            messages.push(rule_message(table, &chain.name, expressions, &item));
        }
    }
    messages
}

/// The chains and maps to delete from a table.
#[derive(Debug, Default)]
pub(super) struct StaleObjects {
    pub(super) chains: Vec<String>,
    pub(super) maps: Vec<String>,
}

/// Returns the batch that updates a table in place. A packet in flight sees either a chain's old
/// rules or its new ones. Remaining chains are not re-registered on their hooks, because a packet
/// could then miss both the old and the new chain.
pub(super) fn update_batch(name: &str, stale: &StaleObjects, content: &[Message]) -> Vec<Message> {
    let in_table = || Attributes::default().text(1, name);
    let remove = |kind, attributes| message(kind, 0, INET, attributes);
    let mut batch = vec![
        batch_begin(),
        table_message(name, NEW_TABLE),
        remove(DELETE_RULE, in_table()),
    ];
    let chains = stale.chains.iter();
    batch.extend(chains.map(|chain| remove(DELETE_CHAIN, in_table().text(3, chain))));
    let maps = stale.maps.iter();
    batch.extend(maps.map(|map| remove(DELETE_SET, in_table().text(2, map))));
    batch.extend_from_slice(content);
    batch.push(batch_end());
    batch
}

/// Returns the batch that deletes and recreates a table.
pub(super) fn replace_batch(name: &str, content: &[Message]) -> Vec<Message> {
    // Add before delete: deleting a table that is not there is an error.
    let mut batch = vec![
        batch_begin(),
        table_message(name, NEW_TABLE),
        table_message(name, DELETE_TABLE),
    ];
    batch.push(table_message(name, NEW_TABLE));
    batch.extend_from_slice(content);
    batch.push(batch_end());
    batch
}

/// Returns the batch that only adds to a table.
pub(super) fn add_batch(content: &[Message]) -> Vec<Message> {
    let mut batch = vec![batch_begin()];
    batch.extend_from_slice(content);
    batch.push(batch_end());
    batch
}

/// Returns the batch that deletes a table. It succeeds even if the table does not exist.
pub(super) fn delete_batch(name: &str) -> Vec<Message> {
    vec![
        batch_begin(),
        table_message(name, NEW_TABLE),
        table_message(name, DELETE_TABLE),
        batch_end(),
    ]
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

fn batch_delimiter(kind: u16) -> Message {
    let subsystem = NF_TABLES.to_be_bytes();
    Message {
        kind,
        flags: 0,
        payload: vec![0, 0, subsystem[0], subsystem[1]],
    }
}

fn batch_begin() -> Message {
    batch_delimiter(BATCH_BEGIN)
}

fn batch_end() -> Message {
    batch_delimiter(BATCH_END)
}

fn table_message(name: &str, kind: u16) -> Message {
    let attributes = Attributes::default().text(1, name);
    message(kind, flag::CREATE, INET, attributes)
}

fn chain_message(table: &str, chain: &Chain) -> Message {
    let mut attributes = Attributes::default().text(1, table).text(3, &chain.name);
    if let Some(BaseChain {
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

fn rule_message(table: &str, chain: &str, expressions: &[Expression], map: &MapRef) -> Message {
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

type Encoded = Vec<(&'static str, Attributes)>;

/// Encodes one expression. `map` names its set or map, if it has one.
fn encode(expression: &Expression, map: &MapRef) -> Encoded {
    match expression {
        Expression::Family(family) => match_family(*family),
        Expression::Source(prefix) => match_address(prefix, 12, 8, true),
        Expression::SourceNot(prefix) => match_address(prefix, 12, 8, false),
        Expression::Destination(prefix) => match_address(prefix, 16, 24, true),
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
        Expression::InputIs(name) => match_interface(META_INPUT_NAME, name, true),
        Expression::InputIsNot(name) => match_interface(META_INPUT_NAME, name, false),
        Expression::OutputIs(name) => match_interface(META_OUTPUT_NAME, name, true),
        Expression::OutputIsNot(name) => match_interface(META_OUTPUT_NAME, name, false),
        Expression::ToLocal => to_local(),
        Expression::Established => match_conntrack(CT_STATE, STATE_ESTABLISHED | STATE_RELATED),
        Expression::Dnated => match_conntrack(CT_STATUS, STATUS_DESTINATION_NAT),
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
        Expression::DnatTo(address, port) => vec![
            immediate(REGISTER_1, &octets(*address)),
            immediate(REGISTER_2, &port.to_be_bytes()),
            dnat(Family::of(*address), Some(REGISTER_2)),
        ],
        Expression::DnatToAny(targets) => dnat_to_any(targets, map),
        Expression::DnatAddress(address) => vec![
            immediate(REGISTER_1, &octets(*address)),
            dnat(Family::of(*address), None),
        ],
        Expression::DnatAddressAny(addresses) => dnat_address_any(addresses, map),
        Expression::RejectReset => vec![("reject", Attributes::default().be32(1, 1))],
        Expression::RejectUnreachable => reject_unreachable(),
        Expression::Masquerade => vec![("masq", Attributes::default())],
        Expression::SnatAddress(address) => snat(*address),
        Expression::IsReply => vec![conntrack(CT_DIRECTION), compare(true, &[DIRECTION_REPLY])],
        Expression::FlowHasMark(bits) => match_conntrack(CT_MARK, *bits),
        Expression::MarkFlow(bits) => mark_flow(*bits),
        Expression::SetMark(bits) => change_mark(*bits, *bits),
        Expression::ClearMark(bits) => change_mark(*bits, 0),
        Expression::Count => vec![("counter", Attributes::default())],
        Expression::DestinationIn(addresses) => {
            let is_v4 = addresses.iter().all(IpAddr::is_ipv4);
            vec![load_destination(is_v4), ("lookup", lookup(map))]
        }
        Expression::DnatByDestination(pairs) => {
            let is_v4 = pairs.iter().all(|(destination, _)| destination.is_ipv4());
            let family = if is_v4 { Family::V4 } else { Family::V6 };
            vec![load_destination(is_v4), translate(map), dnat(family, None)]
        }
    }
}

/// Loads the destination address into register 1.
fn load_destination(is_v4: bool) -> (&'static str, Attributes) {
    if is_v4 {
        payload(NETWORK_HEADER, 16, 4)
    } else {
        payload(NETWORK_HEADER, 24, 16)
    }
}

/// Returns the attributes that look register 1 up in a set or a map. A miss ends the rule.
fn lookup(map: &MapRef) -> Attributes {
    Attributes::default()
        .text(1, &map.name)
        .be32(2, REGISTER_1)
        .be32(4, map.id)
}

/// Replaces register 1 by its value in the map.
fn translate(map: &MapRef) -> (&'static str, Attributes) {
    ("lookup", lookup(map).be32(3, REGISTER_1))
}

fn match_family(family: Family) -> Encoded {
    const META_NFPROTO: u32 = 15;
    vec![meta(META_NFPROTO), compare(true, &[nfproto(family)])]
}

fn nfproto(family: Family) -> u8 {
    match family {
        Family::V4 => 2,
        Family::V6 => 10,
    }
}

fn snat(address: IpAddr) -> Encoded {
    const NFT_NAT_SNAT: u32 = 0;
    let nat = Attributes::default()
        .be32(1, NFT_NAT_SNAT)
        .be32(2, nfproto(Family::of(address)).into())
        .be32(3, REGISTER_1);
    vec![immediate(REGISTER_1, &octets(address)), ("nat", nat)]
}

fn mark_flow(bits: u32) -> Encoded {
    let change = bitwise(&(!bits).to_ne_bytes(), &bits.to_ne_bytes());
    let store = Attributes::default().be32(2, CT_MARK).be32(4, REGISTER_1);
    vec![conntrack(CT_MARK), change, ("ct", store)]
}

/// Gives these `bits` of the packet's mark the `value`.
fn change_mark(bits: u32, value: u32) -> Encoded {
    let change = bitwise(&(!bits).to_ne_bytes(), &value.to_ne_bytes());
    let store = Attributes::default().be32(2, META_MARK).be32(3, REGISTER_1);
    vec![meta(META_MARK), change, ("meta", store)]
}

/// Loads the conntrack field `key` into register 1.
fn conntrack(key: u32) -> (&'static str, Attributes) {
    ("ct", Attributes::default().be32(1, REGISTER_1).be32(2, key))
}

/// Encodes DNAT to the address and port of a random target.
fn dnat_to_any(targets: &[(IpAddr, u16)], map: &MapRef) -> Encoded {
    let is_v4 = targets.iter().all(|(address, _)| address.is_ipv4());
    let (family, port_at) = if is_v4 {
        (Family::V4, REGISTER_1_WORD_1)
    } else {
        (Family::V6, REGISTER_1_WORD_4)
    };
    let mut encoded = pick_random(targets.len(), map);
    encoded.push(dnat(family, Some(port_at)));
    encoded
}

/// Encodes DNAT to one of the addresses, chosen at random.
fn dnat_address_any(addresses: &[IpAddr], map: &MapRef) -> Encoded {
    let is_v4 = addresses.iter().all(IpAddr::is_ipv4);
    let mut encoded = pick_random(addresses.len(), map);
    encoded.push(dnat(if is_v4 { Family::V4 } else { Family::V6 }, None));
    encoded
}

fn reject_unreachable() -> Encoded {
    const NFT_REJECT_ICMPX_UNREACH: u32 = 2;
    const PORT_UNREACHABLE: u8 = 1;
    let reject = Attributes::default()
        .be32(1, NFT_REJECT_ICMPX_UNREACH)
        .bytes(2, &[PORT_UNREACHABLE]);
    vec![("reject", reject)]
}

/// Copies the conntrack mark to the packet. The rule does not match if the flow has no mark.
fn restore_mark() -> Encoded {
    let set = Attributes::default().be32(2, META_MARK).be32(3, REGISTER_1);
    vec![
        conntrack(CT_MARK),
        compare(false, &0u32.to_ne_bytes()),
        ("meta", set),
    ]
}

fn to_local() -> Encoded {
    const RESULT_ADDRESS_TYPE: u32 = 3;
    const NFTA_FIB_F_DADDR: u32 = 2;
    const RTN_LOCAL: u32 = 2;
    let fib = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, RESULT_ADDRESS_TYPE)
        .be32(3, NFTA_FIB_F_DADDR);
    vec![("fib", fib), compare(true, &RTN_LOCAL.to_ne_bytes())]
}

/// Loads a random one of the map's `count` values into register 1.
fn pick_random(count: usize, map: &MapRef) -> Encoded {
    const NFT_NG_RANDOM: u32 = 1;
    let numgen = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, count as u32)
        .be32(3, NFT_NG_RANDOM);
    vec![("numgen", numgen), translate(map)]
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
    bitwise(mask, &vec![0; mask.len()])
}

/// `register 1 & mask ^ xor`.
fn bitwise(mask: &[u8], xor: &[u8]) -> (&'static str, Attributes) {
    let attributes = Attributes::default()
        .be32(1, REGISTER_1)
        .be32(2, REGISTER_1)
        .be32(3, mask.len() as u32)
        .nest(4, Attributes::default().bytes(1, mask))
        .nest(5, Attributes::default().bytes(1, xor));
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

fn dnat(family: Family, port_register: Option<u32>) -> (&'static str, Attributes) {
    const NFT_NAT_DNAT: u32 = 1;
    let mut attributes = Attributes::default()
        .be32(1, NFT_NAT_DNAT)
        .be32(2, nfproto(family).into())
        .be32(3, REGISTER_1);
    if let Some(register) = port_register {
        attributes = attributes.be32(5, register);
    }
    ("nat", attributes)
}

const META_MARK: u32 = 3;
const META_INPUT_NAME: u32 = 6;
const META_OUTPUT_NAME: u32 = 7;

fn match_interface(key: u32, name: &str, equal: bool) -> Encoded {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(INTERFACE_NAME_BYTES, 0);
    vec![meta(key), compare(equal, &padded)]
}

/// Encodes an address match. `v4` and `v6` are the address's byte offsets in the IP header.
fn match_address(prefix: &IpNet, v4: u32, v6: u32, equal: bool) -> Encoded {
    let expected = octets(prefix.network());
    let netmask = octets(prefix.netmask());
    let offset = if prefix.addr().is_ipv4() { v4 } else { v6 };
    let mut encoded = vec![payload(NETWORK_HEADER, offset, expected.len() as u32)];
    if netmask.iter().any(|byte| *byte != 0xff) {
        encoded.push(mask(&netmask));
    }
    encoded.push(compare(equal, &expected));
    encoded
}

const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
const DIRECTION_REPLY: u8 = 1;
const STATE_ESTABLISHED: u32 = 2;
const STATE_RELATED: u32 = 4;
const STATUS_DESTINATION_NAT: u32 = 0x20;

/// Matches if any of `bits` is set in the conntrack field `key`.
fn match_conntrack(key: u32, bits: u32) -> Encoded {
    vec![
        conntrack(key),
        mask(&bits.to_ne_bytes()),
        compare(false, &0u32.to_ne_bytes()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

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

    /// A different value makes an upgraded agent replace every table. `Hash` writes lengths and
    /// discriminants as native words, so the value is specific to the word size and byte order.
    #[test]
    #[cfg(all(target_pointer_width = "64", target_endian = "little"))]
    fn the_fingerprint_is_the_same_in_every_release() {
        let rule = vec![
            Expression::Source("10.0.0.0/8".parse().unwrap()),
            Expression::Destination("fd00::/64".parse().unwrap()),
            Expression::DestinationPort(80),
            Expression::Accept,
        ];
        let chains = vec![Chain {
            name: "ports".into(),
            base: None,
            rules: vec![rule],
        }];
        assert_eq!(
            fingerprint(&Ruleset { chains }),
            "content-3b613703d3dbc59d-1"
        );
    }
}
