//! Schedules the peer-to-peer transfer of a file's parts when many nodes need the file.
//!
//! A node with the complete file serves each part once and refers further requests to the
//! nodes that received it, so it sends little more than one copy in total. Downloaders serve
//! the parts that they have while fetching the rest. The caller transfers and verifies data.
//!
//! ```text
//! Downloader  next ─► request any missing part ─► Seeder  answer
//!        granted ◄─────────────────────────────── the rarest part it has
//!        arrived, failed, lied
//! ```
//!
//! Invariant: a part is downloaded from one source at a time, and a source that sent corrupt
//! data is never used again.

use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum parts in flight per download. Each stays in memory until it is verified.
pub const IN_FLIGHT_MAX: usize = 4;
/// Maximum parts in flight from one source: one transfers while the next is requested.
const SOURCE_IN_FLIGHT_MAX: usize = 2;
/// Maximum sources per download, and maximum other downloaders that a source lists.
pub const SOURCES_MAX: usize = 16;
/// A download of few parts takes at most this many sources for each, and as many more. Every source
/// costs both nodes a handshake.
const SOURCES_PER_PART: usize = 2;
/// Consecutive failures after which a source is dropped.
const FAILURES_MAX: u32 = 4;
/// Minimum and maximum backoff for a source that had nothing to serve, in milliseconds. Doubles
/// each time.
const BACKOFF_MS: [u64; 2] = [40, 640];
/// Base backoff for a source that failed, in milliseconds. Also doubles each time.
const FAILURE_BACKOFF_MS: u64 = 500;
/// Empty responses from every source before requests force parts already served to others.
const EMPTY_REPLIES_MAX: u32 = 2;
/// Maximum consecutive forced requests before a normal one is tried again. The run starts at one
/// and doubles each time normal requests yield nothing.
const FORCED_RUN_MAX: u32 = 64;
/// A download is abandoned after this long without progress.
const STALL_TIMEOUT_MS: u64 = 30_000;
/// How long after the last received part a source's `PartResponse::Soon` is still trusted.
const SOON_TIMEOUT_MS: u64 = 60_000;
/// A downloader is forgotten after this long without a request. A part takes a minute over the
/// slowest links.
const DOWNLOADER_TTL_MS: u64 = 120_000;

/// A set of a file's parts, as a bitmap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartSet {
    bitmap: Vec<u8>,
}

impl PartSet {
    /// Returns the set of the first `count` parts.
    pub fn first(count: u32) -> Self {
        let mut parts = Self::default();
        (0..count).for_each(|part| parts.add(part));
        parts
    }

    pub fn has(&self, part: u32) -> bool {
        let byte = self.bitmap.get(part as usize / 8);
        byte.is_some_and(|byte| byte & (1 << (part % 8)) != 0)
    }

    pub fn add(&mut self, part: u32) {
        let at = part as usize / 8;
        if self.bitmap.len() <= at {
            self.bitmap.resize(at + 1, 0);
        }
        self.bitmap[at] |= 1 << (part % 8);
    }

    pub fn remove(&mut self, part: u32) {
        if let Some(byte) = self.bitmap.get_mut(part as usize / 8) {
            *byte &= !(1 << (part % 8));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.bitmap.iter().all(|byte| *byte == 0)
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.below(u32::MAX)
    }

    /// Iterates over the parts below `count`. The bound limits the work if a peer sends an
    /// oversized bitmap.
    pub fn below(&self, count: u32) -> impl Iterator<Item = u32> {
        let bits = u32::try_from(self.bitmap.len() * 8).unwrap_or(u32::MAX);
        (0..bits.min(count)).filter(|part| self.has(*part))
    }
}

/// The parts of a file that a node can serve.
#[derive(Clone, Copy, Debug)]
pub struct Availability<'a> {
    /// Total number of parts in the file.
    pub count: u32,
    /// `None` if the node has all parts.
    pub has: Option<&'a PartSet>,
    /// Parts that the node is downloading.
    pub coming: &'a PartSet,
}

/// A request to a source for one part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRequest {
    /// The missing parts. Any of them will do.
    pub lacks: PartSet,
    /// A forced request: no source is serving any, so also serve a part that others already have.
    pub insists: bool,
}

/// A source's response to a part request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartResponse {
    Part(u32),
    /// The source is still downloading a requested part.
    Soon,
    Nothing,
}

/// A source's state for one file that it is serving.
#[derive(Debug, Default)]
pub struct Seeder {
    /// How often each part has been served.
    served: BTreeMap<u32, u32>,
    downloaders: BTreeMap<NodeId, Millis>,
}

impl Seeder {
    /// Responds to a request with the least served part. Ties are broken differently for each
    /// requester.
    pub fn answer(
        &mut self,
        now: Millis,
        from: &NodeId,
        available: Availability<'_>,
        request: &PartRequest,
    ) -> PartResponse {
        self.downloaders
            .retain(|_, last| last.plus(DOWNLOADER_TTL_MS) > now);
        self.downloaders.insert(from.clone(), now);
        let count = available.count;
        let missing = || request.lacks.below(count);
        let servable = missing().filter(|part| available.has.is_none_or(|has| has.has(*part)));
        let offset = fnv1a(from.as_str()) % count.max(1);
        let rarest = servable.min_by_key(|part| {
            let after = (part + count - offset) % count.max(1);
            (self.times_served(*part), after)
        });
        let has_others = self.downloaders.len() > 1 && available.has.is_none();
        match rarest {
            Some(part) if self.times_served(part) == 0 || !has_others || request.insists => {
                *self.served.entry(part).or_default() += 1;
                PartResponse::Part(part)
            }
            _ if missing().any(|part| available.coming.has(part)) => PartResponse::Soon,
            _ => PartResponse::Nothing,
        }
    }

    /// Undoes a grant that the requester did not use.
    pub fn take_back(&mut self, part: u32) {
        if let Some(times) = self.served.get_mut(&part) {
            *times = times.saturating_sub(1);
        }
    }

    /// Returns the file's other downloaders, most recent first, at most [`SOURCES_MAX`].
    pub fn others(&self, except: &NodeId) -> Vec<NodeId> {
        let mut others: Vec<_> = self
            .downloaders
            .iter()
            .filter(|(node, _)| *node != except)
            .collect();
        others.sort_by_key(|(_, last)| std::cmp::Reverse(**last));
        let nodes = others.into_iter().map(|(node, _)| node.clone());
        nodes.take(SOURCES_MAX).collect()
    }

    fn times_served(&self, part: u32) -> u32 {
        self.served.get(&part).copied().unwrap_or_default()
    }
}

/// Selects the holder that keeps a file when all holders need to free space. Every holder computes
/// the same result, and different files go to different holders.
pub fn designated_holder<'a>(
    file: &str,
    holders: impl IntoIterator<Item = &'a NodeId>,
) -> Option<&'a NodeId> {
    let score = |node: &NodeId| fnv1a(&[file, node.as_str()].concat());
    let holders = holders.into_iter();
    holders.min_by_key(|node| (score(node), *node))
}

/// Hashes a string with 32-bit FNV-1a.
pub(super) fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash: u32, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

#[derive(Debug, Default)]
struct Source {
    /// Number of requests and parts in flight.
    in_flight: usize,
    backoff_until: Millis,
    /// Empty responses since any source last granted a part.
    empty_replies: u32,
    has_soon: bool,
    failures: u32,
    /// Transfer time of its last part, which is longer for a distant or busy source. 0 before the
    /// first part, so that new sources are tried first.
    last_transfer_ms: u64,
}

/// The next action of a download.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownloadAction {
    Done,
    Ask {
        source: NodeId,
        wish: PartRequest,
    },
    /// Wait until this time or the next event.
    Wait(Millis),
    /// No source has the remaining parts.
    Lost,
}

/// The state of one file's download.
#[derive(Debug)]
pub struct Downloader {
    missing: PartSet,
    in_flight: PartSet,
    /// When each part in `coming` was granted.
    granted_at: BTreeMap<u32, Millis>,
    sources: BTreeMap<NodeId, Source>,
    sources_max: usize,
    banned: BTreeSet<NodeId>,
    /// When a part was last granted, received or announced as coming soon.
    progress_at: Millis,
    /// When a part last arrived.
    last_part_at: Millis,
    /// Forced requests left in the current run. `forced_run` is the length of the latest run.
    forced_left: u32,
    forced_run: u32,
}

impl Downloader {
    pub fn new(now: Millis, missing: PartSet, sources: impl IntoIterator<Item = NodeId>) -> Self {
        let mut downloader = Self {
            sources_max: ((missing.iter().count() + 1) * SOURCES_PER_PART).min(SOURCES_MAX),
            missing,
            in_flight: PartSet::default(),
            granted_at: BTreeMap::new(),
            sources: BTreeMap::new(),
            banned: BTreeSet::new(),
            progress_at: now,
            last_part_at: now,
            forced_left: 0,
            forced_run: 0,
        };
        downloader.hear_of(sources);
        downloader
    }

    /// Registers more nodes from which segments of this download may be requested.
    pub fn hear_of(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if self.sources.len() < self.sources_max && !self.banned.contains(&node) {
                self.sources.entry(node).or_default();
            }
        }
    }

    pub fn coming(&self) -> &PartSet {
        &self.in_flight
    }

    pub fn next(&mut self, now: Millis) -> DownloadAction {
        if self.missing.is_empty() {
            return DownloadAction::Done;
        }
        let in_flight: usize = self.sources.values().map(|source| source.in_flight).sum();
        if in_flight == 0
            && (self.sources.is_empty() || self.progress_at.plus(STALL_TIMEOUT_MS) <= now)
        {
            return DownloadAction::Lost;
        }
        let mut missing = self.missing.clone();
        self.in_flight.iter().for_each(|part| missing.remove(part));
        let later = now.plus(BACKOFF_MS[1]);
        if missing.is_empty() || in_flight >= IN_FLIGHT_MAX {
            return DownloadAction::Wait(later);
        }
        if self.forced_left == 0 && self.in_flight.is_empty() && self.is_starved(now) {
            self.forced_run = (self.forced_run * 2).clamp(1, FORCED_RUN_MAX);
            self.forced_left = self.forced_run;
            let sources = self.sources.values_mut();
            for source in sources.filter(|source| source.failures == 0) {
                source.empty_replies = 0;
                source.backoff_until = now;
            }
        }
        let insists = self.forced_left > 0;
        let free = self.sources.iter_mut();
        let mut free: Vec<_> = free
            .filter(|(_, source)| source.in_flight < SOURCE_IN_FLIGHT_MAX)
            .collect();
        free.sort_by_key(|(_, source)| {
            (
                source.backoff_until.max(now),
                source.in_flight,
                source.last_transfer_ms,
            )
        });
        match free.into_iter().next() {
            None => DownloadAction::Wait(later),
            Some((_, source)) if source.backoff_until > now => {
                DownloadAction::Wait(source.backoff_until)
            }
            Some((node, source)) => {
                source.in_flight += 1;
                self.forced_left = self.forced_left.saturating_sub(1);
                DownloadAction::Ask {
                    source: node.clone(),
                    wish: PartRequest {
                        lacks: missing,
                        insists,
                    },
                }
            }
        }
    }

    /// Returns true if no source serves parts without a forced request. Ignores failing
    /// sources.
    fn is_starved(&self, now: Millis) -> bool {
        let is_soon = now.since(self.last_part_at) < SOON_TIMEOUT_MS;
        self.sources.values().all(|source| {
            let has_nothing = source.empty_replies >= EMPTY_REPLIES_MAX;
            source.failures > 0 || (has_nothing && !(source.has_soon && is_soon))
        })
    }

    /// Records that a source granted `part`. `forced_run` is the request's flag. Returns false if
    /// the part is no longer needed.
    pub fn granted(&mut self, now: Millis, from: &NodeId, part: u32, insisted: bool) -> bool {
        let is_wanted = self.missing.has(part) && !self.in_flight.has(part);
        if is_wanted {
            self.progress_at = now;
            self.in_flight.add(part);
            self.granted_at.insert(part, now);
            if !insisted {
                self.forced_run = 0;
            }
            let sources = self.sources.values_mut();
            sources.for_each(|source| source.empty_replies = 0);
        } else if let Some(source) = self.sources.get_mut(from) {
            source.in_flight = source.in_flight.saturating_sub(1);
            source.backoff_until = now.plus(BACKOFF_MS[0]);
        }
        is_wanted
    }

    /// Records that a source has nothing to serve at the moment.
    pub fn refused(&mut self, now: Millis, from: &NodeId, is_soon: bool) {
        if let Some(source) = self.sources.get_mut(from) {
            source.in_flight = source.in_flight.saturating_sub(1);
            source.has_soon = is_soon;
            source.failures = 0;
            if is_soon && now.since(self.last_part_at) < SOON_TIMEOUT_MS {
                self.progress_at = now;
            }
            let backoff = BACKOFF_MS[0] << source.empty_replies.min(4);
            source.empty_replies = source.empty_replies.saturating_add(1);
            source.backoff_until = now.plus(backoff.min(BACKOFF_MS[1]));
        }
    }

    /// Records that a part was received and verified.
    pub fn arrived(&mut self, now: Millis, from: &NodeId, part: u32) {
        self.progress_at = now;
        self.last_part_at = now;
        self.missing.remove(part);
        self.in_flight.remove(part);
        let since = self.granted_at.remove(&part);
        if let Some(source) = self.sources.get_mut(from) {
            source.in_flight = source.in_flight.saturating_sub(1);
            source.failures = 0;
            source.last_transfer_ms = since.map_or(0, |since| now.since(since));
        }
    }

    /// Records that a source was unreachable or disconnected, before or during a part. Returns true
    /// if the source is dropped.
    pub fn failed(&mut self, now: Millis, from: &NodeId, part: Option<u32>) -> bool {
        part.into_iter()
            .for_each(|part| self.in_flight.remove(part));
        let Some(source) = self.sources.get_mut(from) else {
            return false;
        };
        source.in_flight = source.in_flight.saturating_sub(1);
        source.failures += 1;
        source.backoff_until = now.plus(FAILURE_BACKOFF_MS << source.failures.min(FAILURES_MAX));
        let is_dropped = source.failures >= FAILURES_MAX;
        if is_dropped {
            self.sources.remove(from);
        }
        is_dropped
    }

    /// Bans a source that sent corrupt data.
    pub fn lied(&mut self, from: &NodeId, part: u32) {
        self.in_flight.remove(part);
        self.sources.remove(from);
        self.banned.insert(from.clone());
    }
}

/// Simulates nodes that download one file from each other, in virtual time.
#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::random::Random;

    const PARTS: u32 = 40;

    struct Node {
        id: NodeId,
        /// Start time of its download. `finished_at` is when its last part arrived.
        started_at: Millis,
        finished_at: Option<Millis>,
        /// `None` if it has the whole file from the start.
        downloader: Option<Downloader>,
        has: PartSet,
        seeder: Seeder,
        sent: u32,
        is_corrupt: bool,
    }

    /// A part in flight.
    struct Transfer {
        at: Millis,
        from: usize,
        to: usize,
        part: u32,
    }

    fn id(score: usize) -> NodeId {
        format!("node{score}").into()
    }

    /// Start time of the late downloader.
    const LATE_START: Millis = Millis(60_000);

    /// Simulates one seeder, `corrupt` corrupt sources and `downloaders` downloaders, of which the
    /// last starts late if `has_late`. Returns the nodes once all downloads are complete.
    fn simulate(seed: u8, downloaders: usize, corrupt: usize, has_late: bool) -> Vec<Node> {
        let mut random = Random::new([seed; 32]);
        let mut nodes: Vec<Node> = (0..=downloaders + corrupt)
            .map(|score| {
                let downloads = score > corrupt;
                let known = (0..=corrupt).map(id);
                let is_late = has_late && score == downloaders + corrupt;
                let from = if is_late { LATE_START } else { Millis(0) };
                Node {
                    id: id(score),
                    started_at: from,
                    finished_at: None,
                    downloader: downloads
                        .then(|| Downloader::new(from, PartSet::first(PARTS), known)),
                    has: PartSet::default(),
                    seeder: Seeder::default(),
                    sent: 0,
                    is_corrupt: (1..=corrupt).contains(&score),
                }
            })
            .collect();
        let mut transfers: Vec<Transfer> = Vec::new();
        for now in (0..600_000).step_by(5).map(Millis) {
            for part in transfers
                .extract_if(.., |part| part.at <= now)
                .collect::<Vec<_>>()
            {
                deliver(&mut nodes, now, &part);
            }
            for to in corrupt + 1..nodes.len() {
                if nodes[to].started_at <= now {
                    request_parts(&mut nodes, now, to, &mut transfers, &mut random);
                }
            }
            let is_complete = |node: &Node| {
                node.downloader
                    .as_ref()
                    .is_none_or(|it| it.missing.is_empty())
            };
            if nodes.iter().all(is_complete) {
                return nodes;
            }
        }
        panic!("seed {seed}: not all have it after ten minutes");
    }

    fn deliver(nodes: &mut [Node], now: Millis, transfer: &Transfer) {
        let from = nodes[transfer.from].id.clone();
        let is_corrupt = nodes[transfer.from].is_corrupt;
        let to = &mut nodes[transfer.to];
        let Some(downloader) = &mut to.downloader else {
            return;
        };
        if is_corrupt {
            downloader.lied(&from, transfer.part);
        } else {
            downloader.arrived(now, &from, transfer.part);
            to.finished_at = Some(now);
            to.has.add(transfer.part);
        }
    }

    fn request_parts(
        nodes: &mut [Node],
        now: Millis,
        to: usize,
        transfers: &mut Vec<Transfer>,
        random: &mut Random,
    ) {
        let requester = nodes[to].id.clone();
        let mut downloader = nodes[to]
            .downloader
            .take()
            .expect("the node is a downloader");
        while let DownloadAction::Ask {
            source,
            wish: request,
        } = downloader.next(now)
        {
            let insists = request.insists;
            let from = nodes.iter().position(|node| node.id == source);
            let from = from.expect("the source exists");
            let seeder = &mut nodes[from];
            let in_flight = seeder.downloader.as_ref().map(|it| it.coming().clone());
            let downloads = seeder
                .downloader
                .as_ref()
                .filter(|it| !it.missing.is_empty());
            let available = Availability {
                count: PARTS,
                has: downloads.map(|_| &seeder.has),
                coming: &in_flight.unwrap_or_default(),
            };
            let response = seeder.seeder.answer(now, &requester, available, &request);
            downloader.hear_of(seeder.seeder.others(&requester));
            match response {
                PartResponse::Part(part) if downloader.granted(now, &source, part, insists) => {
                    seeder.sent += 1;
                    let at = now.plus(50 + random.below(200) as u64);
                    transfers.push(Transfer { at, from, to, part });
                }
                PartResponse::Part(part) => seeder.seeder.take_back(part),
                response => downloader.refused(now, &source, response == PartResponse::Soon),
            }
        }
        assert_ne!(
            downloader.next(now),
            DownloadAction::Lost,
            "the first holder is there"
        );
        nodes[to].downloader = Some(downloader);
    }

    #[test]
    fn all_downloads_complete_and_the_seeder_sends_about_one_copy() {
        for seed in 0..20 {
            for downloaders in [1, 2, 4, 9] {
                let nodes = simulate(seed, downloaders, 0, false);
                let sent = nodes[0].sent;
                assert!(
                    sent <= PARTS * 3 / 2,
                    "seed {seed}, {downloaders} downloaders: the seeder sent {sent} parts of {PARTS}"
                );
            }
        }
    }

    #[test]
    fn a_late_downloader_is_served_without_delay() {
        for seed in 0..20 {
            let nodes = simulate(seed, 5, 0, true);
            let took = nodes[5]
                .finished_at
                .expect("the download finished")
                .since(LATE_START);
            // Four at a time, an eighth of a second each.
            assert!(took < 4 * 1250, "seed {seed}: {took} ms");
        }
    }

    #[test]
    fn parts_beyond_the_part_count_are_ignored() {
        let parts = PartSet::first(20);
        assert!(parts.below(3).eq(0..3));
        assert!(parts.below(30).eq(0..20));
    }

    #[test]
    fn only_corrupt_sources_are_banned() {
        for seed in 0..20 {
            let nodes = simulate(seed, 3, 2, false);
            for node in nodes.iter().skip(3) {
                let downloader = node.downloader.as_ref().expect("a downloader");
                assert!(
                    downloader
                        .banned
                        .iter()
                        .all(|liar| [id(1), id(2)].contains(liar))
                );
            }
        }
    }

    #[test]
    fn a_failing_source_backs_off_and_is_dropped_which_ends_the_download() {
        let mut downloader = Downloader::new(Millis(0), PartSet::first(1), [id(0)]);
        let mut now = Millis(0);
        for time in 1..=FAILURES_MAX {
            let DownloadAction::Ask { source, .. } = downloader.next(now) else {
                panic!("the source is asked again")
            };
            let is_dropped = downloader.failed(now, &source, None);
            assert_eq!(is_dropped, time == FAILURES_MAX);
            if let DownloadAction::Wait(until) = downloader.next(now) {
                now = until;
            }
        }
        assert_eq!(downloader.next(now), DownloadAction::Lost);
    }

    #[test]
    fn a_source_that_always_answers_soon_is_not_trusted_for_long() {
        let [holder, liar, gone, own] = [0, 1, 2, 3].map(id);
        let none = PartSet::default();
        let available = Availability {
            count: 2,
            has: None,
            coming: &none,
        };
        // The holder served both parts to a node that does not share them.
        let mut seeder = Seeder::default();
        for part in [0, 1] {
            let mut missing = PartSet::default();
            missing.add(part);
            let request = PartRequest {
                lacks: missing,
                insists: false,
            };
            let response = seeder.answer(Millis(0), &gone, available, &request);
            assert_eq!(response, PartResponse::Part(part));
        }
        let mut downloader = Downloader::new(Millis(0), PartSet::first(2), [holder, liar.clone()]);
        let mut now = Millis(0);
        loop {
            match downloader.next(now) {
                DownloadAction::Done => break,
                DownloadAction::Lost => panic!("the holder is there, at {now:?}"),
                DownloadAction::Wait(until) => now = until,
                DownloadAction::Ask { source, .. } if source == liar => {
                    downloader.refused(now, &source, true)
                }
                DownloadAction::Ask {
                    source,
                    wish: request,
                } => match seeder.answer(now, &own, available, &request) {
                    PartResponse::Part(part) => {
                        assert!(downloader.granted(now, &source, part, request.insists));
                        downloader.arrived(now, &source, part);
                    }
                    response => downloader.refused(now, &source, response == PartResponse::Soon),
                },
            }
            assert!(
                now < Millis(3 * SOON_TIMEOUT_MS),
                "it still waits for the liar"
            );
        }
    }

    #[test]
    fn holders_agree_on_the_keeper_and_files_spread_over_holders() {
        let nodes: Vec<NodeId> = (0..3).map(id).collect();
        let files = (0..20).map(|score| format!("file{score}"));
        let keepers = files.map(|file| {
            let keeper = designated_holder(&file, &nodes);
            assert_eq!(keeper, super::designated_holder(&file, nodes.iter().rev()));
            keeper.expect("one of them")
        });
        assert_eq!(keepers.collect::<BTreeSet<_>>().len(), nodes.len());
    }

    #[test]
    fn the_fastest_source_is_tried_first() {
        let mut downloader = Downloader::new(Millis(0), PartSet::first(3), [id(0), id(1)]);
        for part in [0, 1] {
            let source = id(part as usize);
            assert!(
                matches!(downloader.next(Millis(0)), DownloadAction::Ask { source: it, .. } if it == source)
            );
            assert!(downloader.granted(Millis(0), &source, part, false));
        }
        downloader.arrived(Millis(100), &id(1), 1);
        downloader.arrived(Millis(900), &id(0), 0);
        assert!(
            matches!(downloader.next(Millis(900)), DownloadAction::Ask { source, .. } if source == id(1))
        );
    }

    #[test]
    fn a_part_is_granted_once_and_a_stalled_download_gives_up() {
        let mut downloader = Downloader::new(Millis(0), PartSet::first(2), [id(0), id(1)]);
        for source in [id(0), id(1)] {
            assert!(
                matches!(downloader.next(Millis(0)), DownloadAction::Ask { source: it, .. } if it == source)
            );
        }
        assert!(downloader.granted(Millis(0), &id(0), 1, false));
        assert!(
            !downloader.granted(Millis(0), &id(1), 1, false),
            "it is already in flight"
        );
        assert!(
            !downloader.granted(Millis(0), &id(1), 7, false),
            "it was not asked for"
        );
        downloader.failed(Millis(0), &id(0), Some(1));
        assert_eq!(
            downloader.next(Millis(STALL_TIMEOUT_MS)),
            DownloadAction::Lost
        );
    }
}
