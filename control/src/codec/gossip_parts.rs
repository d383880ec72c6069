//! The parts of a node's gossip record. Each is replaced by itself, and a node passes on those that
//! it cannot read.

use super::{decode, encode, split};
use crate::wire::{Body, Endpoint};
use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::BTreeMap;

/// Identifies a part by its kind and by an ID within that kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PartKey {
    pub(crate) kind: u8,
    pub(crate) id: String,
}

/// The kinds of parts. Add a new kind for new data, and never change an existing one.
pub(crate) const DESCRIPTION: u8 = 0;
pub(crate) const LOAD: u8 = 1;
pub(crate) const ENDPOINT: u8 = 2;
pub(crate) const IMAGES: u8 = 3;
pub(crate) const DATA_PATH: u8 = 4;
pub(crate) const ADDRESSES: u8 = 5;
pub(crate) const LACKS_VXLAN: u8 = 6;
pub(crate) const NAMES: u8 = 7;
pub(crate) const MAX_LOG_VERSION: u8 = 10;
pub(crate) const REQUIRED_LOG_VERSION: u8 = 11;
pub(crate) const RESTARTING: u8 = 12;
pub(crate) const LINK_MTU: u8 = 13;
pub(crate) const LISTENERS: u8 = 14;
pub(crate) const MANAGERS: u8 = 15;
pub(crate) const LISTING_STAMP: u8 = 16;
pub(crate) const FLOATING_CLAIMS: u8 = 20;
pub(crate) const MACHINE_FAULTS: u8 = 21;
pub(crate) const OUT_OF_REACH: u8 = 22;
pub(crate) const AGENT_FAULTS: u8 = 23;
pub(crate) const PAST_TRIAL: u8 = 24;
#[cfg(feature = "next")]
pub(crate) const NEXT: u8 = 200;

/// The parts of a body, each encoded with postcard.
pub(crate) type Parts = BTreeMap<PartKey, Vec<u8>>;

/// A borrowed view of encoded [`Parts`].
pub(crate) type PartsView<'a> = Vec<((u8, &'a str), &'a [u8])>;

/// Encodes a body. A part that has its default is left out, unless every version expects it.
pub(crate) fn encode_body(body: &Body) -> Parts {
    let mut parts = Parts::new();
    let mut put = |kind, id: &str, bytes| {
        let id = id.to_owned();
        parts.insert(PartKey { kind, id }, bytes);
    };
    let condition = &body.condition;
    put(DESCRIPTION, "", encode(&body.description));
    put(LOAD, "", encode(&condition.load));
    put(IMAGES, "", encode(&condition.images));
    let claims = &body.floating_claims;
    let optional = [
        (DATA_PATH, condition.data_path.as_ref().map(encode)),
        (LACKS_VXLAN, condition.lacks_vxlan.then(Vec::new)),
        (LINK_MTU, condition.link_mtu.as_ref().map(encode)),
        (LISTENERS, unless_default(&condition.listeners)),
        (ADDRESSES, unless_default(&body.addresses)),
        (MAX_LOG_VERSION, unless_default(&body.reads)),
        (REQUIRED_LOG_VERSION, unless_default(&body.lacks)),
        (RESTARTING, body.is_back_soon.then(Vec::new)),
        (MANAGERS, unless_default(&body.managers)),
        (LISTING_STAMP, body.listing_stamp.as_ref().map(encode)),
        (
            FLOATING_CLAIMS,
            (!claims.is_empty()).then(|| claims.clone()),
        ),
        (MACHINE_FAULTS, unless_default(&body.machine_faults)),
        (OUT_OF_REACH, unless_default(&body.out_of_reach)),
        (AGENT_FAULTS, unless_default(&body.agent_faults)),
        (PAST_TRIAL, body.is_past_trial.then(Vec::new)),
    ];
    for (kind, bytes) in optional {
        if let Some(bytes) = bytes {
            put(kind, "", bytes);
        }
    }
    for names in &body.names {
        let id = format!("{} {}", names.network, names.container);
        put(NAMES, &id, encode(names));
    }
    for (id, endpoint) in &body.endpoints {
        let mut bytes = encode(endpoint);
        bytes.extend(unless_default(&endpoint.exposed_ports).unwrap_or_default());
        put(ENDPOINT, id.as_str(), bytes);
    }
    #[cfg(feature = "next")]
    put(NEXT, "", encode("of the next version"));
    parts
}

fn unless_default<T: Serialize + Default + PartialEq>(value: &T) -> Option<Vec<u8>> {
    (*value != T::default()).then(|| encode(value))
}

/// Decodes the parts that this build understands, and skips unknown or undecodable ones.
pub(crate) fn decode_body(parts: PartsView<'_>) -> Body {
    let mut body = Body::default();
    for ((kind, id), bytes) in parts {
        match kind {
            DESCRIPTION => body.description = decode(bytes).unwrap_or_default(),
            LOAD => body.condition.load = decode(bytes).unwrap_or_default(),
            IMAGES => body.condition.images = decode(bytes).unwrap_or_default(),
            DATA_PATH => body.condition.data_path = decode(bytes).ok(),
            LACKS_VXLAN => body.condition.lacks_vxlan = true,
            LINK_MTU => body.condition.link_mtu = decode(bytes).ok(),
            LISTENERS => body.condition.listeners = decode(bytes).unwrap_or_default(),
            ADDRESSES => body.addresses = decode(bytes).unwrap_or_default(),
            NAMES => body.names.extend(decode::<ContainerNames>(bytes).ok()),
            RESTARTING => body.is_back_soon = true,
            MAX_LOG_VERSION => body.reads = decode(bytes).unwrap_or_default(),
            REQUIRED_LOG_VERSION => body.lacks = decode(bytes).unwrap_or_default(),
            MANAGERS => body.managers = decode(bytes).unwrap_or_default(),
            LISTING_STAMP => body.listing_stamp = decode(bytes).ok(),
            FLOATING_CLAIMS => body.floating_claims = bytes.to_vec(),
            MACHINE_FAULTS => body.machine_faults = decode(bytes).unwrap_or_default(),
            OUT_OF_REACH => body.out_of_reach = decode(bytes).unwrap_or_default(),
            AGENT_FAULTS => body.agent_faults = decode(bytes).unwrap_or_default(),
            PAST_TRIAL => body.is_past_trial = true,
            ENDPOINT => {
                if let Ok((mut endpoint, rest)) = split::<Endpoint>(bytes) {
                    endpoint.exposed_ports = decode(rest).unwrap_or_default();
                    body.endpoints.insert(id.into(), endpoint);
                }
            }
            _ => {}
        }
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exposed_ports_follow_the_endpoint_and_cost_nothing_if_there_are_none() {
        let exposing = Endpoint {
            exposed_ports: vec![80],
            ..Endpoint::default()
        };
        let body = Body {
            endpoints: [("a1".into(), exposing), ("a2".into(), Endpoint::default())].into(),
            listing_stamp: Some(0),
            managers: vec!["m".into()],
            out_of_reach: vec!["n".into()],
            floating_claims: vec![1],
            ..Body::default()
        };
        let parts = encode_body(&body);
        let part = |kind, id: &str| {
            let id = id.to_owned();
            parts[&PartKey { kind, id }].clone()
        };
        let plain = encode(&Endpoint::default());
        assert_eq!(part(2, "a2"), plain);
        assert_eq!(part(2, "a1"), [plain, vec![1, 80]].concat());
        assert_eq!(part(15, ""), b"\x01\x01m");
        assert_eq!(part(16, ""), [0]);
        assert_eq!(part(20, ""), [1]);
        assert_eq!(part(22, ""), b"\x01\x01n");
        assert_eq!(decode_body(decode(&encode(&parts)).unwrap()), body);
    }
}
