//! Schedules the peer-to-peer transfer of a file's parts when many nodes need the file.
//!
//! A node with the complete file serves each part once and refers further requests to the
//! nodes that received it, so it sends little more than one copy in total. Downloaders serve
//! the parts that they have while fetching the rest. The caller transfers and verifies data.
//!
//! ```text
//! Taker  next ─► request any missing part ─► Giver  answer
//!        granted ◄────────────────────────── the rarest part it has
//!        arrived, failed, lied
//! ```
//!
//! Invariant: a part is downloaded from one source at a time, and a source that sent corrupt
//! data is never used again.

use crate::model::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum parts in flight per download. Each stays in memory until it is verified.
pub const COMING_MAX: usize = 4;
/// Maximum parts in flight from one source: one transfers while the next is requested.
const OPEN_MAX: usize = 2;
/// Maximum sources per download, and maximum other downloaders that a source lists.
pub const SOURCES_MAX: usize = 16;
/// Consecutive failures after which a source is dropped.
const FAILURES_MAX: u32 = 4;
/// Minimum and maximum backoff for a source that had nothing to serve, in milliseconds. Doubles
/// each time.
const PAUSE_MS: [u64; 2] = [40, 640];
/// Base backoff for a source that failed, in milliseconds. Also doubles each time.
const FAILED_MS: u64 = 500;
/// Empty responses from every source before requests insist on parts already served to others.
const FRUITLESS_MAX: u32 = 2;
/// Maximum consecutive insisting requests before a normal one is tried again. The run starts at one
/// and doubles each time normal requests yield nothing.
const INSISTED_MAX: u32 = 64;
/// A download is abandoned after this long without progress.
const STARVED_MS: u64 = 30_000;
/// How long after the last received part a source's `Answer::Soon` is still trusted.
const SOON_MS: u64 = 60_000;
/// A downloader is forgotten after this long without a request. A part takes a minute over the
/// slowest links.
const TAKER_MS: u64 = 120_000;

/// A set of a file's parts, as a bitmap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parts(Vec<u8>);

impl Parts {
    /// Returns the set of the first `count` parts.
    pub fn first(count: u32) -> Self {
        let mut parts = Self::default();
        (0..count).for_each(|part| parts.add(part));
        parts
    }

    pub fn has(&self, part: u32) -> bool {
        let byte = self.0.get(part as usize / 8);
        byte.is_some_and(|byte| byte & (1 << (part % 8)) != 0)
    }

    pub fn add(&mut self, part: u32) {
        let at = part as usize / 8;
        if self.0.len() <= at {
            self.0.resize(at + 1, 0);
        }
        self.0[at] |= 1 << (part % 8);
    }

    pub fn remove(&mut self, part: u32) {
        if let Some(byte) = self.0.get_mut(part as usize / 8) {
            *byte &= !(1 << (part % 8));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.below(u32::MAX)
    }

    /// Iterates over the parts below `count`. The bound limits the work if a peer sends an
    /// oversized bitmap.
    pub fn below(&self, count: u32) -> impl Iterator<Item = u32> {
        let bits = u32::try_from(self.0.len() * 8).unwrap_or(u32::MAX);
        (0..bits.min(count)).filter(|part| self.has(*part))
    }
}

/// The parts of a file that a node can serve.
#[derive(Clone, Copy, Debug)]
pub struct Stock<'a> {
    /// Total number of parts in the file.
    pub count: u32,
    /// `None` if the node has all parts.
    pub has: Option<&'a Parts>,
    /// Parts that the node is downloading.
    pub coming: &'a Parts,
}

/// A request to a source for one part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// The missing parts. Any of them will do.
    pub lacks: Parts,
    /// No source is serving any, so also serve a part that others have already received.
    pub insists: bool,
}

/// A source's response to a part request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Part(u32),
    /// The source is still downloading a requested part.
    Soon,
    Nothing,
}

/// A source's state for one file that it is serving.
#[derive(Debug, Default)]
pub struct Giver {
    /// How often each part has been served.
    given: BTreeMap<u32, u32>,
    takers: BTreeMap<NodeId, Millis>,
}

impl Giver {
    /// Responds to a request with the least served part. Ties are broken differently for each
    /// requester.
    pub fn answer(&mut self, now: Millis, from: &NodeId, stock: Stock<'_>, wish: &Wish) -> Answer {
        self.takers.retain(|_, last| last.plus(TAKER_MS) > now);
        self.takers.insert(from.clone(), now);
        let count = stock.count;
        let lacks = || wish.lacks.below(count);
        let held = lacks().filter(|part| stock.has.is_none_or(|has| has.has(*part)));
        let turn = spread(from.as_str()) % count.max(1);
        let rarest = held.min_by_key(|part| {
            let after = (part + count - turn) % count.max(1);
            (self.times(*part), after)
        });
        let has_others = self.takers.len() > 1 && stock.has.is_none();
        match rarest {
            Some(part) if self.times(part) == 0 || !has_others || wish.insists => {
                *self.given.entry(part).or_default() += 1;
                Answer::Part(part)
            }
            _ if lacks().any(|part| stock.coming.has(part)) => Answer::Soon,
            _ => Answer::Nothing,
        }
    }

    /// Undoes a grant that the requester did not use.
    pub fn take_back(&mut self, part: u32) {
        if let Some(times) = self.given.get_mut(&part) {
            *times = times.saturating_sub(1);
        }
    }

    /// Returns the file's other downloaders, most recent first, at most [`SOURCES_MAX`].
    pub fn others(&self, than: &NodeId) -> Vec<NodeId> {
        let mut others: Vec<_> = self
            .takers
            .iter()
            .filter(|(node, _)| *node != than)
            .collect();
        others.sort_by_key(|(_, last)| std::cmp::Reverse(**last));
        let nodes = others.into_iter().map(|(node, _)| node.clone());
        nodes.take(SOURCES_MAX).collect()
    }

    fn times(&self, part: u32) -> u32 {
        self.given.get(&part).copied().unwrap_or_default()
    }
}

/// Selects the holder that keeps a file when all holders need to free space. Every holder computes
/// the same result, and different files go to different holders.
pub fn keeper<'a>(file: &str, holders: impl IntoIterator<Item = &'a NodeId>) -> Option<&'a NodeId> {
    let number = |node: &NodeId| spread(&[file, node.as_str()].concat());
    let holders = holders.into_iter();
    holders.min_by_key(|node| (number(node), *node))
}

/// Hashes a string with 32-bit FNV-1a.
fn spread(node: &str) -> u32 {
    node.bytes().fold(0x811c_9dc5, |hash: u32, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

#[derive(Debug, Default)]
struct Source {
    /// Number of requests and parts in flight.
    open: usize,
    rests_until: Millis,
    /// Empty responses since any source last granted a part.
    fruitless: u32,
    has_soon: bool,
    failures: u32,
    /// Transfer time of its last part, which is longer for a distant or busy source. 0 before the
    /// first part, so that new sources are tried first.
    took_ms: u64,
}

/// The next action of a download.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    Done,
    Ask {
        source: NodeId,
        wish: Wish,
    },
    /// Wait until this time or the next event.
    Wait(Millis),
    /// No source has the remaining parts.
    Lost,
}

/// The state of one file's download.
#[derive(Debug)]
pub struct Taker {
    lacks: Parts,
    coming: Parts,
    /// When each part in `coming` was granted.
    since: BTreeMap<u32, Millis>,
    sources: BTreeMap<NodeId, Source>,
    liars: BTreeSet<NodeId>,
    /// When a part was last granted, received or announced as coming soon.
    fed_at: Millis,
    /// When a part last arrived.
    part_at: Millis,
    /// Insisting requests left in the current run. `insisted` is the length of the latest run.
    insisting: u32,
    insisted: u32,
}

impl Taker {
    pub fn new(now: Millis, lacks: Parts, sources: impl IntoIterator<Item = NodeId>) -> Self {
        let mut taker = Self {
            lacks,
            coming: Parts::default(),
            since: BTreeMap::new(),
            sources: BTreeMap::new(),
            liars: BTreeSet::new(),
            fed_at: now,
            part_at: now,
            insisting: 0,
            insisted: 0,
        };
        taker.hear_of(sources);
        taker
    }

    /// Adds nodes that may have parts of the file as sources.
    pub fn hear_of(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if self.sources.len() < SOURCES_MAX && !self.liars.contains(&node) {
                self.sources.entry(node).or_default();
            }
        }
    }

    pub fn coming(&self) -> &Parts {
        &self.coming
    }

    pub fn next(&mut self, now: Millis) -> Next {
        if self.lacks.is_empty() {
            return Next::Done;
        }
        let under_way: usize = self.sources.values().map(|source| source.open).sum();
        if under_way == 0 && (self.sources.is_empty() || self.fed_at.plus(STARVED_MS) <= now) {
            return Next::Lost;
        }
        let mut lacks = self.lacks.clone();
        self.coming.iter().for_each(|part| lacks.remove(part));
        let later = now.plus(PAUSE_MS[1]);
        if lacks.is_empty() || under_way >= COMING_MAX {
            return Next::Wait(later);
        }
        if self.insisting == 0 && self.coming.is_empty() && self.is_left_out(now) {
            self.insisted = (self.insisted * 2).clamp(1, INSISTED_MAX);
            self.insisting = self.insisted;
            let sources = self.sources.values_mut();
            let sound = sources.filter(|source| source.failures == 0);
            sound.for_each(|source| (source.fruitless, source.rests_until) = (0, now));
        }
        let insists = self.insisting > 0;
        let free = self.sources.iter_mut();
        let mut free: Vec<_> = free.filter(|(_, source)| source.open < OPEN_MAX).collect();
        free.sort_by_key(|(_, source)| (source.rests_until.max(now), source.open, source.took_ms));
        match free.into_iter().next() {
            None => Next::Wait(later),
            Some((_, source)) if source.rests_until > now => Next::Wait(source.rests_until),
            Some((node, source)) => {
                source.open += 1;
                self.insisting = self.insisting.saturating_sub(1);
                Next::Ask {
                    source: node.clone(),
                    wish: Wish { lacks, insists },
                }
            }
        }
    }

    /// Returns true if no source serves parts without an insisting request. Ignores failing
    /// sources.
    fn is_left_out(&self, now: Millis) -> bool {
        let is_soon = now.since(self.part_at) < SOON_MS;
        self.sources.values().all(|source| {
            let has_nothing = source.fruitless >= FRUITLESS_MAX;
            source.failures > 0 || (has_nothing && !(source.has_soon && is_soon))
        })
    }

    /// Records that a source granted `part`. `insisted` is the request's flag. Returns false if the
    /// part is no longer needed.
    pub fn granted(&mut self, now: Millis, from: &NodeId, part: u32, insisted: bool) -> bool {
        let is_wanted = self.lacks.has(part) && !self.coming.has(part);
        if is_wanted {
            self.fed_at = now;
            self.coming.add(part);
            self.since.insert(part, now);
            if !insisted {
                self.insisted = 0;
            }
            let sources = self.sources.values_mut();
            sources.for_each(|source| source.fruitless = 0);
        } else if let Some(source) = self.sources.get_mut(from) {
            source.open = source.open.saturating_sub(1);
            source.rests_until = now.plus(PAUSE_MS[0]);
        }
        is_wanted
    }

    /// Records that a source has nothing to serve at the moment.
    pub fn refused(&mut self, now: Millis, from: &NodeId, is_soon: bool) {
        if let Some(source) = self.sources.get_mut(from) {
            source.open = source.open.saturating_sub(1);
            source.has_soon = is_soon;
            source.failures = 0;
            if is_soon && now.since(self.part_at) < SOON_MS {
                self.fed_at = now;
            }
            let pause = PAUSE_MS[0] << source.fruitless.min(4);
            source.fruitless = source.fruitless.saturating_add(1);
            source.rests_until = now.plus(pause.min(PAUSE_MS[1]));
        }
    }

    /// Records that a part was received and verified.
    pub fn arrived(&mut self, now: Millis, from: &NodeId, part: u32) {
        (self.fed_at, self.part_at) = (now, now);
        self.lacks.remove(part);
        self.coming.remove(part);
        let since = self.since.remove(&part);
        if let Some(source) = self.sources.get_mut(from) {
            source.open = source.open.saturating_sub(1);
            source.failures = 0;
            source.took_ms = since.map_or(0, |since| now.since(since));
        }
    }

    /// Records that a source was unreachable or disconnected, before or during a part. Returns true
    /// if the source is dropped.
    pub fn failed(&mut self, now: Millis, from: &NodeId, part: Option<u32>) -> bool {
        part.into_iter().for_each(|part| self.coming.remove(part));
        let Some(source) = self.sources.get_mut(from) else {
            return false;
        };
        source.open = source.open.saturating_sub(1);
        source.failures += 1;
        source.rests_until = now.plus(FAILED_MS << source.failures.min(FAILURES_MAX));
        let is_over = source.failures >= FAILURES_MAX;
        if is_over {
            self.sources.remove(from);
        }
        is_over
    }

    /// Bans a source that sent corrupt data.
    pub fn lied(&mut self, from: &NodeId, part: u32) {
        self.coming.remove(part);
        self.sources.remove(from);
        self.liars.insert(from.clone());
    }
}

/// Simulates nodes that download one file from each other, in virtual time.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    const PARTS: u32 = 40;

    struct Node {
        id: NodeId,
        /// Start time of its download. `until` is when its last part arrived.
        from: Millis,
        until: Option<Millis>,
        /// `None` if it has the whole file from the start.
        taker: Option<Taker>,
        has: Parts,
        giver: Giver,
        sent: u32,
        lies: bool,
    }

    /// A part in flight.
    struct Moving {
        at: Millis,
        from: usize,
        to: usize,
        part: u32,
    }

    fn id(number: usize) -> NodeId {
        format!("node{number}").into()
    }

    /// Start time of the late downloader.
    const LATE: Millis = Millis(60_000);

    /// Simulates one seeder, `liars` corrupt sources and `takers` downloaders, of which the last
    /// starts late if `has_late`. Returns the nodes once all downloads are complete.
    fn world(seed: u8, takers: usize, liars: usize, has_late: bool) -> Vec<Node> {
        let mut random = Random::new([seed; 32]);
        let mut nodes: Vec<Node> = (0..=takers + liars)
            .map(|number| {
                let takes = number > liars;
                let known = (0..=liars).map(id);
                let is_late = has_late && number == takers + liars;
                let from = if is_late { LATE } else { Millis(0) };
                Node {
                    id: id(number),
                    from,
                    until: None,
                    taker: takes.then(|| Taker::new(from, Parts::first(PARTS), known)),
                    has: Parts::default(),
                    giver: Giver::default(),
                    sent: 0,
                    lies: (1..=liars).contains(&number),
                }
            })
            .collect();
        let mut moving: Vec<Moving> = Vec::new();
        for now in (0..600_000).step_by(5).map(Millis) {
            for part in moving
                .extract_if(.., |part| part.at <= now)
                .collect::<Vec<_>>()
            {
                arrive(&mut nodes, now, &part);
            }
            for to in liars + 1..nodes.len() {
                if nodes[to].from <= now {
                    ask(&mut nodes, now, to, &mut moving, &mut random);
                }
            }
            let is_whole = |node: &Node| node.taker.as_ref().is_none_or(|of| of.lacks.is_empty());
            if nodes.iter().all(is_whole) {
                return nodes;
            }
        }
        panic!("seed {seed}: not all have it after ten minutes");
    }

    fn arrive(nodes: &mut [Node], now: Millis, moved: &Moving) {
        let (from, lies) = (nodes[moved.from].id.clone(), nodes[moved.from].lies);
        let to = &mut nodes[moved.to];
        let Some(taker) = &mut to.taker else { return };
        if lies {
            taker.lied(&from, moved.part);
        } else {
            taker.arrived(now, &from, moved.part);
            to.until = Some(now);
            to.has.add(moved.part);
        }
    }

    fn ask(
        nodes: &mut [Node],
        now: Millis,
        to: usize,
        moving: &mut Vec<Moving>,
        random: &mut Random,
    ) {
        let asker = nodes[to].id.clone();
        let mut taker = nodes[to].taker.take().expect("it takes");
        while let Next::Ask { source, wish } = taker.next(now) {
            let insists = wish.insists;
            let from = nodes.iter().position(|node| node.id == source);
            let from = from.expect("a node that there is");
            let giver = &mut nodes[from];
            let coming = giver.taker.as_ref().map(|of| of.coming().clone());
            let takes = giver.taker.as_ref().filter(|of| !of.lacks.is_empty());
            let stock = Stock {
                count: PARTS,
                has: takes.map(|_| &giver.has),
                coming: &coming.unwrap_or_default(),
            };
            let answer = giver.giver.answer(now, &asker, stock, &wish);
            taker.hear_of(giver.giver.others(&asker));
            match answer {
                Answer::Part(part) if taker.granted(now, &source, part, insists) => {
                    giver.sent += 1;
                    let at = now.plus(50 + random.below(200) as u64);
                    moving.push(Moving { at, from, to, part });
                }
                Answer::Part(part) => giver.giver.take_back(part),
                answer => taker.refused(now, &source, answer == Answer::Soon),
            }
        }
        assert_ne!(taker.next(now), Next::Lost, "the first holder is there");
        nodes[to].taker = Some(taker);
    }

    #[test]
    fn all_downloads_complete_and_the_seeder_sends_about_one_copy() {
        for seed in 0..20 {
            for takers in [1, 2, 4, 9] {
                let nodes = world(seed, takers, 0, false);
                let sent = nodes[0].sent;
                assert!(
                    sent <= PARTS * 3 / 2,
                    "seed {seed}, {takers} takers: the first sent {sent} parts of {PARTS}"
                );
            }
        }
    }

    #[test]
    fn a_late_downloader_is_served_without_delay() {
        for seed in 0..20 {
            let nodes = world(seed, 5, 0, true);
            let took = nodes[5].until.expect("it has all").since(LATE);
            // Four at a time, an eighth of a second each.
            assert!(took < 4 * 1250, "seed {seed}: {took} ms");
        }
    }

    #[test]
    fn parts_beyond_the_part_count_are_ignored() {
        let said = Parts::first(20);
        assert!(said.below(3).eq(0..3));
        assert!(said.below(30).eq(0..20));
    }

    #[test]
    fn only_corrupt_sources_are_banned() {
        for seed in 0..20 {
            let nodes = world(seed, 3, 2, false);
            for node in nodes.iter().skip(3) {
                let taker = node.taker.as_ref().expect("a taker");
                assert!(taker.liars.iter().all(|liar| [id(1), id(2)].contains(liar)));
            }
        }
    }

    #[test]
    fn a_failing_source_backs_off_and_is_dropped_which_ends_the_download() {
        let mut taker = Taker::new(Millis(0), Parts::first(1), [id(0)]);
        let mut now = Millis(0);
        for time in 1..=FAILURES_MAX {
            let Next::Ask { source, .. } = taker.next(now) else {
                panic!("the source is asked again")
            };
            let is_over = taker.failed(now, &source, None);
            assert_eq!(is_over, time == FAILURES_MAX);
            if let Next::Wait(until) = taker.next(now) {
                now = until;
            }
        }
        assert_eq!(taker.next(now), Next::Lost);
    }

    #[test]
    fn a_source_that_always_answers_soon_is_not_trusted_for_long() {
        let [holder, liar, gone, own] = [0, 1, 2, 3].map(id);
        let none = Parts::default();
        let stock = Stock {
            count: 2,
            has: None,
            coming: &none,
        };
        // The holder served both parts to a node that does not share them.
        let mut giver = Giver::default();
        for part in [0, 1] {
            let mut lacks = Parts::default();
            lacks.add(part);
            let wish = Wish {
                lacks,
                insists: false,
            };
            let answer = giver.answer(Millis(0), &gone, stock, &wish);
            assert_eq!(answer, Answer::Part(part));
        }
        let mut taker = Taker::new(Millis(0), Parts::first(2), [holder, liar.clone()]);
        let mut now = Millis(0);
        loop {
            match taker.next(now) {
                Next::Done => break,
                Next::Lost => panic!("the holder is there, at {now:?}"),
                Next::Wait(until) => now = until,
                Next::Ask { source, .. } if source == liar => taker.refused(now, &source, true),
                Next::Ask { source, wish } => match giver.answer(now, &own, stock, &wish) {
                    Answer::Part(part) => {
                        assert!(taker.granted(now, &source, part, wish.insists));
                        taker.arrived(now, &source, part);
                    }
                    answer => taker.refused(now, &source, answer == Answer::Soon),
                },
            }
            assert!(now < Millis(3 * SOON_MS), "it still waits for the liar");
        }
    }

    #[test]
    fn holders_agree_on_the_keeper_and_files_spread_over_holders() {
        let nodes: Vec<NodeId> = (0..3).map(id).collect();
        let files = (0..20).map(|number| format!("file{number}"));
        let keepers = files.map(|file| {
            let keeper = keeper(&file, &nodes);
            assert_eq!(keeper, super::keeper(&file, nodes.iter().rev()));
            keeper.expect("one of them")
        });
        assert_eq!(keepers.collect::<BTreeSet<_>>().len(), nodes.len());
    }

    #[test]
    fn the_fastest_source_is_tried_first() {
        let mut taker = Taker::new(Millis(0), Parts::first(3), [id(0), id(1)]);
        for part in [0, 1] {
            let source = id(part as usize);
            assert!(matches!(taker.next(Millis(0)), Next::Ask { source: of, .. } if of == source));
            assert!(taker.granted(Millis(0), &source, part, false));
        }
        taker.arrived(Millis(100), &id(1), 1);
        taker.arrived(Millis(900), &id(0), 0);
        assert!(matches!(taker.next(Millis(900)), Next::Ask { source, .. } if source == id(1)));
    }

    #[test]
    fn a_part_is_granted_once_and_a_stalled_download_gives_up() {
        let mut taker = Taker::new(Millis(0), Parts::first(2), [id(0), id(1)]);
        for source in [id(0), id(1)] {
            assert!(matches!(taker.next(Millis(0)), Next::Ask { source: of, .. } if of == source));
        }
        assert!(taker.granted(Millis(0), &id(0), 1, false));
        assert!(
            !taker.granted(Millis(0), &id(1), 1, false),
            "it is on its way"
        );
        assert!(
            !taker.granted(Millis(0), &id(1), 7, false),
            "it was not asked for"
        );
        taker.failed(Millis(0), &id(0), Some(1));
        assert_eq!(taker.next(Millis(STARVED_MS)), Next::Lost);
    }
}
