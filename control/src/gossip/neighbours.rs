//! Limits the members that a node contacts on its own initiative, regardless of cluster size.
//!
//! Probing all members in turn would need a connection to each, or a handshake per probe. So
//! probes go to the nearest [`NEIGHBOURS`] live members, one at a time. Updates come in bursts, so
//! they and the digest comparisons go only to the nearest of those, the node's *partners*. The
//! distance is a hash of both IDs (rendezvous hashing: Thaler and Ravishankar, 1998). It is
//! symmetric, so nodes mostly choose each other. The graph is random, so updates spread as fast as
//! in a full mesh.
//!
//! Invariant: a neighbour that goes down is replaced by the next nearest member, so any number of
//! failures is detected. Up to [`FULL_MESH_MAX`] members, all are neighbours.

use super::identity::Identity;
use super::reach::Reach;
use super::swim_codec::{CodecError, PostcardCodec};
use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, Message};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A node probes all members while there are at most this many, and so finds each one that it cannot
/// reach. Their connections take about 1 MB, and each carries a probe twice a minute, which keeps
/// firewall state alive.
const FULL_MESH_MAX: usize = 64;
/// Number of neighbours in a larger cluster. A member is probed equally often with any number.
pub(super) const NEIGHBOURS: usize = 24;
/// Number of partners. A node that starts has to connect to them at once.
pub(super) const PARTNERS: usize = 12;

/// The distance of the farthest neighbour.
///
/// `foca` has no way to choose probe targets, but it accepts a codec. This codec fails to encode
/// probes of farther members, and on the retry `foca` moves on to the next member.
#[derive(Clone, Default)]
pub(super) struct ProbeRadius {
    radius: Arc<AtomicU64>,
}

impl ProbeRadius {
    /// Returns true if two members are as near to each other as this node is to its neighbours.
    pub(super) fn spans(&self, one: &Identity, other: &Identity) -> bool {
        distance(one, other) <= self.radius.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub(super) struct Neighbours {
    pub(super) radius: ProbeRadius,
    /// The cached partners. `None` if they must be recomputed.
    cached: Option<Vec<Identity>>,
    includes_all: bool,
    cursor: usize,
}

impl Neighbours {
    /// Invalidates the cache after a membership change.
    pub(super) fn invalidate(&mut self) {
        self.cached = None;
    }

    /// Sets whether all members are neighbours, regardless of their number.
    pub(super) fn set_includes_all(&mut self, includes_all: bool) {
        if std::mem::replace(&mut self.includes_all, includes_all) != includes_all {
            self.invalidate();
        }
    }

    /// Returns the partners of `me` among the members that are up and in reach, and sets the radius.
    pub(super) fn select<'a>(
        &mut self,
        me: &Identity,
        reach: &Reach,
        up: impl Iterator<Item = &'a Member<Identity>>,
    ) -> &[Identity] {
        self.cached.get_or_insert_with(|| {
            let mut up: Vec<&Identity> = up.map(Member::id).collect();
            let up_count = up.len();
            up.retain(|id| !reach.is_out_of_reach(id.key));
            let mut radius = u64::MAX;
            if !self.includes_all && up.len() > PARTNERS {
                let mut distances: Vec<u64> = up.iter().map(|id| distance(me, id)).collect();
                distances.sort_unstable();
                if up.len() > FULL_MESH_MAX {
                    // A node that cannot reach one member probes more of them, to find the others.
                    let count = if up.len() < up_count {
                        FULL_MESH_MAX
                    } else {
                        NEIGHBOURS
                    };
                    radius = distances[count - 1];
                }
                up.retain(|id| distance(me, id) <= distances[PARTNERS - 1]);
            }
            self.radius.radius.store(radius, Ordering::Relaxed);
            up.into_iter().cloned().collect()
        })
    }

    /// Readdresses a gossip datagram that `foca` sends to another member to the next partner in
    /// turn. Returns `None` if the datagram should be sent unchanged.
    pub(super) fn redirect<'a>(
        &mut self,
        mut data: &[u8],
        reach: &Reach,
        up: impl Iterator<Item = &'a Member<Identity>>,
    ) -> Option<(Identity, Vec<u8>)> {
        let mut header: Header<Identity> = PostcardCodec.decode_header(&mut data).ok()?;
        if header.message != Message::Gossip {
            return None;
        }
        let cursor = self.cursor;
        let partners = self.select(&header.src, reach, up);
        if partners.contains(&header.dst) {
            return None;
        }
        header.dst = partners[cursor.checked_rem(partners.len())?].clone();
        self.cursor = cursor.wrapping_add(1);
        let mut other = Vec::new();
        PostcardCodec.encode_header(&header, &mut other).ok()?;
        other.extend_from_slice(data);
        Some((header.dst, other))
    }
}

/// Returns a symmetric hash of two IDs. Applies the finalizer of SplitMix64 (Steele, Lea and Flood,
/// 2014) twice.
fn distance(one: &Identity, other: &Identity) -> u64 {
    let mix = |bits: u64| {
        let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    };
    mix(mix(one.key.fold_u64()) ^ mix(other.key.fold_u64()))
}

impl Codec<Identity> for ProbeRadius {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        to: impl BufMut,
    ) -> Result<(), CodecError> {
        let is_probe = matches!(header.message, Message::Ping(_));
        if is_probe && !self.spans(&header.src, &header.dst) {
            return Err(CodecError::OutsideRadius);
        }
        PostcardCodec.encode_header(header, to)
    }

    fn decode_header(&mut self, from: impl Buf) -> Result<Header<Identity>, CodecError> {
        PostcardCodec.decode_header(from)
    }

    fn encode_member(
        &mut self,
        member: &Member<Identity>,
        to: impl BufMut,
    ) -> Result<(), CodecError> {
        PostcardCodec.encode_member(member, to)
    }

    fn decode_member(&mut self, from: impl Buf) -> Result<Member<Identity>, CodecError> {
        PostcardCodec.decode_member(from)
    }
}
