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
//! make the reader buffer at most [`FRAMES_IN_PIECES`] frames. This module neither inspects
//! frames nor authorizes senders.

use std::borrow::Cow;
use std::collections::VecDeque;

/// Maximum frame size in bytes: the kernel's largest MTU plus an Ethernet header with a VLAN tag.
pub const FRAME_MAX: usize = 65_535 + 18;

/// Header size of an unfragmented frame, in bytes.
pub const HEADER: usize = 4;

/// Maximum number of partly received frames per peer. Datagrams are reordered only slightly, so an
/// older frame has lost a fragment.
pub const FRAMES_IN_PIECES: usize = 4;

/// Header size of a fragment, in bytes.
const PIECE_HEADER: usize = HEADER + 4;
/// Maximum fragments per frame. Enough for the largest frame in QUIC's smallest datagrams of about
/// 1,150 bytes.
const PIECES_MAX: usize = 64;

const WHOLE: u8 = 1;
const PIECE: u8 = 2;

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

/// Encodes a frame as datagrams of at most `room` bytes, usually one. `number` distinguishes it
/// from the connection's recent frames. Yields nothing if the frame exceeds [`FRAME_MAX`] or `room`
/// is too small for it.
pub fn datagrams(
    vni: u32,
    frame: &[u8],
    number: u16,
    room: usize,
) -> impl Iterator<Item = Vec<u8>> {
    let is_whole = HEADER + frame.len() <= room;
    let share = match is_whole {
        true => frame.len(),
        false => even_share(frame.len(), room.saturating_sub(PIECE_HEADER)),
    };
    let pieces = frame.chunks(share.max(1));
    let count = pieces.len();
    let is_possible = frame.len() <= FRAME_MAX && (is_whole || count <= PIECES_MAX);
    let [_, network @ ..] = vni.to_be_bytes();
    pieces
        .filter(move |_| is_possible)
        .enumerate()
        .map(move |(index, piece)| {
            let mut datagram = Vec::with_capacity(PIECE_HEADER + piece.len());
            datagram.push(if is_whole { WHOLE } else { PIECE });
            datagram.extend(network);
            if !is_whole {
                datagram.extend(number.to_be_bytes());
                // Both are below `PIECES_MAX`, so they fit in a byte.
                datagram.extend([index as u8, (count - 1) as u8]);
            }
            datagram.extend(piece);
            datagram
        })
}

/// Returns the size of every fragment but the last. Fragments are about equal, so that none is more
/// likely to be lost.
fn even_share(length: usize, room: usize) -> usize {
    let count = length.div_ceil(room.max(1));
    length.div_ceil(count.max(1))
}

/// Decodes and reassembles the frames of one connection.
#[derive(Debug, Default)]
pub struct Reader {
    /// Incomplete frames, oldest first.
    partial: VecDeque<Partial>,
}

/// A partly received frame.
#[derive(Debug)]
struct Partial {
    vni: u32,
    number: u16,
    /// The fragments by index. `None` if not received yet.
    pieces: Vec<Option<Vec<u8>>>,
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
            WHOLE if rest.len() <= FRAME_MAX => Ok(Some(Frame {
                vni,
                bytes: Cow::Borrowed(rest),
            })),
            PIECE => {
                let (&[high, low, index, last], piece) =
                    rest.split_first_chunk().ok_or(Malformed)?;
                let number = u16::from_be_bytes([high, low]);
                self.take(vni, number, (index.into(), last.into()), piece)
            }
            _ => Err(Malformed),
        }
    }

    fn take(
        &mut self,
        vni: u32,
        number: u16,
        (index, last): (usize, usize),
        piece: &[u8],
    ) -> Result<Option<Frame<'static>>, Malformed> {
        if index > last || last >= PIECES_MAX || piece.is_empty() {
            return Err(Malformed);
        }
        let is_it =
            |of: &Partial| (of.vni, of.number) == (vni, number) && of.pieces.len() == last + 1;
        let at = match self.partial.iter().position(is_it) {
            Some(at) => at,
            None => {
                if self.partial.len() >= FRAMES_IN_PIECES {
                    self.partial.pop_front();
                }
                self.partial.push_back(Partial {
                    vni,
                    number,
                    pieces: vec![None; last + 1],
                });
                self.partial.len() - 1
            }
        };
        let Some(partial) = self.partial.get_mut(at) else {
            return Ok(None);
        };
        if let Some(place) = partial.pieces.get_mut(index) {
            *place = Some(piece.to_vec());
        }
        let held = partial.pieces.iter().flatten().map(Vec::len).sum::<usize>();
        if held > FRAME_MAX {
            self.partial.remove(at);
            return Err(Malformed);
        }
        if partial.pieces.iter().any(Option::is_none) {
            return Ok(None);
        }
        let whole = self.partial.remove(at);
        let pieces = whole.into_iter().flat_map(|whole| whole.pieces);
        let bytes: Vec<u8> = pieces.flatten().flatten().collect();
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
            for room in [1150, 1416, 70_000] {
                let frame = frame(length);
                let datagrams: Vec<_> = datagrams(0xab_cdef, &frame, 7, room).collect();
                assert!(datagrams.iter().all(|datagram| datagram.len() <= room));
                let is_whole = length + HEADER <= room;
                assert_eq!(
                    datagrams.len() == 1,
                    is_whole && length > 0,
                    "{length} in {room}"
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
        assert_eq!(datagrams(1, &frame(100), 1, 5).count(), 0, "no such room");
    }

    #[test]
    fn reassembly_tolerates_reordered_and_lost_fragments() {
        let of = |number: u16| {
            let frame = frame(2000 + usize::from(number));
            datagrams(5, &frame, number, 1200).collect::<Vec<_>>()
        };
        let mut reader = Reader::default();
        let (one, two) = (of(1), of(2));
        let mixed = [&two[1], &one[0], &one[0], &two[0], &one[1]].map(Clone::clone);
        let lengths: Vec<usize> = read(&mut reader, &mixed)
            .iter()
            .map(|of| of.1.len())
            .collect();
        assert_eq!(lengths, [2002, 2001]);
        // With more incomplete frames than the limit, the oldest is dropped.
        let halves: Vec<Vec<u8>> = (10..15).map(|number| of(number)[0].clone()).collect();
        assert!(read(&mut reader, &halves).is_empty());
        assert_eq!(reader.partial.len(), FRAMES_IN_PIECES);
        let rest: Vec<Vec<u8>> = (10..15).map(|number| of(number)[1].clone()).collect();
        assert_eq!(read(&mut reader, &rest[1..]).len(), FRAMES_IN_PIECES);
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
        let mut piece = vec![2, 0, 0, 1, 0, 1, 0, 1];
        piece.resize(FRAME_MAX, 0);
        assert_eq!(reader.read(&piece), Ok(None));
        piece[6] = 1;
        assert_eq!(reader.read(&piece), Err(Malformed));
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        let whole = datagrams(0x010203, b"frame", 0x0405, 1200);
        let fragments = datagrams(0x010203, b"a fragmented frame", 0x0405, 16);
        let all: Vec<Vec<u8>> = whole.chain(fragments).collect();
        skep_compat::bytes("overlay-datagrams", &all.concat());
    }
}
