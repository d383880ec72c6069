//! Locates and edits the IP and TCP headers of an Ethernet frame.

use crate::overlay::userspace::checksum::Checksum;

/// Maximum bytes before the TCP payload: VLAN tags and the longest IPv4 and TCP options fit, and so
/// do common IPv6 extension headers.
const HEADERS_MAX: usize = 256;

const ETHERTYPE_AT: usize = 12;
const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ETHERTYPES_VLAN: [u16; 2] = [0x8100, 0x88a8];
const VLAN_TAG_BYTES: usize = 4;
const PROTOCOL_TCP: u8 = 6;

// Header sizes without options, and the positions of fields in their header.
pub(super) const IPV4_BYTES: usize = 20;
pub(super) const IPV4_LENGTH: usize = 2;
pub(super) const IPV4_ID: usize = 4;
pub(super) const IPV4_FRAGMENT: usize = 6;
const IPV4_PROTOCOL: usize = 9;
pub(super) const IPV4_CHECKSUM: usize = 10;
pub(super) const IPV4_ADDRESSES: usize = 12;
const IPV6_BYTES: usize = 40;
pub(super) const IPV6_LENGTH: usize = 4;
pub(super) const IPV6_NEXT_HEADER: usize = 6;
const IPV6_ADDRESSES: usize = 8;
const TCP_BYTES: usize = 20;
pub(super) const TCP_SEQUENCE: usize = 4;
pub(super) const TCP_ACKNOWLEDGED: usize = 8;
const TCP_DATA_OFFSET: usize = 12;
pub(super) const TCP_FLAGS: usize = 13;
pub(super) const TCP_WINDOW: usize = 14;
pub(super) const TCP_CHECKSUM: usize = 16;
pub(super) const TCP_URGENT: usize = 18;

pub(super) const FIN: u8 = 0x01;
pub(super) const PSH: u8 = 0x08;
pub(super) const ACK: u8 = 0x10;
pub(super) const CWR: u8 = 0x80;

/// Where a frame's headers and its payload start. The methods need a frame of at least `payload`
/// bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct TcpLayout {
    pub(super) is_v6: bool,
    pub(super) ip: usize,
    pub(super) tcp: usize,
    pub(super) payload: usize,
}

impl TcpLayout {
    /// Returns `None` unless the frame has complete IP and TCP headers. With IPv6 extension
    /// headers, the caller must supply the position of the TCP header.
    pub(super) fn parse(frame: &[u8], tcp_hint: Option<usize>) -> Option<Self> {
        let headers = frame.get(..HEADERS_MAX).unwrap_or(frame);
        let ethertype = |at: usize| Some(u16::from_be_bytes(*headers.get(at..)?.first_chunk()?));
        let mut at = ETHERTYPE_AT;
        while ETHERTYPES_VLAN.contains(&ethertype(at)?) {
            at += VLAN_TAG_BYTES;
        }
        let ip = at + 2;
        let first: &[u8; IPV4_BYTES] = headers.get(ip..)?.first_chunk()?;
        let (is_v6, tcp) = match (ethertype(at)?, first[0]) {
            (ETHERTYPE_IPV4, 0x45..=0x4f) if first[IPV4_PROTOCOL] == PROTOCOL_TCP => {
                (false, ip + usize::from(first[0] & 0xf) * 4)
            }
            (ETHERTYPE_IPV6, 0x60..=0x6f) => match first[IPV6_NEXT_HEADER] {
                PROTOCOL_TCP => (true, ip + IPV6_BYTES),
                _ => (true, tcp_hint.filter(|tcp| *tcp > ip + IPV6_BYTES)?),
            },
            _ => return None,
        };
        let payload = tcp + usize::from(headers.get(tcp + TCP_DATA_OFFSET)? >> 4) * 4;
        (tcp + TCP_BYTES <= payload && payload <= headers.len()).then_some(Self {
            is_v6,
            ip,
            tcp,
            payload,
        })
    }

    /// Returns the sum of the pseudo-header, without its length.
    pub(super) fn address_sum(self, frame: &[u8]) -> Checksum {
        let addresses = if self.is_v6 {
            self.ip + IPV6_ADDRESSES..self.ip + IPV6_BYTES
        } else {
            self.ip + IPV4_ADDRESSES..self.ip + IPV4_BYTES
        };
        Checksum::of(&frame[addresses]).with_field(PROTOCOL_TCP.into())
    }

    /// Returns the position of the IP length field, and its value in a frame of `size` bytes.
    pub(super) fn ip_length(self, size: usize) -> (usize, usize) {
        if self.is_v6 {
            (self.ip + IPV6_LENGTH, size - self.ip - IPV6_BYTES)
        } else {
            (self.ip + IPV4_LENGTH, size - self.ip)
        }
    }

    /// Sets the IP length for a frame of `size` bytes, and the IPv4 header's checksum.
    pub(super) fn finish_ip_header(self, headers: &mut [u8], size: usize) {
        let (at, length) = self.ip_length(size);
        set_field(headers, at, length as u16);
        if !self.is_v6 {
            set_field(headers, self.ip + IPV4_CHECKSUM, 0);
            let checksum = Checksum::of(&headers[self.ip..self.tcp]).finish();
            set_field(headers, self.ip + IPV4_CHECKSUM, checksum);
        }
    }

    pub(super) fn sequence(self, frame: &[u8]) -> u32 {
        let at = self.tcp + TCP_SEQUENCE;
        (u32::from(field(frame, at)) << 16) | u32::from(field(frame, at + 2))
    }

    pub(super) fn set_sequence(self, headers: &mut [u8], sequence: u32) {
        let at = self.tcp + TCP_SEQUENCE;
        set_field(headers, at, (sequence >> 16) as u16);
        set_field(headers, at + 2, sequence as u16);
    }
}

/// Reads a 16-bit field.
pub(super) fn field(frame: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

pub(super) fn set_field(frame: &mut [u8], at: usize, value: u16) {
    [frame[at], frame[at + 1]] = value.to_be_bytes();
}
