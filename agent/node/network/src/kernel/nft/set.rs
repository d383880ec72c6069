//! Encodes the sets and maps in which rules look addresses up. No I/O.
//!
//! An element costs the kernel a tenth of a rule when a table is written, and nothing per packet.

use super::encode::{INET, NEW_ELEMENT, NEW_SET, message};
use super::{Expression, octets};
use crate::kernel::netlink::{Attributes, Message, flag};
use std::net::IpAddr;

/// The maximum number of elements per message. Attribute lengths are 16 bits, and an element with
/// two IPv6 addresses takes 52 bytes.
const ELEMENTS_MAX: usize = 1000;
/// `NFT_SET_MAP`: the elements have values.
const FLAG_MAP: u32 = 8;

/// The name of a set or a map, and its ID within the batch.
#[derive(Debug, Default)]
pub(super) struct MapRef {
    pub(super) name: String,
    pub(super) id: u32,
}

/// The type of a key or a value. The kernel only stores its number, for `nft list`.
#[derive(Clone, Copy)]
struct DataType {
    number: u32,
    bytes: u32,
}

impl DataType {
    const INTEGER: Self = Self {
        number: 4,
        bytes: 4,
    };
    const PORT: Self = Self {
        number: 13,
        bytes: 4,
    };

    fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self {
                number: 7,
                bytes: 4,
            },
            IpAddr::V6(_) => Self {
                number: 8,
                bytes: 16,
            },
        }
    }

    fn followed_by(self, next: Self) -> Self {
        Self {
            number: self.number << 6 | next.number,
            bytes: self.bytes + next.bytes,
        }
    }
}

struct Element {
    key: Vec<u8>,
    /// It is empty unless the set is a map.
    value: Vec<u8>,
}

/// A set, or with a `value_type` a map.
pub(super) struct Set {
    key_type: DataType,
    value_type: Option<DataType>,
    elements: Vec<Element>,
}

impl Set {
    /// Returns the set that an expression needs, if any.
    pub(super) fn of(expression: &Expression) -> Option<Self> {
        match expression {
            Expression::DnatToAny(targets) => {
                let (address, _) = targets.first()?;
                let values = targets.iter().map(|(address, port)| {
                    [&octets(*address)[..], &port.to_be_bytes(), &[0, 0]].concat()
                });
                let value_type = DataType::of(*address).followed_by(DataType::PORT);
                Some(Self::numbered(value_type, values))
            }
            Expression::DnatAddressAny(addresses) => {
                let values = addresses.iter().copied().map(octets);
                Some(Self::numbered(DataType::of(*addresses.first()?), values))
            }
            Expression::DestinationIn(addresses) => {
                let elements = addresses.iter().map(|address| Element {
                    key: octets(*address),
                    value: Vec::new(),
                });
                Some(Self {
                    key_type: DataType::of(*addresses.first()?),
                    value_type: None,
                    elements: elements.collect(),
                })
            }
            Expression::DnatByDestination(pairs) => {
                let (first, _) = pairs.first()?;
                let elements = pairs.iter().map(|(destination, target)| Element {
                    key: octets(*destination),
                    value: octets(*target),
                });
                Some(Self {
                    key_type: DataType::of(*first),
                    value_type: Some(DataType::of(*first)),
                    elements: elements.collect(),
                })
            }
            _ => None,
        }
    }

    /// Returns a map from 0, 1 and so on to the values.
    fn numbered(value_type: DataType, values: impl Iterator<Item = Vec<u8>>) -> Self {
        // `numgen` produces keys in native byte order.
        let elements = (0_u32..).zip(values).map(|(number, value)| Element {
            key: number.to_ne_bytes().to_vec(),
            value,
        });
        Self {
            key_type: DataType::INTEGER,
            value_type: Some(value_type),
            elements: elements.collect(),
        }
    }

    /// Returns the messages that create the set and fill it.
    pub(super) fn messages(&self, table: &str, map: &MapRef) -> Vec<Message> {
        let named = || Attributes::default().text(1, table).text(2, &map.name);
        let mut set = named()
            .be32(4, self.key_type.number)
            .be32(5, self.key_type.bytes)
            .be32(10, map.id);
        if let Some(DataType { number, bytes }) = self.value_type {
            set = set.be32(3, FLAG_MAP).be32(6, number).be32(7, bytes);
        }
        let mut messages = vec![message(NEW_SET, flag::CREATE, INET, set)];
        for chunk in self.elements.chunks(ELEMENTS_MAX) {
            let mut list = Attributes::default();
            for Element { key, value } in chunk {
                let mut element =
                    Attributes::default().nest(1, Attributes::default().bytes(1, key));
                if self.value_type.is_some() {
                    element = element.nest(2, Attributes::default().bytes(1, value));
                }
                list = list.nest(1, element);
            }
            let elements = named().nest(3, list).be32(4, map.id);
            messages.push(message(NEW_ELEMENT, flag::CREATE, INET, elements));
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_sets_are_split_into_messages_below_the_length_limit() {
        let address: IpAddr = "fd00::1".parse().unwrap();
        for expression in [
            Expression::DnatToAny(vec![(address, 80); 2500]),
            Expression::DnatAddressAny(vec![address; 2500]),
            Expression::DestinationIn(vec![address; 2500]),
            Expression::DnatByDestination(vec![(address, address); 2500]),
        ] {
            let set = Set::of(&expression).unwrap();
            let messages = set.messages("skep", &MapRef::default());
            assert_eq!(messages.len(), 1 + 3);
            assert!(
                messages
                    .iter()
                    .all(|message| message.payload.len() < 1 << 16)
            );
        }
    }
}
