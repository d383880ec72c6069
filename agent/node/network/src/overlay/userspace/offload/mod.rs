//! The work that a TAP device with offloads leaves to its reader and accepts from its writer. No
//! I/O.
//!
//! A *packet* is what one system call transfers: a virtio-net header, then either one frame or up
//! to 64 kB of a TCP stream behind one set of headers. Other nodes only see ordinary frames.
//!
//! Invariant: no input is trusted. A container with a raw socket chooses the virtio-net header too.

mod merge;
mod split;
mod tcp;

pub(crate) use merge::merge;
pub(crate) use split::split;

/// The size of the kernel's `struct virtio_net_hdr`.
pub(super) const HEADER_BYTES: usize = 10;
/// The header of a packet that is one complete frame.
pub(super) const PLAIN_HEADER: [u8; HEADER_BYTES] = [0; HEADER_BYTES];

const FLAG_NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCP_V4: u8 = 1;
const GSO_TCP_V6: u8 = 4;

/// A virtio-net header. A TAP device uses the CPU's byte order.
#[derive(Clone, Copy, Debug)]
struct VirtioHeader {
    /// The checksum field holds only the sum of the pseudo-header.
    needs_checksum: bool,
    gso_type: u8,
    /// The size of the frame's headers. Only a hint.
    headers_size: u16,
    /// The payload size of every segment but the last.
    segment_size: u16,
    /// Where in the frame the checksummed bytes start.
    checksum_start: u16,
    /// The position of the checksum field, from `checksum_start`.
    checksum_offset: u16,
}

impl VirtioHeader {
    fn decode(bytes: &[u8; HEADER_BYTES]) -> Self {
        let field = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
        Self {
            needs_checksum: bytes[0] & FLAG_NEEDS_CHECKSUM != 0,
            gso_type: bytes[1],
            headers_size: field(2),
            segment_size: field(4),
            checksum_start: field(6),
            checksum_offset: field(8),
        }
    }

    fn encode(self) -> [u8; HEADER_BYTES] {
        let flags = u8::from(self.needs_checksum) * FLAG_NEEDS_CHECKSUM;
        let [a, b] = self.headers_size.to_ne_bytes();
        let [c, d] = self.segment_size.to_ne_bytes();
        let [e, f] = self.checksum_start.to_ne_bytes();
        let [g, h] = self.checksum_offset.to_ne_bytes();
        [flags, self.gso_type, a, b, c, d, e, f, g, h]
    }
}

/// Splits any bytes as a packet, and merges the result. Panics unless splitting the merged packets
/// yields as many frames of the same sizes.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn check_round_trip(packet: &[u8]) {
    let frames = frames_of(packet).unwrap_or_else(|| vec![packet.to_vec()]);
    let packets = packets_of(&frames);
    let again = packets.iter().flat_map(|it| frames_of(it).expect("valid"));
    assert!(again.map(|it| it.len()).eq(frames.iter().map(Vec::len)));
}

#[cfg(any(test, feature = "fuzz"))]
fn frames_of(packet: &[u8]) -> Option<Vec<Vec<u8>>> {
    split(&mut packet.to_vec(), |frames| {
        frames.iter().map(|parts| parts.concat()).collect()
    })
}

#[cfg(any(test, feature = "fuzz"))]
fn packets_of(frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let frames: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
    let mut packets = Vec::new();
    merge(&frames, |_, parts| {
        packets.push(parts.iter().flat_map(|part| part.to_vec()).collect());
    });
    packets
}

#[cfg(test)]
mod tests;
