//! This node's state machine for one target: standby, probing or holding.
//!
//! Invariants:
//! - A holder keeps the target until it cannot serve it, or a fitter node has taken it.
//! - Only a node that has just seen another hold the target skips the probes.
//! - A node that takes over while it hears nobody gets a lower term than the lost holder's, because
//!   it may itself be the one that is cut off.

use super::{Claim, Duty, Fitness, Link, Role, Station, Target};
use skep_model::{Millis, NodeId};

/// How long the probes must stay unanswered, in ms: RFC 5227's shortest time, and RFC 6762's.
const ADDRESS_PROBE_MS: u64 = 4_000;
const NAME_PROBE_MS: u64 = 1_000;
/// The pause between an answer and the next probes, in ms.
const RETRY_MS: u64 = 5_000;
/// How long each candidate leaves a vacant target to the one before it, in ms.
const TURN_MS: u64 = 2_000;
/// A target that was vacant for this long is probed again, in ms.
const VACANCY_MS: u64 = 60_000;
/// How long a holder goes on without a healthy task, in ms. It outlasts a stall or a restart.
const UNSERVED_MS: u64 = 20_000;
/// How long a rival's claim must last, in ms. A node that returns is up before its record arrives.
const RIVAL_MS: u64 = 1_000;
/// The least time between two answers to other members' announcements, in ms.
const DEFENCE_MS: u64 = 2_000;
/// A holder that began without knowing the other nodes has this term, until it has been unopposed
/// among them for `CONFIRM_MS`.
const UNCONFIRMED_TERM: u64 = 0;
const CONFIRM_MS: u64 = 3_000;
/// It leaves room below, for nodes that take over alone.
const FIRST_TERM: u64 = 1 << 20;

/// What this node knows about one target at one instant.
pub(super) struct Situation<'a> {
    pub(super) now: Millis,
    pub(super) me: &'a NodeId,
    pub(super) target: &'a Target,
    /// The claims of the nodes that answer, and of a silent holder that is not lost yet.
    pub(super) others: Vec<(&'a NodeId, &'a Claim)>,
    pub(super) is_eligible: bool,
    pub(super) has_task: bool,
    pub(super) is_inherited: bool,
    /// The holder is silent, and so is every other node.
    pub(super) is_alone: bool,
}

impl Situation<'_> {
    /// Orders the candidates: the fittest, then wired ones, then by a hash that spreads the targets.
    fn rank(&self, node: &NodeId, claim: &Claim) -> (Fitness, bool, u64) {
        // FNV-1a, with the high bits folded in.
        let hash = format!("{node}{}", self.target)
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
                (hash ^ (hash >> 32) ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
            });
        (claim.fitness, claim.link == Link::Wired, hash)
    }

    /// Returns the claims of the candidates that rank above `own`.
    pub(super) fn ahead_of(&self, own: &Claim) -> impl Iterator<Item = &Claim> {
        let own = self.rank(self.me, own);
        let usable = self.others.iter().filter(|(_, it)| it.link.is_usable());
        usable
            .filter(move |(node, it)| self.rank(node, it) > own)
            .map(|(_, claim)| *claim)
    }

    fn is_probed_ahead_of(&self, own: &Claim) -> bool {
        self.ahead_of(own)
            .any(|it| matches!(it.role, Role::Probing(_)))
    }

    /// Returns the other holder that prevails, and its term.
    fn holder(&self) -> Option<(&NodeId, &Claim, u64)> {
        let holders = self
            .others
            .iter()
            .filter_map(|(node, it)| Some((*node, *it, it.role.term()?)));
        holders.max_by_key(|(node, claim, term)| (*term, self.rank(node, claim)))
    }
}

#[derive(Debug, Default)]
pub(super) struct Seat {
    pub(super) claim: Claim,
    /// The other node that held the target last, and its term.
    pub(super) previous: Option<(NodeId, u64)>,
    /// When to call `advance` again.
    pub(super) due: Option<Millis>,
    series: u32,
    has_rival: bool,
    /// Another member has announced the target, and this holder has not answered yet.
    is_challenged: bool,
    defended_at: Option<Millis>,
    is_retry: bool,
    probes_from: Millis,
    vacant_since: Option<Millis>,
    open_since: Option<Millis>,
    unserved_since: Option<Millis>,
    outranked_since: Option<Millis>,
    unopposed_since: Option<Millis>,
}

/// Keeps `since` at the time from which a condition has been true, and returns it.
fn track(since: &mut Option<Millis>, now: Millis, is_true: bool) -> Option<Millis> {
    *since = is_true.then(|| since.unwrap_or(now));
    *since
}

impl Seat {
    pub(super) fn advance(&mut self, it: &Situation<'_>) {
        self.due = None;
        if !it.is_eligible || !self.claim.link.is_usable() {
            return self.enter(Role::Standby);
        }
        // A new role sets its own timers, and at most two changes follow each other.
        for _ in 0..3 {
            let before = self.claim.role;
            match before {
                Role::Standby => self.stand_by(it),
                Role::Probing(_) => self.probe(it),
                Role::Holding(term) => self.hold(it, term),
            }
            if self.claim.role == before {
                break;
            }
        }
    }

    pub(super) fn duty(&self, now: Millis, is_split: bool) -> Option<Duty> {
        match self.claim.role {
            Role::Standby => None,
            Role::Probing(_) => (now >= self.probes_from).then_some(Duty::Probe),
            Role::Holding(_) => Some(Duty::Hold {
                series: self.series,
                is_split,
            }),
        }
    }

    /// Returns whether this node stands by for `node`, which held the target when last heard.
    pub(super) fn awaits(&self, node: &NodeId, claim: &Claim) -> bool {
        let is_previous = self.previous.as_ref().is_some_and(|it| it.0 == *node);
        is_previous && self.claim.role == Role::Standby && claim.role.term().is_some()
    }

    /// Leaves the target to a machine that uses it, and probes again later.
    pub(super) fn back_off(&mut self, now: Millis, foreign: Option<Station>) {
        if now < self.probes_from {
            return;
        }
        // After a start, the holder answers before gossip has said that it is a member.
        // That includes a start with an inherited address, which this node has never announced.
        let is_certain = self.is_retry || self.claim.role.term().is_some() && self.series > 0;
        self.enter(Role::Probing(foreign.filter(|_| is_certain)));
        self.is_retry = true;
        self.probes_from = now.plus(RETRY_MS);
    }

    /// Has a holder announce its target again, because clients follow the latest announcement.
    pub(super) fn defend(&mut self) {
        self.is_challenged = true;
    }

    pub(super) fn announce(&mut self) {
        self.series = self.series.wrapping_add(1).max(1);
    }

    fn enter(&mut self, role: Role) {
        *self = Self {
            claim: Claim {
                role,
                ..self.claim.clone()
            },
            previous: self.previous.take().filter(|_| role.term().is_some()),
            series: self.series,
            ..Self::default()
        };
    }

    /// Returns whether `ms` have passed since `since`, and otherwise sets the timer.
    fn has_lasted(&mut self, now: Millis, since: Option<Millis>, ms: u64) -> bool {
        let end = since.map(|since| since.plus(ms));
        self.due = self
            .due
            .into_iter()
            .chain(end.filter(|end| *end > now))
            .min();
        end.is_some_and(|end| end <= now)
    }

    fn stand_by(&mut self, it: &Situation<'_>) {
        let holder = it.holder();
        // The first claim to arrive need not be the best candidate's.
        let is_probed = holder.is_none() && it.is_probed_ahead_of(&self.claim);
        let is_disputed = it
            .others
            .iter()
            .any(|(_, it)| matches!(it.role, Role::Probing(Some(_))));
        let vacant_since = track(&mut self.vacant_since, it.now, holder.is_none());
        if let Some((node, _, term)) = holder {
            self.previous = Some((node.clone(), term));
        } else if it.is_inherited {
            return self.enter(Role::Holding(UNCONFIRMED_TERM));
        } else if is_disputed || self.has_lasted(it.now, vacant_since, VACANCY_MS) {
            self.previous = None;
        }
        let is_open = match holder {
            Some((_, claim, _)) => claim.fitness < self.claim.fitness,
            None => !(is_probed || is_disputed) || self.previous.is_some(),
        };
        let is_open = is_open && it.has_task && self.claim.fitness.is_staying;
        let Some(since) = track(&mut self.open_since, it.now, is_open) else {
            return;
        };
        let turn = it.ahead_of(&self.claim).count() as u64;
        if !self.has_lasted(it.now, Some(since), turn * TURN_MS) {
            return;
        }
        match self.previous {
            Some((_, term)) if it.is_alone => self.take(term.saturating_sub(1)),
            Some((_, term)) => self.take(term.max(FIRST_TERM).saturating_add(1)),
            None => {
                self.enter(Role::Probing(None));
                self.probes_from = it.now;
            }
        }
    }

    fn take(&mut self, term: u64) {
        self.enter(Role::Holding(term));
        self.announce();
    }

    fn probe(&mut self, it: &Situation<'_>) {
        let is_second = it.is_probed_ahead_of(&self.claim);
        if it.holder().is_some() || is_second || !it.has_task || !self.claim.fitness.is_staying {
            return self.enter(Role::Standby);
        }
        let probe_ms = match it.target {
            Target::Address(_) => ADDRESS_PROBE_MS,
            Target::Name(_) => NAME_PROBE_MS,
        };
        let from = Some(self.probes_from);
        if self.has_lasted(it.now, from, 0) && self.has_lasted(it.now, from, probe_ms) {
            self.take(if it.others.is_empty() {
                UNCONFIRMED_TERM
            } else {
                FIRST_TERM
            });
        }
    }

    fn hold(&mut self, it: &Situation<'_>, term: u64) {
        let now = it.now;
        let rival = it.holder();
        let own = (term, it.rank(it.me, &self.claim));
        let winner = rival.filter(|(node, claim, term)| (*term, it.rank(node, claim)) > own);
        let is_relieved = winner.is_some_and(|(_, claim, _)| claim.fitness > self.claim.fitness);
        let outranked = track(&mut self.outranked_since, now, winner.is_some());
        let unserved = track(&mut self.unserved_since, now, !it.has_task);
        if is_relieved
            || self.has_lasted(now, outranked, RIVAL_MS)
            || self.has_lasted(now, unserved, UNSERVED_MS)
        {
            return self.enter(Role::Standby);
        }
        // Clients may have followed the rival.
        if std::mem::replace(&mut self.has_rival, rival.is_some()) != self.has_rival
            && winner.is_none()
        {
            self.announce();
        }
        // As in RFC 5227, 2.4. An answer that is not due yet is delayed, and never dropped.
        if self.is_challenged
            && (self.defended_at.is_none() || self.has_lasted(now, self.defended_at, DEFENCE_MS))
        {
            self.is_challenged = false;
            self.defended_at = Some(now);
            self.announce();
        }
        let has_yielded = |node: &NodeId| {
            it.others
                .iter()
                .any(|it| it.0 == node && it.1.role.term().is_none())
        };
        self.previous.take_if(|(node, _)| has_yielded(node));
        let is_unopposed = term == UNCONFIRMED_TERM && rival.is_none() && !it.others.is_empty();
        let unopposed = track(&mut self.unopposed_since, now, is_unopposed);
        if self.has_lasted(now, unopposed, CONFIRM_MS) {
            self.take(FIRST_TERM);
        }
    }
}
