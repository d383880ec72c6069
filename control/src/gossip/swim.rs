//! SWIM membership: wraps the `foca` crate with its timers and datagrams.
//!
//! Invariants: when idle, a node only sends a probe every [`PROBE_INTERVAL`] and answers those of
//! others. A late wake-up postpones every deadline, so that a stall of this process is not held
//! against its peers. A second-hand report alone never marks a member down (see [`suspicion`]).

use super::identity::{Identity, NodeKey, max_plausible};
use super::neighbours::{Neighbours, PARTNERS, ProbeRadius};
use super::pace::Pace;
use super::reach::Reach;
use super::relays::{Relays, Routing};
use super::suspicion::{self, Suspicions};
use super::swim_codec::PostcardCodec;
use crate::wire::{Contact, DATAGRAM_MAX};
use foca::{
    AccumulatingRuntime, Codec, Config, Foca, Member, Message, NoCustomBroadcast,
    OwnedNotification, Runtime, State, Timer,
};
use skep_model::random::Random;
use skep_model::{Millis, NodeId};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::{NonZeroU8, NonZeroUsize};
use std::ops::Range;
use std::time::Duration;

/// Interval between a member's probes, in ms.
pub(crate) const PROBE_MS: u64 = 750;
const PROBE_INTERVAL: Duration = Duration::from_millis(PROBE_MS);
/// Timeout of a direct probe, after which indirect probes are sent.
const PROBE_RTT: Duration = Duration::from_millis(300);
/// Number of indirect probes. Also the fan-out of membership updates.
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// Suspicion timeout in a cluster of five, in ms.
const SUSPICION_MS: f64 = 1500.0;
/// Added to the suspicion timeout for each tenfold increase in size, because updates take longer to
/// spread.
const SUSPICION_DECADE_MS: f64 = 500.0;
/// How long down members are remembered, so that stale updates do not revive them.
const DOWN_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Interval between gossip rounds while membership updates are pending, in ms.
const GOSSIP_INTERVAL_MS: u64 = 100;
/// A wake-up that is later than this means that the process was stalled, in ms.
const LATE_MS_MAX: u64 = 150;
/// Number of probes whose late answers are recognised.
const UNANSWERED_MAX: usize = 16;
/// The datagram format version, which is the first byte.
const VERSION: u8 = 1;

/// A parsed SWIM datagram, for inspection before `foca` handles it.
pub(super) struct SwimPacket {
    pub src: Identity,
    pub members: Vec<Member<Identity>>,
    /// The identity that the sender has for this node. `None` in an announcement.
    pub addressee: Option<Identity>,
    /// Its sender has declared this node down.
    pub declares_down: bool,
    /// The datagram acknowledges a probe.
    is_ack: bool,
    /// The byte range of the member updates in the datagram, including their count.
    span: Range<usize>,
}

/// The output of SWIM: datagrams to send and membership notifications.
#[derive(Default)]
pub(super) struct SwimOutput {
    pub datagrams: Vec<(Contact, Vec<u8>)>,
    pub notifications: Vec<OwnedNotification<Identity>>,
}

pub(super) struct Swim {
    foca: Foca<Identity, ProbeRadius, RngAdapter, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
    /// Timers, ordered by deadline and then by creation.
    timers: BTreeMap<(Millis, u64), Timer<Identity>>,
    timer_seq: u64,
    gossip_at: Option<Millis>,
    /// The cluster size that the current configuration is for.
    sized_for: usize,
    suspicions: Suspicions,
    neighbours: Neighbours,
    pace: Pace,
    pub(super) reach: Reach,
    relays: Relays,
    /// The targets of the latest probes that have not answered, with their times, oldest first.
    unanswered: Vec<(NodeKey, Millis)>,
    output: SwimOutput,
}

impl Swim {
    pub(super) fn new(me: Identity, random: Random) -> Self {
        let neighbours = Neighbours::default();
        Self {
            foca: Foca::new(
                me,
                config(1),
                RngAdapter { random },
                neighbours.radius.clone(),
            ),
            neighbours,
            pace: Pace::default(),
            reach: Reach::default(),
            relays: Relays::default(),
            unanswered: Vec::new(),
            runtime: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            timer_seq: 0,
            gossip_at: None,
            sized_for: 1,
            suspicions: Suspicions::default(),
            output: SwimOutput::default(),
        }
    }

    /// Parses a datagram without changing any state.
    pub(super) fn parse(bytes: &[u8]) -> Option<SwimPacket> {
        let (&version, mut rest) = bytes.split_first()?;
        if version != VERSION || bytes.len() > DATAGRAM_MAX {
            return None;
        }
        let header: foca::Header<Identity> = PostcardCodec.decode_header(&mut rest).ok()?;
        let mut members = Vec::new();
        let start = bytes.len() - rest.len();
        if header.message != Message::Broadcast
            && let Some((count, tail)) = rest.split_first_chunk::<2>()
        {
            rest = tail;
            for _ in 0..u16::from_be_bytes(*count) {
                members.push(PostcardCodec.decode_member(&mut rest).ok()?);
            }
        }
        Some(SwimPacket {
            src: header.src,
            members,
            declares_down: header.message == Message::TurnUndead,
            is_ack: matches!(header.message, Message::Ack(_)),
            addressee: (header.message != Message::Announce).then_some(header.dst),
            span: start..bytes.len() - rest.len(),
        })
    }

    /// Handles a datagram that [`Swim::parse`] has parsed, with `members` in place
    /// of its own member updates.
    pub(super) fn handle_datagram(
        &mut self,
        now: Millis,
        bytes: &[u8],
        packet: &SwimPacket,
        members: &[Member<Identity>],
    ) {
        let members = self.downgrade_reports(now, &self.filter_plausible(members));
        let result = if members == packet.members {
            self.foca.handle_data(&bytes[1..], &mut self.runtime)
        } else {
            let mut data = bytes[1..packet.span.start].to_vec();
            let count = u16::try_from(members.len()).unwrap_or(u16::MAX);
            data.extend(count.to_be_bytes());
            for member in members.iter().take(count.into()) {
                // Cannot fail, because the member was just decoded from at least as many bytes.
                let _ = PostcardCodec.encode_member(member, &mut data);
            }
            data.extend_from_slice(&bytes[packet.span.end..]);
            self.foca.handle_data(&data, &mut self.runtime)
        };
        self.drain(now, result);
        if let Some(ack) = self
            .relays
            .take_report(&bytes[1..], self.foca.iter_members())
        {
            let result = self.foca.handle_data(&ack, &mut self.runtime);
            self.drain(now, result);
        }
        // Only the first answer to a probe counts, so that no member can slow this node at will.
        let key = packet.src.key;
        let probe = self.unanswered.iter().rfind(|(target, _)| *target == key);
        if let Some(&(_, sent_at)) = probe.filter(|_| packet.is_ack) {
            self.unanswered.retain(|(target, _)| *target != key);
            if self.cancel_indirect_probe(now, &packet.src) {
                self.pace
                    .note_answer(Duration::from_millis(now.since(sent_at)), PROBE_RTT)
            } else {
                self.pace.note_late()
            }
            self.repeat_suspicion(&packet.src);
        }
    }

    /// Tells a member that has answered a probe that it is still suspected, so that it refutes that.
    ///
    /// The member may have missed the rumour in a stall. Nothing else is sure to end the suspicion:
    /// only the node that raised it has a timer, and loses that when it renews its identity.
    fn repeat_suspicion(&mut self, responder: &Identity) {
        let member = self.member(&responder.node);
        let Some(suspect) = member.filter(|member| member.state() == State::Suspect) else {
            return;
        };
        let header = foca::Header {
            src: self.me().clone(),
            // `foca` hides this node's incarnation, and the recipient keeps a higher one that it knows.
            src_incarnation: 0,
            dst: suspect.id().clone(),
            message: Message::Gossip,
        };
        let mut bytes = vec![VERSION];
        // Encoding into a vector cannot fail.
        let _ = PostcardCodec.encode_header(&header, &mut bytes);
        bytes.extend(1_u16.to_be_bytes());
        let _ = PostcardCodec.encode_member(suspect, &mut bytes);
        self.output.datagrams.push((header.dst.contact(), bytes));
    }

    /// Fires the indirect probe timer early for a member that has responded. No indirect probe is
    /// needed then, and this saves a wake-up. Returns false if the timer has fired already.
    fn cancel_indirect_probe(&mut self, now: Millis, responder: &Identity) -> bool {
        let is_indirect_probe = |timer: &Timer<Identity>| match timer {
            Timer::SendIndirectProbe { probed_id, .. } => probed_id == responder,
            _ => false,
        };
        let pending = self
            .timers
            .iter()
            .find(|(_, timer)| is_indirect_probe(timer));
        let key = pending.map(|(key, _)| *key);
        let Some(timer) = key.and_then(|key| self.timers.remove(&key)) else {
            return false;
        };
        let result = self.foca.handle_timer(timer, &mut self.runtime);
        self.drain(now, result);
        true
    }

    /// Drops updates whose incarnation is so high that the member could never refute them.
    fn filter_plausible(&self, members: &[Member<Identity>]) -> Vec<Member<Identity>> {
        /// More than the renewals that a node can make between two updates about it.
        const STEP: u64 = 256;
        let is_plausible = |member: &&Member<Identity>| {
            let fits = |known: u64| member.id().incarnation <= max_plausible(known, STEP);
            let known = || self.member(&member.id().node);
            fits(0) || known().is_some_and(|known| fits(known.id().incarnation))
        };
        members.iter().filter(is_plausible).cloned().collect()
    }

    /// Downgrades reports that a live member is down to suspicions until their timeout.
    fn downgrade_reports(
        &mut self,
        now: Millis,
        members: &[Member<Identity>],
    ) -> Vec<Member<Identity>> {
        let timeout_ms = self.suspicion_ms();
        let filtered = members.iter().map(|member| {
            let node = &member.id().node;
            // Most updates need no search of the members.
            if member.state() == State::Alive {
                return member.clone();
            }
            let is_own = *node == self.me().node;
            match self.member(node).filter(|known| !is_own && !is_down(known)) {
                Some(_) => self.suspicions.downgrade(now, timeout_ms, member),
                None => member.clone(),
            }
        });
        filtered.collect()
    }

    /// Declares down the members that did not refute a report in time.
    fn expire_suspicions(&mut self, now: Millis) {
        for suspected in self.suspicions.take_expired(now) {
            let known = self.member(&suspected.id().node);
            if known.is_some_and(|known| *known == suspected) {
                self.declare_down(now, &suspected.id().node);
            }
        }
    }

    /// Marks a member as down and broadcasts that.
    pub(super) fn declare_down(&mut self, now: Millis, node: &NodeId) {
        let down = self.member(node).map(suspicion::as_down).into_iter();
        let result = self.foca.apply_many(down, true, &mut self.runtime);
        self.drain(now, result);
    }

    /// Returns how long a suspect has to refute the suspicion, in ms.
    pub(super) fn suspicion_ms(&self) -> u64 {
        suspicion_ms(self.sized_for) * self.slowdown()
    }

    /// Returns the factor by which an overload lengthens gossip's intervals and timeouts.
    pub(super) fn slowdown(&self) -> u64 {
        self.pace.factor(self.len() + 1)
    }

    pub(super) fn wake(&mut self, now: Millis) {
        if let Some((first, _)) = self.timers.keys().next() {
            let late = now.since(*first);
            if late > LATE_MS_MAX {
                self.pace.note_late();
                self.suspicions.postpone(late);
                let timers = std::mem::take(&mut self.timers).into_iter();
                self.timers = timers
                    .map(|((at, order), timer)| ((at.plus(late), order), timer))
                    .collect();
            }
        }
        while let Some(first) = self.timers.first_entry() {
            if first.key().0 > now {
                break;
            }
            let timer = first.remove();
            // A direct answer would have removed this timer.
            if let Timer::SendIndirectProbe { probed_id, .. } = &timer
                && self.active().any(|member| member == probed_id)
            {
                self.reach.note_missed_probe(now, probed_id);
            }
            let result = match timer {
                timer @ Timer::ProbeRandomMember(_) => self.probe(&timer),
                timer => self.foca.handle_timer(timer, &mut self.runtime),
            };
            self.drain(now, result);
        }
        self.expire_suspicions(now);
        if self.gossip_at.is_some_and(|at| at <= now) {
            self.gossip_at = None;
            let result = self.foca.gossip(&mut self.runtime);
            self.drain(now, result);
        }
    }

    /// Retries the probe timer until `foca` picks a neighbour. See [`ProbeRadius`].
    fn probe(&mut self, timer: &Timer<Identity>) -> Result<(), foca::Error> {
        // This brings the radius up to date.
        self.partners();
        self.relays.start_probe();
        // Enough attempts for the rest of this round and all of the next.
        for _ in 0..=2 * self.len() {
            match self.foca.handle_timer(timer.clone(), &mut self.runtime) {
                Err(foca::Error::Encode(_)) => {}
                // This error refers to the previous member, which was skipped.
                Err(foca::Error::IncompleteProbeCycle) => return Ok(()),
                result => return result,
            }
        }
        self.runtime.submit_after(timer.clone(), PROBE_INTERVAL);
        Ok(())
    }

    /// Returns the members to which this node sends its updates.
    pub(super) fn partners(&mut self) -> &[Identity] {
        self.neighbours
            .select(self.foca.identity(), &self.reach, self.foca.iter_members())
    }

    /// Returns true if `member` is near enough for this node to probe it.
    pub(super) fn is_neighbour(&self, member: &Identity) -> bool {
        self.neighbours.radius.spans(self.me(), member)
    }

    pub(super) fn reselect_partners(&mut self) {
        self.neighbours.invalidate();
    }

    /// Sets whether all members are neighbours, regardless of their number.
    pub(super) fn set_includes_all(&mut self, includes_all: bool) {
        self.neighbours.set_includes_all(includes_all);
    }

    pub(super) fn due(&self) -> Option<Millis> {
        let timer = self.timers.keys().next().map(|key| key.0);
        let others = self.gossip_at.into_iter().chain(self.suspicions.due());
        timer.into_iter().chain(others).min()
    }

    /// Sends an announcement. The recipient responds with the members that it knows.
    pub(super) fn announce(&mut self, now: Millis, to: Identity) {
        let result = self.foca.announce(to, &mut self.runtime);
        self.drain(now, result);
    }

    /// Switches to a new identity and broadcasts it.
    pub(super) fn change_identity(&mut self, now: Millis, me: Identity) {
        let result = self.foca.change_identity(me, &mut self.runtime);
        self.drain(now, result);
        // `foca` stops its probes until the next update. A node that hears nobody at its new
        // address would keep every member up for ever.
        self.apply_members(now, Vec::new());
    }

    /// Broadcasts the leave several times, because this node will not retransmit it later.
    pub(super) fn leave(&mut self, now: Millis) {
        const LEAVE_BROADCASTS: usize = 3;
        let result = self.foca.leave_cluster(&mut self.runtime);
        self.drain(now, result);
        for _ in 1..LEAVE_BROADCASTS {
            let result = self.foca.gossip(&mut self.runtime);
            self.drain(now, result);
        }
        self.timers.clear();
        self.gossip_at = None;
    }

    /// Applies a peer's member list without rebroadcasting it. Downgraded reports are broadcast,
    /// because the suspect must receive them to refute them.
    pub(super) fn merge_members(&mut self, now: Millis, members: &[Member<Identity>]) {
        let members = self.filter_plausible(members);
        let filtered = self
            .downgrade_reports(now, &members)
            .into_iter()
            .zip(&members);
        let (accepted, suspected): (Vec<_>, Vec<_>) =
            filtered.partition(|(update, reported)| update == *reported);
        self.apply_members(
            now,
            accepted.into_iter().map(|(update, _)| update).collect(),
        );
        let suspected = suspected.into_iter().map(|(update, _)| update);
        let result = self.foca.apply_many(suspected, true, &mut self.runtime);
        self.drain(now, result);
    }

    fn apply_members(&mut self, now: Millis, members: Vec<Member<Identity>>) {
        let result = self
            .foca
            .apply_many(members.into_iter(), false, &mut self.runtime);
        self.drain(now, result);
    }

    /// Removes a member completely, without keeping it as down.
    pub(super) fn remove(&mut self, now: Millis, node: &NodeId) {
        let Some(id) = self.member(node).map(|member| member.id().clone()) else {
            return;
        };
        self.apply_members(now, vec![Member::down(id.clone())]);
        self.cancel_removal(id.key);
        let result = self
            .foca
            .handle_timer(Timer::RemoveDown(id), &mut self.runtime);
        self.drain(now, result);
    }

    pub(super) fn take(&mut self) -> SwimOutput {
        std::mem::take(&mut self.output)
    }

    pub(super) fn me(&self) -> &Identity {
        self.foca.identity()
    }

    pub(super) fn member(&self, node: &NodeId) -> Option<&Member<Identity>> {
        let code = NodeKey::new(node);
        let mut all = self.foca.iter_membership_state();
        all.find(|member| foca::Identity::addr(member.id()) == code)
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Identity> {
        self.foca.iter_members().map(Member::id)
    }

    /// Returns all known members, up or down, excluding this node.
    pub(super) fn all_members(&self) -> impl Iterator<Item = &Member<Identity>> {
        self.foca.iter_membership_state()
    }

    /// Returns the number of members in [`Swim::all_members`].
    pub(super) fn len(&self) -> usize {
        self.foca.iter_membership_state().len()
    }

    fn schedule(&mut self, now: Millis, after: Duration, timer: Timer<Identity>) {
        match &timer {
            Timer::RemoveDown(id) => self.cancel_removal(id.key),
            Timer::SendIndirectProbe { probed_id, .. } => {
                if self.unanswered.len() == UNANSWERED_MAX {
                    self.unanswered.remove(0);
                }
                self.unanswered.push((probed_id.key, now));
            }
            _ => {}
        }
        self.timer_seq += 1;
        let after_ms = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
        let at = now.plus(after_ms.saturating_mul(self.slowdown()));
        self.timers.insert((at, self.timer_seq), timer);
    }

    /// Drops the timer of a member's earlier outage. A flapping one would leave thousands.
    fn cancel_removal(&mut self, key: NodeKey) {
        self.timers
            .retain(|_, it| !matches!(it, Timer::RemoveDown(id) if id.key == key));
    }

    /// Collects the output of `foca`. Its errors are only logged: they concern a peer's invalid
    /// data or a state that it has already repaired.
    fn drain(&mut self, now: Millis, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            log::debug!("membership: {error}");
        }
        while let Some(notification) = self.runtime.to_notify() {
            self.neighbours.invalidate();
            self.output.notifications.push(notification);
        }
        while let Some((to, data)) = self.runtime.to_send() {
            let are_all_partners =
                self.foca.num_members() <= PARTNERS && !self.reach.has_any_out_of_reach();
            // In an overload most missed probes are merely late, and a relay that is no neighbour
            // of the target would add a handshake to the load. Otherwise any relay may be the only
            // one with a path.
            let spares_handshakes = self.slowdown() > 1 && !self.reach.has_any_out_of_reach();
            let radius = spares_handshakes.then_some(&self.neighbours.radius);
            let redirected =
                match self
                    .relays
                    .route(&data, &self.reach, radius, self.foca.iter_members())
                {
                    Routing::Dropped => continue,
                    Routing::Readdressed(relay, request) => Some((relay, request)),
                    Routing::Unchanged if are_all_partners => None,
                    Routing::Unchanged => {
                        self.neighbours
                            .redirect(&data, &self.reach, self.foca.iter_members())
                    }
                };
            let (to, data) = match &redirected {
                // The new recipient's address may make the datagram too long.
                Some((to, data)) if data.len() < DATAGRAM_MAX => (to, &data[..]),
                _ => (&to, &data[..]),
            };
            let bytes = [&[VERSION], data].concat();
            self.output.datagrams.push((to.contact(), bytes));
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.schedule(now, after, timer);
        }
        if self.gossip_at.is_none()
            && self.foca.updates_backlog() > 0
            && self.foca.num_members() > 0
        {
            self.gossip_at = Some(now.plus(GOSSIP_INTERVAL_MS * self.slowdown()));
        }
        let members = self.foca.num_members() + 1;
        if members != self.sized_for {
            self.sized_for = members;
            // Fails only if the periods changed, and those are constants.
            let _ = self.foca.set_config(config(members));
        }
    }
}

/// Returns the suspicion timeout for a cluster of this size, in ms.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn suspicion_ms(members: usize) -> u64 {
    (SUSPICION_MS + SUSPICION_DECADE_MS * decades(members)) as u64
}

/// Returns log10 of the cluster size relative to five, and at least 0.
fn decades(members: usize) -> f64 {
    (members.max(5) as f64 / 5.0).log10()
}

/// Returns the `foca` configuration for a cluster of this size.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn config(members: usize) -> Config {
    // Each member retransmits an update this often: 6 times with five members, 15 times with 500.
    let transmissions = 6.0 + 4.5 * decades(members);
    Config {
        probe_period: PROBE_INTERVAL,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: INDIRECT_PROBES,
        max_transmissions: NonZeroU8::new(transmissions as u8).unwrap_or(NonZeroU8::MAX),
        suspect_to_down_after: Duration::from_millis(suspicion_ms(members)),
        remove_down_after: Some(DOWN_RETENTION),
        max_packet_size: NonZeroUsize::new(DATAGRAM_MAX - 1).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        // This module announces and gossips on demand, so that these timers do not wake an idle
        // node.
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: None,
    }
}

pub(super) fn is_down(member: &Member<Identity>) -> bool {
    member.state() == State::Down
}

/// Adapts `Random` to the RNG trait that `foca` uses.
struct RngAdapter {
    random: Random,
}

impl rand::TryRng for RngAdapter {
    type Error = Infallible;

    #[allow(clippy::cast_possible_truncation)]
    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.random.next_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.random.next_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            let word = self.random.next_u64().to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<foca::Header<Identity>>("swim-header");
        skep_compat::postcard::<Member<Identity>>("swim-member");

        let [me, peer] = ["a", "b"].map(|node| {
            Identity::placeholder(&Contact {
                node: node.into(),
                addr: "192.0.2.1:2377".parse().unwrap(),
            })
        });
        let mut swim = Swim::new(me.clone(), Random::new([1; 32]));
        swim.announce(Millis::default(), peer);
        let (_, datagram) = swim.take().datagrams.remove(0);
        skep_compat::bytes("swim-datagram", &datagram);
        assert_eq!(Swim::parse(&datagram).unwrap().src, me);
    }
}
