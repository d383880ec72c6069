//! Decides, on the leader, which nodes keep a copy of each needed image, and which may remove one.
//!
//! A copy counts once its node has confirmed it. Gossip only suggests whom to ask, and when to ask
//! again: it is seconds late, and lists neither tags nor all images. Nothing is stored, so a new
//! leader asks again, and lets no node remove a needed image until others have answered.
//!
//! Invariants:
//! - A copy stops counting before its node may remove it, so nodes that prune at the same moment
//!   cannot rely on each other.
//! - A restricted worker is sent only images that the scheduler could make it run, and no manager
//!   gives up its copy on such a worker's word.

use super::needs::{NeededImage, needed_images};
use super::scheduler::fnv1a;
use crate::view::View;
use serde::{Deserialize, Serialize};
use skep_model::constraint::Eligibility;
use skep_model::{Millis, Node, NodeId, NodeRole, WorkerAccess};
use std::collections::{BTreeMap, BTreeSet};

/// Number of nodes that keep an image. It survives a second loss while the first is made up for.
pub const COPIES: usize = 3;
/// With fewer copies, an image also goes to unrestricted workers that could never run it.
pub const COPIES_MIN: usize = 2;
/// Maximum number of unanswered orders, each of which holds a stream open.
const ORDERS_MAX: usize = 16;
/// Delay after a failure, in ms. It doubles with each further one.
const RETRY_MS: u64 = 5_000;
/// Longest such delay, in ms.
pub const RETRY_MS_MAX: u64 = 320_000;
/// Maximum number of nodes that wait to retry one image. No further node is tried meanwhile.
const WAITING_MAX: usize = 8;
/// Time that a node gets to remove its copy before it is asked for one again, in ms.
const REMOVAL_MS: u64 = 30_000;
/// Age at which a confirmation is renewed although gossip shows no change, in ms.
const CONFIRMATION_MS: u64 = 900_000;

/// Tells a node to confirm that it has an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    pub node: NodeId,
    pub reference: String,
    pub architecture: String,
    /// The node fetches the image if it lacks it.
    pub may_fetch: bool,
    /// False if only a rollback needs the image.
    pub is_current: bool,
    name: String,
    serial: u64,
}

/// The result of an [`Order`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Held,
    /// The node lacks the image, and was not told to fetch it.
    Lacking,
    /// No node gave it the image.
    NoSource,
    Failed(String),
}

/// Why a node wants to remove an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// A prune or garbage collection. It takes only surplus copies.
    Unused,
    /// A user names the image, or the disk is full. That takes any copy but the last.
    Wanted,
    /// A user insists. The copy goes whatever the answer is.
    Forced,
}

/// The copies of one image for one architecture.
#[derive(Clone, Debug)]
pub struct Status<'a> {
    pub image: &'a NeededImage,
    pub architecture: &'a str,
    pub holders: Vec<&'a NodeId>,
    /// The nodes are still being asked, or one is fetching the image.
    pub is_pending: bool,
    pub failure: Option<(&'a NodeId, &'a str)>,
}

/// What the leader knows of one node's copy.
#[derive(Debug, Default)]
struct Replica {
    is_held: bool,
    /// The serial number of the unanswered order.
    order: Option<u64>,
    /// The fingerprint of the node's gossip when it was asked. `None` while it removes its copy.
    asked_with: Option<u64>,
    ask_at: Millis,
    failures: u32,
    error: String,
}

impl Replica {
    fn is_active(&self) -> bool {
        self.is_held || self.order.is_some()
    }

    fn is_due(&self, now: Millis) -> bool {
        self.order.is_none() && self.ask_at <= now
    }
}

/// The replicas of one image for one architecture.
#[derive(Debug, Default)]
struct Replicas {
    nodes: BTreeMap<NodeId, Replica>,
    /// The fingerprint of the nodes that may have the image.
    sources: u64,
    /// Searches that found no source since `sources` changed, and the time of the next.
    searches: u32,
    search_at: Millis,
    /// The last plan left no order for later.
    is_planned: bool,
}

impl Replicas {
    fn holders(&self) -> impl Iterator<Item = &NodeId> {
        let held = self.nodes.iter().filter(|(_, replica)| replica.is_held);
        held.map(|(node, _)| node)
    }

    /// Forgets nodes that are down, and makes those due whose gossip has changed.
    fn observe(&mut self, sources: &Sources<'_>) {
        if std::mem::replace(&mut self.sources, sources.fingerprint) != sources.fingerprint {
            self.searches = 0;
            self.search_at = Millis(0);
        }
        self.nodes.retain(|node, replica| {
            let current = sources.fingerprint_of(node);
            if replica.asked_with.is_some() && replica.asked_with != current {
                replica.ask_at = Millis(0);
            }
            current.is_some()
        });
    }
}

/// What the nodes that are up gossip about their images.
#[derive(Default)]
struct Adverts<'a> {
    /// Each changes with the node's images, and when its agent starts.
    fingerprints: BTreeMap<&'a NodeId, u64>,
    by_prefix: BTreeMap<u64, Vec<&'a NodeId>>,
    /// The fingerprint of all nodes.
    total: u64,
}

impl<'a> Adverts<'a> {
    fn read(view: View<'a>) -> Self {
        let mut all = Self::default();
        let nodes = view.state().nodes().map(|node| &node.id);
        for node in nodes.filter(|node| view.is_up(node)) {
            let record = view.said_by(node);
            let images = record.map(|it| it.images()).unwrap_or_default();
            let epoch = record.map_or(0, |it| it.stamp.epoch);
            let start = mix(epoch, images.count.into());
            let fingerprint = images.ids.iter().copied().fold(start, mix);
            all.fingerprints.insert(node, fingerprint);
            all.total = mix(all.total, fingerprint);
            for prefix in images.ids {
                all.by_prefix.entry(prefix).or_default().push(node);
            }
        }
        all
    }

    fn sources(&self, prefixes: &[u64]) -> Sources<'_> {
        let nodes = prefixes.iter().filter_map(|it| self.by_prefix.get(it));
        let nodes: BTreeSet<&NodeId> = nodes.flatten().copied().collect();
        // A tag may move with any node's load.
        let tag = if prefixes.is_empty() { self.total } else { 0 };
        let fingerprints = nodes.iter().filter_map(|it| self.fingerprints.get(it));
        Sources {
            adverts: self,
            fingerprint: fingerprints.copied().fold(tag, mix),
            nodes,
            tag,
        }
    }
}

/// What gossip says about one image.
struct Sources<'a> {
    adverts: &'a Adverts<'a>,
    nodes: BTreeSet<&'a NodeId>,
    fingerprint: u64,
    tag: u64,
}

impl Sources<'_> {
    /// Returns `None` if the node is not up.
    fn fingerprint_of(&self, node: &NodeId) -> Option<u64> {
        Some(mix(*self.adverts.fingerprints.get(node)?, self.tag))
    }
}

fn mix(hash: u64, value: u64) -> u64 {
    (hash.rotate_left(5) ^ value).wrapping_mul(0x517c_c1b7_2722_0a95)
}

fn backoff_ms(failures: u32) -> u64 {
    let delay = RETRY_MS.saturating_mul(2_u64.saturating_pow(failures));
    delay.min(RETRY_MS_MAX)
}

/// The leader's table of copies. Each term needs a new one.
#[derive(Debug)]
pub struct Keepers {
    name_of: fn(&str) -> String,
    prefixes_of: fn(&str) -> Vec<u64>,
    /// The version of the state from which `images` was read.
    version: u64,
    /// By name, and then by architecture.
    images: BTreeMap<String, (NeededImage, BTreeMap<String, Replicas>)>,
    serial: u64,
}

impl Keepers {
    /// `name_of` is as for [`needed_images`]. `prefixes_of` returns the numbers under which nodes
    /// gossip a name, and none for a tag.
    pub fn new(name_of: fn(&str) -> String, prefixes_of: fn(&str) -> Vec<u64>) -> Self {
        Self {
            name_of,
            prefixes_of,
            version: 0,
            images: BTreeMap::new(),
            serial: 0,
        }
    }

    fn read_needs(&mut self, view: View<'_>) {
        let version = view.state().version();
        if std::mem::replace(&mut self.version, version) == version {
            return;
        }
        let mut before = std::mem::take(&mut self.images);
        for (name, image) in needed_images(view, self.name_of) {
            let (_, mut known) = before.remove(&name).unwrap_or_default();
            let all = image.architectures.iter();
            let all = all.map(|it| (it.clone(), known.remove(it).unwrap_or_default()));
            let all = all.collect();
            self.images.insert(name, (image, all));
        }
    }

    /// Returns the orders to send now. Call it after an outcome, and every few seconds.
    pub fn plan(&mut self, now: Millis, view: View<'_>, access: WorkerAccess) -> Vec<Order> {
        self.read_needs(view);
        if self.images.is_empty() {
            return Vec::new();
        }
        let adverts = Adverts::read(view);
        let all = self.images.values().flat_map(|(_, all)| all.values());
        let asked = all.flat_map(|it| &it.nodes);
        let asked = asked.filter(|(_, replica)| replica.order.is_some());
        let mut busy: Vec<NodeId> = asked.map(|(node, _)| node.clone()).collect();
        let mut images: Vec<_> = self.images.iter_mut().collect();
        images.sort_by_key(|(_, (image, _))| !image.is_current);
        let mut orders = Vec::new();
        for (name, (image, all)) in images {
            let sources = adverts.sources(&(self.prefixes_of)(name));
            let choice = Choice::new(view, access, name, image, &sources);
            for (architecture, replicas) in all {
                replicas.observe(&sources);
                replicas.is_planned = true;
                for node in choice.keepers(now, architecture, replicas) {
                    let replica = replicas.nodes.entry(node.id.clone()).or_default();
                    if !replica.is_due(now) {
                        continue;
                    }
                    // A node fetches one image at a time, so that its tasks keep their disk.
                    let is_transfer = !replica.is_held && !sources.nodes.contains(&node.id);
                    if busy.len() >= ORDERS_MAX || (is_transfer && busy.contains(&node.id)) {
                        replicas.is_planned = false;
                        continue;
                    }
                    self.serial += 1;
                    replica.order = Some(self.serial);
                    replica.asked_with = sources.fingerprint_of(&node.id);
                    busy.push(node.id.clone());
                    orders.push(Order {
                        node: node.id.clone(),
                        reference: image.reference.clone(),
                        architecture: architecture.clone(),
                        may_fetch: !choice.is_restricted || choice.is_entitled(node),
                        is_current: image.is_current,
                        name: name.clone(),
                        serial: self.serial,
                    });
                }
            }
        }
        orders
    }

    /// Returns whether the order's outcome still matters.
    pub fn awaits(&self, order: &Order) -> bool {
        let image = self.images.get(&order.name);
        let replica = image.and_then(|it| it.1.get(&order.architecture)?.nodes.get(&order.node));
        replica.is_some_and(|replica| replica.order == Some(order.serial))
    }

    pub fn on_outcome(&mut self, now: Millis, order: &Order, outcome: Outcome) {
        let is_awaited = self.awaits(order);
        let image = self.images.get_mut(&order.name).filter(|_| is_awaited);
        let Some(replicas) = image.and_then(|it| it.1.get_mut(&order.architecture)) else {
            return;
        };
        if outcome == Outcome::NoSource && replicas.search_at <= now {
            replicas.search_at = now.plus(backoff_ms(replicas.searches));
            replicas.searches = replicas.searches.saturating_add(1);
        }
        let replica = replicas.nodes.entry(order.node.clone()).or_default();
        replica.order = None;
        replica.is_held = outcome == Outcome::Held;
        let (delay, failures) = if replica.is_held {
            (CONFIRMATION_MS, 0)
        } else {
            (
                backoff_ms(replica.failures),
                replica.failures.saturating_add(1),
            )
        };
        replica.ask_at = now.plus(delay);
        replica.failures = failures;
        replica.error = match outcome {
            Outcome::Failed(error) => error,
            _ => String::new(),
        };
    }

    /// Decides whether `node` may remove the image that has these `names`. Returns the service for
    /// which it must keep it, if any.
    pub fn release(
        &mut self,
        now: Millis,
        view: View<'_>,
        access: WorkerAccess,
        node: &NodeId,
        names: &[String],
        removal: Removal,
    ) -> Option<String> {
        self.read_needs(view);
        let manages = |node: &NodeId| view.state().node(node).is_some_and(is_manager);
        let trusts_workers = access == WorkerAccess::Full || !manages(node);
        let counts =
            |it: &&NodeId| *it != node && view.is_up(it) && (trusts_workers || manages(it));
        let mut images = names.iter().filter_map(|name| self.images.get(name));
        let needed = images.find(|(_, all)| {
            // An index may list a variant that nobody ever loaded.
            let is_lost = |it: &Replicas| it.searches > 0 && it.holders().next().is_none();
            let mut existing = all.values().filter(|it| !is_lost(it));
            all.values().all(is_lost)
                || existing.any(|replicas| {
                    let others = replicas.holders().filter(counts).count();
                    let is_keeper = replicas.nodes.get(node).is_some_and(Replica::is_active);
                    match removal {
                        Removal::Unused => is_keeper || others < COPIES_MIN,
                        Removal::Wanted | Removal::Forced => others == 0,
                    }
                })
        });
        let service = needed.map(|(image, _)| image.service.clone());
        if service.is_none() || removal == Removal::Forced {
            let images = self.images.iter_mut().filter(|it| names.contains(it.0));
            for replicas in images.flat_map(|(_, (_, all))| all.values_mut()) {
                let removing = Replica {
                    ask_at: now.plus(REMOVAL_MS),
                    ..Replica::default()
                };
                replicas.nodes.insert(node.clone(), removing);
            }
        }
        service
    }

    /// Returns the copies of each needed image on nodes that are up.
    pub fn statuses(&mut self, view: View<'_>) -> Vec<Status<'_>> {
        self.read_needs(view);
        let mut statuses = Vec::new();
        for (image, all) in self.images.values() {
            for (architecture, replicas) in all {
                let nodes = || replicas.nodes.iter();
                let failed = nodes().find(|(_, it)| !it.error.is_empty());
                statuses.push(Status {
                    image,
                    architecture,
                    holders: replicas.holders().filter(|it| view.is_up(it)).collect(),
                    is_pending: !replicas.is_planned || nodes().any(|it| it.1.order.is_some()),
                    failure: failed.map(|(node, it)| (node, it.error.as_str())),
                });
            }
        }
        statuses
    }
}

fn is_manager(node: &Node) -> bool {
    node.spec.role == NodeRole::Manager
}

/// Chooses the nodes that keep one image.
struct Choice<'a> {
    view: View<'a>,
    is_restricted: bool,
    name: &'a str,
    image: &'a NeededImage,
    sources: &'a Sources<'a>,
    placements: Vec<Eligibility>,
}

impl<'a> Choice<'a> {
    fn new(
        view: View<'a>,
        access: WorkerAccess,
        name: &'a str,
        image: &'a NeededImage,
        sources: &'a Sources<'a>,
    ) -> Self {
        let placements = image.placements.iter().map(Option::as_ref);
        Self {
            view,
            is_restricted: access != WorkerAccess::Full,
            name,
            image,
            sources,
            placements: placements.map(Eligibility::from_placement).collect(),
        }
    }

    /// Returns whether the node could get the image anyway.
    fn is_entitled(&self, node: &Node) -> bool {
        is_manager(node)
            || self.image.runners.contains(&node.id)
            || self.view.may_prefetch(&node.id)
            || self.placements.iter().any(|it| it.includes(node))
    }

    /// Returns the nodes that should keep the image. Once they all do, forgets the others.
    fn keepers(&self, now: Millis, architecture: &str, replicas: &mut Replicas) -> Vec<&'a Node> {
        let state = self.view.state();
        let held = replicas.holders().count();
        if held == 0 && now < replicas.search_at {
            return Vec::new();
        }
        let is_waiting = |it: &Replica| !it.is_active() && !it.is_due(now);
        let waiting = replicas.nodes.values().filter(|it| is_waiting(it));
        let waiting = waiting.filter(|it| it.failures > 0).count();
        let mut nodes: Vec<&Node> = if held >= COPIES || waiting >= WAITING_MAX {
            let active = replicas.nodes.iter().filter(|it| it.1.is_active());
            let active = active.filter_map(|it| state.node(it.0));
            active.chain(state.nodes_managing()).collect()
        } else {
            state.nodes().collect()
        };
        let unknown = Replica::default();
        let replica = |node: &Node| replicas.nodes.get(&node.id).unwrap_or(&unknown);
        let is_source = |it: &Node| replica(it).is_held || self.sources.nodes.contains(&it.id);
        let is_suited = |node: &Node| is_source(node) || self.is_entitled(node);
        nodes.retain(|node| self.view.is_up(&node.id) && !is_waiting(replica(node)));
        nodes.sort_by_cached_key(|node| {
            let known = replica(node);
            (
                !is_suited(node),
                self.is_restricted && !is_manager(node),
                (!known.is_held, !known.is_active(), known.failures),
                (!is_source(node), !self.image.runners.contains(&node.id)),
                !is_manager(node),
                node.description.platform.architecture != architecture,
                (fnv1a(&[self.name, node.id.as_str()].concat()), &node.id),
            )
        });
        nodes.dedup_by_key(|node| &node.id);
        let suited = nodes.iter().take(COPIES).filter(|it| is_suited(it)).count();
        nodes.truncate(if self.is_restricted {
            suited
        } else {
            suited.max(COPIES_MIN)
        });
        if nodes.len() == COPIES && nodes.iter().all(|node| replica(node).is_held) {
            let is_chosen = |id: &NodeId| nodes.iter().any(|node| node.id == *id);
            replicas
                .nodes
                .retain(|id, it| is_chosen(id) || is_waiting(it));
        }
        // A holder that is about to be replaced still counts, so it must still confirm.
        for holder in replicas.holders().filter_map(|id| state.node(id)) {
            if nodes.iter().all(|node| node.id != holder.id) {
                nodes.push(holder);
            }
        }
        nodes
    }
}
