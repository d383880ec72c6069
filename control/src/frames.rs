//! Frames of the cluster's networks, as nodes bring them to each other in
//! datagrams: where no VXLAN is to be had, or where nobody is to read them.
//!
//! ```text
//!   whole   1 | network, 3 bytes | frame
//!   piece   2 | network, 3 bytes | frame's number, 2 | piece's, 1 | last piece's, 1 | bytes
//! ```
//!
//! Numbers are big-endian; the version is that of the connection.
//!
//! **Invariants:** what is read again is what was written, or nothing; whoever
//! sends makes its reader hold [`FRAMES_IN_PIECES`] frames at most. This module
//! does not know what a frame says, nor who may send it.

use std::borrow::Cow;
use std::collections::VecDeque;

/// Largest frame, in bytes: the largest MTU that a kernel takes, and an
/// Ethernet header with a VLAN's tag.
pub const FRAME_MAX: usize = 65_535 + 18;

/// Bytes before a whole frame.
pub const HEADER: usize = 4;

/// Frames of one peer of which some pieces are there: datagrams overtake each
/// other by a few, and what is older has lost a piece.
pub const FRAMES_IN_PIECES: usize = 4;

/// Bytes before a piece.
const PIECE_HEADER: usize = HEADER + 4;
/// Pieces of one frame: with the smallest datagram that QUIC has, of some 1150
/// bytes, they hold the largest.
const PIECES_MAX: usize = 64;

const WHOLE: u8 = 1;
const PIECE: u8 = 2;

/// A frame, and the identifier of its network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub vni: u32,
    pub bytes: Cow<'a, [u8]>,
}

/// A datagram that no node writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a datagram that holds no frame")]
pub struct Malformed;

/// A frame as datagrams of at most `room` bytes, usually one. `number` tells
/// the frame apart from the connection's last ones. Nothing comes of a frame
/// larger than [`FRAME_MAX`], or of a room that no connection has.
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
                // Both are below the largest number of pieces.
                datagram.extend([index as u8, (count - 1) as u8]);
            }
            datagram.extend(piece);
            datagram
        })
}

/// Bytes of each piece, the last one apart: about the same for all, so that
/// none is lost more easily than the others.
fn even_share(length: usize, room: usize) -> usize {
    let count = length.div_ceil(room.max(1));
    length.div_ceil(count.max(1))
}

/// Reads what one connection brings.
#[derive(Debug, Default)]
pub struct Reader {
    /// The oldest first.
    partial: VecDeque<Partial>,
}

/// A frame of which some pieces are there.
#[derive(Debug)]
struct Partial {
    vni: u32,
    number: u16,
    /// `None`: it has not come.
    pieces: Vec<Option<Vec<u8>>>,
}

impl Reader {
    /// The frame that a datagram holds, or completes; `None`: pieces are
    /// missing.
    ///
    /// # Errors
    /// When no node would have written it.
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
    fn frames_are_read_as_they_are_written() {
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
    fn pieces_may_overtake_each_other_and_get_lost() {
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
        // More halves than are kept: the oldest is given up.
        let halves: Vec<Vec<u8>> = (10..15).map(|number| of(number)[0].clone()).collect();
        assert!(read(&mut reader, &halves).is_empty());
        assert_eq!(reader.partial.len(), FRAMES_IN_PIECES);
        let rest: Vec<Vec<u8>> = (10..15).map(|number| of(number)[1].clone()).collect();
        assert_eq!(read(&mut reader, &rest[1..]).len(), FRAMES_IN_PIECES);
        assert!(read(&mut reader, &rest[..1]).is_empty());
    }

    #[test]
    fn what_no_node_writes_is_refused() {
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
        // Pieces that would be more than any frame.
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
