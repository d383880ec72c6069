//! Chooses the *relays* of an indirect probe: the members that ping its target for this node.
//!
//! `foca` picks them at random. Behind NAT most members cannot be asked, so a request for one that
//! has not answered lately goes to one that has. `foca` ignores what that relay reports, so it gets
//! the report as the target's own acknowledgement.

use super::identity::{Identity, NodeKey};
use super::neighbours::ProbeRadius;
use super::reach::Reach;
use super::swim_codec::PostcardCodec;
use foca::{Codec, Header, Member, Message};

#[derive(Default)]
pub(super) struct Relays {
    /// The members that were asked during the current probe.
    asked: Vec<NodeKey>,
    /// The relay that last reached a target. It is asked first, because a site's own boards answer,
    /// but cannot reach another site.
    last_helpful: Option<NodeKey>,
    cursor: usize,
}

/// What to do with a datagram that `foca` sends.
pub(super) enum Routing {
    Unchanged,
    Readdressed(Identity, Vec<u8>),
    /// Every member that answers has been asked.
    Dropped,
}

impl Relays {
    pub(super) fn start_probe(&mut self) {
        self.asked.clear();
    }

    /// With a `radius`, prefers the relays that are within it of the target.
    pub(super) fn route<'a>(
        &mut self,
        mut datagram: &[u8],
        reach: &Reach,
        radius: Option<&ProbeRadius>,
        up: impl Iterator<Item = &'a Member<Identity>>,
    ) -> Routing {
        let Ok::<Header<Identity>, _>(mut header) = PostcardCodec.decode_header(&mut datagram)
        else {
            return Routing::Unchanged;
        };
        let Message::PingReq { target, .. } = &header.message else {
            return Routing::Unchanged;
        };
        let answering = up
            .map(Member::id)
            .filter(|member| reach.is_answering(member.key));
        let mut candidates: Vec<&Identity> = answering.collect();
        if candidates.is_empty() {
            return Routing::Unchanged;
        }
        candidates.retain(|member| !self.asked.contains(&member.key));
        let is_near =
            |member: &&Identity| radius.is_some_and(|radius| radius.spans(member, target));
        if candidates.iter().any(is_near) {
            candidates.retain(is_near);
        }
        let find = |key: NodeKey| candidates.iter().position(|member| member.key == key);
        let preferred = self
            .last_helpful
            .and_then(find)
            .or_else(|| find(header.dst.key));
        let Some(index) = preferred.or(self.cursor.checked_rem(candidates.len())) else {
            return Routing::Dropped;
        };
        self.cursor = self.cursor.wrapping_add(1);
        header.dst = candidates[index].clone();
        self.asked.push(header.dst.key);
        let mut readdressed = Vec::new();
        if PostcardCodec
            .encode_header(&header, &mut readdressed)
            .is_err()
        {
            return Routing::Unchanged;
        }
        readdressed.extend_from_slice(datagram);
        Routing::Readdressed(header.dst, readdressed)
    }

    /// If `datagram` is the report of a relay that was asked, returns the
    /// acknowledgement that its target would have sent.
    pub(super) fn take_report<'a>(
        &mut self,
        mut datagram: &[u8],
        mut up: impl Iterator<Item = &'a Member<Identity>>,
    ) -> Option<Vec<u8>> {
        if self.asked.is_empty() {
            return None;
        }
        let report: Header<Identity> = PostcardCodec.decode_header(&mut datagram).ok()?;
        let Message::ForwardedAck {
            origin,
            probe_number,
        } = report.message
        else {
            return None;
        };
        if !self.asked.contains(&report.src.key) {
            return None;
        }
        self.last_helpful = Some(report.src.key);
        // The known incarnation, so that the acknowledgement changes nothing but the probe.
        let target = up.find(|member| *member.id() == origin)?;
        let ack = Header {
            src_incarnation: target.incarnation(),
            src: origin,
            dst: report.dst,
            message: Message::Ack(probe_number),
        };
        let mut encoded = Vec::new();
        PostcardCodec.encode_header(&ack, &mut encoded).ok()?;
        Some(encoded)
    }
}
