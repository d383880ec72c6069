//! Encodes overlay Ethernet frames as QUIC datagrams, for when VXLAN is unavailable or the
//! traffic must be encrypted.
//!
//! ```text
//!   whole     1 | VNI, 3 bytes | frame
//!   fragment  2 | VNI, 3 bytes | frame number, 2 | index, 1 | last index, 1 | bytes
//! ```
//!
//! Numbers are big-endian. The format version is that of the connection.
//!
//! Invariants: a frame is decoded exactly as it was written, or not at all. A sender can
//! make the reader buffer at most [`PARTIAL_FRAMES_MAX`] frames. This module neither inspects
//! frames nor authorizes senders.

use std::borrow::Cow;
use std::collections::VecDeque;

/// Maximum frame size in bytes: the kernel's largest MTU plus an Ethernet header with a VLAN tag.
pub const FRAME_MAX: usize = 65_535 + 18;

/// Header size of an unfragmented frame, in bytes.
pub const HEADER: usize = 4;

/// Maximum number of partly received frames per peer. Datagrams are reordered only slightly, so an
/// older frame has lost a fragment.
pub const PARTIAL_FRAMES_MAX: usize = 4;

/// Header size of a fragment, in bytes.
const FRAGMENT_HEADER: usize = HEADER + 4;
/// Maximum fragments per frame. Enough for the largest frame in QUIC's smallest datagrams of about
/// 1,150 bytes.
const FRAGMENTS_MAX: usize = 64;

const KIND_FRAME: u8 = 1;
const KIND_FRAGMENT: u8 = 2;

/// An Ethernet frame and the VNI of its network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub vni: u32,
    pub bytes: Cow<'a, [u8]>,
}

/// The error for a datagram that is not a valid frame or fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("datagram does not contain a valid frame")]
pub struct Malformed;

/// Returns the header of a datagram that holds one whole frame.
pub fn whole_header(vni: u32) -> [u8; HEADER] {
    let [_, a, b, c] = vni.to_be_bytes();
    [KIND_FRAME, a, b, c]
}

/// Encodes a frame as datagrams of at most `max_size` bytes, usually one. `number` distinguishes it
/// from the connection's recent frames. Yields nothing if the frame exceeds [`FRAME_MAX`] or
/// `max_size` is too small for it.
pub fn datagrams(
    vni: u32,
    frame: &[u8],
    number: u16,
    max_size: usize,
) -> impl Iterator<Item = Vec<u8>> {
    let fits = HEADER + frame.len() <= max_size;
    let size = if fits {
        frame.len()
    } else {
        fragment_size(frame.len(), max_size.saturating_sub(FRAGMENT_HEADER))
    };
    let fragments = frame.chunks(size.max(1));
    let count = fragments.len();
    let is_possible = frame.len() <= FRAME_MAX && (fits || count <= FRAGMENTS_MAX);
    fragments
        .filter(move |_| is_possible)
        .enumerate()
        .map(move |(index, fragment)| {
            let mut datagram = Vec::with_capacity(FRAGMENT_HEADER + fragment.len());
            datagram.extend(whole_header(vni));
            if !fits {
                datagram[0] = KIND_FRAGMENT;
                datagram.extend(number.to_be_bytes());
                // Both are below `FRAGMENTS_MAX`, so they fit in a byte.
                datagram.extend([index as u8, (count - 1) as u8]);
            }
            datagram.extend(fragment);
            datagram
        })
}

/// Returns the size of every fragment but the last. Fragments are about equal, so that none is more
/// likely to be lost.
fn fragment_size(length: usize, max_size: usize) -> usize {
    let count = length.div_ceil(max_size.max(1));
    length.div_ceil(count.max(1))
}

/// Decodes and reassembles the frames of one connection.
#[derive(Debug, Default)]
pub struct Reader {
    /// Incomplete frames, oldest first.
    partial: VecDeque<PartialFrame>,
}

/// A partly received frame.
#[derive(Debug)]
struct PartialFrame {
    vni: u32,
    number: u16,
    /// The fragments by index. `None` if not received yet.
    fragments: Vec<Option<Vec<u8>>>,
}

impl Reader {
    /// Returns the frame that `datagram` contains or completes, or `None` if fragments are missing.
    ///
    /// # Errors
    /// Fails if the datagram is malformed.
    pub fn read<'a>(&mut self, datagram: &'a [u8]) -> Result<Option<Frame<'a>>, Malformed> {
        let (&[kind, a, b, c], rest) = datagram.split_first_chunk().ok_or(Malformed)?;
        let vni = u32::from_be_bytes([0, a, b, c]);
        match kind {
            KIND_FRAME if rest.len() <= FRAME_MAX => Ok(Some(Frame {
                vni,
                bytes: Cow::Borrowed(rest),
            })),
            KIND_FRAGMENT => {
                let (&[high, low, index, last], fragment) =
                    rest.split_first_chunk().ok_or(Malformed)?;
                let number = u16::from_be_bytes([high, low]);
                self.add_fragment(vni, number, (index.into(), last.into()), fragment)
            }
            _ => Err(Malformed),
        }
    }

    fn add_fragment(
        &mut self,
        vni: u32,
        number: u16,
        (index, last): (usize, usize),
        fragment: &[u8],
    ) -> Result<Option<Frame<'static>>, Malformed> {
        if index > last || last >= FRAGMENTS_MAX || fragment.is_empty() {
            return Err(Malformed);
        }
        let is_same_frame = |entry: &PartialFrame| {
            (entry.vni, entry.number) == (vni, number) && entry.fragments.len() == last + 1
        };
        let at = match self.partial.iter().position(is_same_frame) {
            Some(at) => at,
            None => {
                if self.partial.len() >= PARTIAL_FRAMES_MAX {
                    self.partial.pop_front();
                }
                self.partial.push_back(PartialFrame {
                    vni,
                    number,
                    fragments: vec![None; last + 1],
                });
                self.partial.len() - 1
            }
        };
        let Some(partial) = self.partial.get_mut(at) else {
            return Ok(None);
        };
        if let Some(slot) = partial.fragments.get_mut(index) {
            *slot = Some(fragment.to_vec());
        }
        let buffered = partial
            .fragments
            .iter()
            .flatten()
            .map(Vec::len)
            .sum::<usize>();
        if buffered > FRAME_MAX {
            self.partial.remove(at);
            return Err(Malformed);
        }
        if partial.fragments.iter().any(Option::is_none) {
            return Ok(None);
        }
        let complete = self.partial.remove(at);
        let fragments = complete.into_iter().flat_map(|complete| complete.fragments);
        let mut bytes = Vec::with_capacity(buffered);
        for fragment in fragments.flatten() {
            bytes.extend_from_slice(&fragment);
        }
        Ok(Some(Frame {
            vni,
            bytes: Cow::Owned(bytes),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at * 7 % 251) as u8).collect()
    }

    fn read(reader: &mut Reader, datagrams: &[Vec<u8>]) -> Vec<(u32, Vec<u8>)> {
        let frames = datagrams.iter().filter_map(|datagram| {
            let frame = reader.read(datagram).expect("it was written here")?;
            Some((frame.vni, frame.bytes.into_owned()))
        });
        frames.collect()
    }

    #[test]
    fn frames_round_trip() {
        let mut reader = Reader::default();
        for length in [0, 1, 60, 1146, 1147, 1464, 1514, 9014, FRAME_MAX] {
            for max_size in [1150, 1416, 70_000] {
                let frame = frame(length);
                let datagrams: Vec<_> = datagrams(0xab_cdef, &frame, 7, max_size).collect();
                assert!(datagrams.iter().all(|datagram| datagram.len() <= max_size));
                let fits = length + HEADER <= max_size;
                assert_eq!(
                    datagrams.len() == 1,
                    fits && length > 0,
                    "{length} in {max_size}"
                );
                let expected: Vec<_> = (length > 0)
                    .then_some((0xab_cdef, frame))
                    .into_iter()
                    .collect();
                assert_eq!(read(&mut reader, &datagrams), expected);
                assert!(reader.partial.is_empty());
            }
        }
        assert_eq!(datagrams(1, &frame(FRAME_MAX + 1), 1, 1400).count(), 0);
        assert_eq!(
            datagrams(1, &frame(100), 1, 5).count(),
            0,
            "the datagram size is too small"
        );
    }

    #[test]
    fn reassembly_tolerates_reordered_and_lost_fragments() {
        let of = |number: u16| {
            let frame = frame(2000 + usize::from(number));
            datagrams(5, &frame, number, 1200).collect::<Vec<_>>()
        };
        let mut reader = Reader::default();
        let one = of(1);
        let two = of(2);
        let mixed = [&two[1], &one[0], &one[0], &two[0], &one[1]].map(Clone::clone);
        let lengths: Vec<usize> = read(&mut reader, &mixed)
            .iter()
            .map(|of| of.1.len())
            .collect();
        assert_eq!(lengths, [2002, 2001]);
        // With more incomplete frames than the limit, the oldest is dropped.
        let halves: Vec<Vec<u8>> = (10..15).map(|number| of(number)[0].clone()).collect();
        assert!(read(&mut reader, &halves).is_empty());
        assert_eq!(reader.partial.len(), PARTIAL_FRAMES_MAX);
        let rest: Vec<Vec<u8>> = (10..15).map(|number| of(number)[1].clone()).collect();
        assert_eq!(read(&mut reader, &rest[1..]).len(), PARTIAL_FRAMES_MAX);
        assert!(read(&mut reader, &rest[..1]).is_empty());
    }

    #[test]
    fn rejects_malformed_datagrams() {
        let mut reader = Reader::default();
        for datagram in [
            &[][..],
            &[1, 0, 0],
            &[0, 0, 0, 1, 9],
            &[3, 0, 0, 1, 9],
            &[2, 0, 0, 1, 0, 1, 0],
            &[2, 0, 0, 1, 0, 1, 2, 1, 9],
            &[2, 0, 0, 1, 0, 1, 0, 64, 9],
            &[2, 0, 0, 1, 0, 1, 0, 1],
        ] {
            assert_eq!(reader.read(datagram), Err(Malformed), "{datagram:?}");
        }
        // Fragments that together exceed `FRAME_MAX`.
        let mut fragment = vec![2, 0, 0, 1, 0, 1, 0, 1];
        fragment.resize(FRAME_MAX, 0);
        assert_eq!(reader.read(&fragment), Ok(None));
        fragment[6] = 1;
        assert_eq!(reader.read(&fragment), Err(Malformed));
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        let complete = datagrams(0x010203, b"frame", 0x0405, 1200);
        let fragments = datagrams(0x010203, b"a fragmented frame", 0x0405, 16);
        let all: Vec<Vec<u8>> = complete.chain(fragments).collect();
        skep_compat::bytes("overlay-datagrams", &all.concat());
    }
}
