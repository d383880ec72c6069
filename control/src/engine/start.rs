//! Recovers the engine from its logs at startup.

use super::*;
use crate::journal::{Journal, Recovery, WrongKey};
use crate::refusal::{damaged, upgrade};
use crate::seal::{Closed, LogKeys, Seal};
use crate::state::{self, VERSION};
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::sync::Arc;

impl Engine {
    /// Creates the engine from the recovered state. Call [`Engine::step`] with `Describe` next.
    ///
    /// # Errors
    /// Fails if a record cannot be decoded or the Raft log is encrypted with another key.
    pub fn new(
        now: Millis,
        wall: WallTime,
        config: Config,
        recovered: Recovered,
    ) -> Result<Self, Unreadable> {
        let mut random = Random::new(config.seed);
        let recover = |keys| recover_tables(&recovered.consensus, keys, VERSION, &mut random);
        let tables = config.log_keys.as_ref().map(recover).transpose()?;
        let locked = tables.is_none().then_some(recovered.consensus);
        let found = read(Log::Node, &recovered.node, &[], config.member.is_some())?;
        let bulletin = last_bulletin(&found, config.member.as_ref());
        let (worker, seen) = recover_worker(Moment { now, wall }, found.records, recovered.found);
        let node = config.member.as_ref().map(|member| member.node.clone());
        let term = bulletin.as_ref().map_or(0, |told| told.term);
        let mut engine = Self {
            reporter: Reporter::new(random.word()),
            now,
            random,
            listen_addr: config.listen_addr,
            about: NodeDescription::default(),
            condition: Condition::default(),
            names: Vec::new(),
            state: State::default(),
            reach: Reach::of(node.clone()),
            outages: Outages::default(),
            keys: None,
            gossip: None,
            is_record_stale: true,
            outcast: None,
            doubted_since: None,
            node,
            member: config.member,
            is_trust_stale: bulletin.is_some(),
            restrictions: bulletin.as_deref().and_then(Restrictions::decode),
            orphaned_since: None,
            bulletin,
            is_told: false,
            led: Led { term, node: None },
            led_at: now,
            reads: VERSION,
            behind: None,
            damage: None,
            is_stopping: false,
            is_back_soon: false,
            leaving: None,
            refusals: Vec::new(),
            replies: Vec::new(),
            trusted: None,
            manager: None,
            worker,
            seen,
            consensus_disk: Disk::new(Journal::new(Log::Consensus), None, false),
            locked,
            lock_told: None,
            node_disk: Disk::new(found.journal, None, found.is_torn),
            writes: 0,
            waiting: Waiting::after_start(now, recovered.leads_on),
            erasing: None,
            answers: VecDeque::new(),
            routing: Routing::default(),
            near: BTreeSet::new(),
            stale_routes: Touched::all(),
            routes_rest_until: Millis::default(),
        };
        if let Some(tables) = tables {
            engine.take_tables(tables);
        }
        Ok(engine)
    }

    /// Installs the recovered Raft log and cluster state, and resumes as a manager if the log has a
    /// member.
    pub(super) fn take_tables(&mut self, tables: Tables) {
        let Tables {
            disk,
            quorum,
            state,
            behind,
            damage,
        } = tables;
        self.damage = damage.as_ref().map(damaged);
        self.consensus_disk = disk;
        self.behind = behind;
        if let Some(needs) = behind {
            log::error!("{}", upgrade(needs));
        }
        self.state = state;
        if let Some(quorum) = quorum {
            let node = quorum.node().clone();
            self.reach.become_node(Some(node.clone()));
            self.node = Some(node);
            self.manager = Some(Manager::new(quorum, None));
        }
        self.stale_routes.all = true;
    }
}

/// Returns the worker, and the durable state of its tasks, which predates `found`.
fn recover_worker(
    at: Moment,
    records: Vec<NodeRecord>,
    found: Vec<Observation>,
) -> (Worker, BTreeMap<AssignmentId, Seen>) {
    let mut worker = Worker::recover(at, records);
    let ids = worker.assigned().map(|of| &of.id);
    let seen = ids.filter_map(|id| Some((id.clone(), worker.seen(id)?.clone())));
    let seen = seen.collect();
    worker.go_on(at, found);
    (worker, seen)
}

/// The state recovered from a manager's Raft log.
pub(super) struct Tables {
    disk: Disk<Record>,
    quorum: Option<Quorum>,
    state: State,
    /// The format version that the log requires, if this build cannot read it.
    behind: Option<u16>,
    damage: Option<Corrupt>,
}

/// Recovers the Raft member and the cluster state from the Raft log file.
pub(super) fn recover_tables(
    file: &[u8],
    keys: &LogKeys,
    reads: u16,
    random: &mut Random,
) -> Result<Tables, Unreadable> {
    let all = std::iter::once(&keys.now).chain(&keys.before);
    let seals: Vec<Seal> = all.map(|key| Seal::new(key, random)).collect();
    let found = read(Log::Consensus, file, &seals, false)?;
    let wrong = |reason: String| Corrupt {
        log: Log::Consensus,
        offset: 0,
        reason,
    };
    let (quorum, snapshot) = Quorum::recover(found.records, random.word())
        .map_err(wrong)?
        .unzip();
    let snapshot = snapshot.flatten();
    let log = quorum.iter().flat_map(Quorum::log);
    let needs = log.map(|(_, data)| state::open(data).0);
    let needs = needs.chain(snapshot.as_ref().map(|bytes| state::open(bytes).0));
    let behind = needs.max().filter(|needs| *needs > reads);
    let state = match snapshot.filter(|_| behind.is_none()) {
        None => State::default(),
        Some(bytes) => State::from_snapshot(&bytes)
            .map_err(|e| wrong(format!("its snapshot does not read: {e}")))?,
    };
    // Leave the log untouched for a binary that can read it.
    let quorum = quorum.filter(|_| behind.is_none());
    if let Some(quorum) = &quorum {
        manager::check(quorum, reads).map_err(wrong)?;
    }
    let mut seals = seals.into_iter();
    let mut disk = Disk::new(found.journal, seals.next(), found.is_torn);
    if !keys.before.is_empty() {
        // A key change was interrupted, so resume it.
        let seal = Seal::new(&keys.now, random);
        match found.damage {
            None => disk.rekey(seal),
            Some(_) => disk.rekey_damaged(seal),
        }
    }
    Ok(Tables {
        disk,
        quorum,
        state,
        behind,
        damage: found.damage,
    })
}

/// Returns the last bulletin in the node log, unless the node has left that cluster since.
///
/// In a damaged log it may be months old, so the certificate file takes precedence for CAs and
/// role, and the removed nodes are cleared. A node that trusted only a retired CA could never learn
/// the current one.
fn last_bulletin(found: &Found<NodeRecord>, member: Option<&Member>) -> Option<Box<Bulletin>> {
    let records = found.records.iter();
    let mut last: Option<Box<Bulletin>> = records.fold(None, |last, record| match record {
        NodeRecord::Bulletin(told) => Some(told.clone()),
        NodeRecord::Told { node, .. } if *node == NodeId::default() => None,
        _ => last,
    });
    if let (Some(told), Some(member), Some(_)) = (&mut last, member, &found.damage) {
        told.ca_certs_pem.clear();
        told.removed = Arc::default();
        told.role = member.role;
    }
    last
}

/// One recovered log.
struct Found<R> {
    records: Vec<R>,
    journal: Journal,
    is_torn: bool,
    /// Set if records were lost to corruption.
    damage: Option<Corrupt>,
}

/// Returns the usable part of a possibly damaged log, so that a flipped bit does not stop the node.
///
/// A node log keeps its intact prefix, like an older disk image. It is discarded if the node is in
/// no cluster, because the node may have left since. A damaged Raft log is treated as empty, and
/// the other managers replicate it again. A sole manager would lose acknowledged writes that way,
/// so it does not become leader and its file stays untouched.
fn readable(log: Log, file: &[u8], is_begin_kept: bool) -> (Recovery<'_>, Option<Corrupt>) {
    let (mut recovery, damage) = Journal::recover_begin(log, file);
    if let Some(damage) = &damage {
        log::error!("{damage}; what cannot be read is to come from other managers");
        if !is_begin_kept {
            recovery = Journal::recover_begin(log, &[]).0;
        }
        recovery.is_torn = log == Log::Node;
    }
    (recovery, damage)
}

/// Decodes the records of one log. For a damaged log, returns those before the damage if
/// `is_begin_kept`, otherwise none.
fn read<R: DeserializeOwned>(
    log: Log,
    file: &[u8],
    seals: &[Seal],
    is_begin_kept: bool,
) -> Result<Found<R>, Unreadable> {
    let (recovery, lost) = readable(log, file, is_begin_kept);
    let damage = |reason: String| Corrupt {
        log,
        offset: 0,
        reason,
    };
    let mut records = Vec::new();
    let numbers = (0..).map(|count| recovery.first_seq.wrapping_add(count));
    for (seq, payload) in numbers.zip(recovery.payloads) {
        let opened = match open(seals, seq, payload) {
            None => Cow::Borrowed(payload),
            Some(Ok(opened)) => Cow::Owned(opened),
            Some(Err(Closed::WrongKey)) => return Err(WrongKey { log }.into()),
            Some(Err(Closed::Damaged)) => {
                return Err(damage("a record does not open".into()).into());
            }
        };
        let batch: Vec<R> = postcard::from_bytes(&opened)
            .map_err(|e| damage(format!("a record does not read (a newer version's?): {e}")))?;
        records.extend(batch);
    }
    Ok(Found {
        records,
        journal: recovery.journal,
        is_torn: recovery.is_torn,
        damage: lost,
    })
}

/// Decrypts `payload` with the first matching key. Returns `None` if there are no keys.
fn open(seals: &[Seal], seq: u64, payload: &[u8]) -> Option<Result<Vec<u8>, Closed>> {
    let mut opened = None;
    for seal in seals {
        opened = Some(seal.open(seq, payload));
        if !matches!(opened, Some(Err(Closed::WrongKey))) {
            break;
        }
    }
    opened
}
