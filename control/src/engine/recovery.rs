//! Recovers the engine from its logs at startup.

use super::*;
use crate::codec;
use crate::state::VERSION;
use crate::wal::encryption::{DecryptError, LogCipher, LogKeys};
use crate::wal::format::{Journal, Recovery, WrongKey};
use serde::de::DeserializeOwned;
use skep_model::error::{corrupt_log_message, upgrade_message};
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
        mut recovered: Recovered,
    ) -> Result<Self, Unreadable> {
        let mut random = Random::new(config.seed);
        let raft_log = std::mem::take(&mut recovered.consensus);
        let recover = |keys| recover_raft_log(&raft_log, keys, VERSION, &mut random);
        let raft_recovery = config.log_keys.as_ref().map(recover).transpose()?;
        let mut engine = Self::from_node_log(Moment { now, wall }, config, recovered, random)?;
        match raft_recovery {
            Some(raft_recovery) => engine.install_raft_state(raft_recovery),
            None => engine.locked_log = Some(raft_log),
        }
        Ok(engine)
    }

    /// Creates an engine that has its tasks and the last cluster info, but no Raft state yet.
    fn from_node_log(
        at: Moment,
        config: Config,
        recovered: Recovered,
        mut random: Random,
    ) -> Result<Self, Unreadable> {
        let now = at.now;
        let recovery = decode_log(Log::Node, &recovered.node, &[], config.member.is_some())?;
        let cluster_info = last_cluster_info(&recovery, config.member.as_ref());
        let (worker, observed) = recover_worker(at, recovery.records, recovered.found);
        let node = config.member.as_ref().map(|member| member.node.clone());
        let term = cluster_info.as_ref().map_or(0, |info| info.term);
        Ok(Self {
            reporter: Reporter::new(random.next_u64()),
            now,
            random,
            listen_addr: config.listen_addr,
            description: NodeDescription::default(),
            condition: Condition::default(),
            machine_faults: Default::default(),
            agent_faults: Default::default(),
            storage: Arc::default(),
            names: Vec::new(),
            state: State::default(),
            liveness: Liveness::new(node.clone()),
            outages: Outages::default(),
            boot_grace: super::outage::BootGrace::new(node.is_some() && !recovered.leads_on),
            keys: None,
            gossip: None,
            is_record_stale: true,
            eviction: None,
            duplicate_since: None,
            node,
            member: config.member,
            is_trust_stale: cluster_info.is_some(),
            restrictions: cluster_info.as_deref().and_then(Restrictions::of),
            node_records: NodeRecords::default(),
            floating: Default::default(),
            orphaned_since: None,
            cluster_info,
            has_leader_update: false,
            known_leader: KnownLeader { term, node: None },
            leader_contact_at: now,
            max_log_version: VERSION,
            fallback_log_version: None,
            required_log_version: None,
            damage: None,
            is_stopping: false,
            is_back_soon: false,
            leaving: None,
            immediate_responses: Vec::new(),
            replies: Vec::new(),
            last_trust: None,
            manager: None,
            worker,
            observed,
            raft_log: WriteQueue::new(Journal::new(Log::Consensus), None, false),
            locked_log: None,
            last_lock: None,
            node_log: WriteQueue::new(recovery.journal, None, recovery.is_torn),
            last_write: 0,
            waiting: DeferredWork::at_startup(now, recovered.leads_on),
            pending_erases: None,
            pending_responses: VecDeque::new(),
            routing: RouteBuilder::default(),
            lone_tasks: BTreeSet::new(),
            routed_networks: BTreeSet::new(),
            stale_routes: DirtyNodes::all(),
            routes_throttled_until: Millis::default(),
            catalog_version: 0,
        })
    }

    /// Installs the recovered Raft log and cluster state, and resumes as a manager if the log has a
    /// member.
    pub(super) fn install_raft_state(&mut self, raft_recovery: RaftRecovery) {
        let RaftRecovery {
            log: queue,
            raft,
            state,
            required_version,
            damage,
        } = raft_recovery;
        self.damage = damage.as_ref().map(corrupt_log_message);
        self.raft_log = queue;
        self.required_log_version = required_version;
        if let Some(required) = required_version {
            log::error!("{}", upgrade_message(required));
        }
        self.state = state;
        if let Some(raft) = raft {
            let node = raft.node().clone();
            self.liveness.reset(Some(node.clone()));
            self.node = Some(node);
            self.manager = Some(Manager::new(raft, None));
        }
        self.stale_routes.all = true;
    }
}

/// Returns the worker, and the durable state of its tasks, which predates `observations`.
fn recover_worker(
    at: Moment,
    records: Vec<NodeRecord>,
    observations: Vec<Observation>,
) -> (Worker, BTreeMap<AssignmentId, Observed>) {
    let mut worker = Worker::recover(at, records);
    let ids = worker.assigned().map(|it| &it.id);
    let observed = ids.filter_map(|id| Some((id.clone(), worker.seen(id)?.clone())));
    let observed = observed.collect();
    worker.go_on(at, observations);
    (worker, observed)
}

/// The state recovered from a manager's Raft log.
pub(super) struct RaftRecovery {
    log: WriteQueue<Record>,
    raft: Option<Quorum>,
    state: State,
    /// The format version that the log requires, if this build cannot read it.
    required_version: Option<u16>,
    damage: Option<Corrupt>,
}

/// Recovers the Raft member and the cluster state from the Raft log file.
pub(super) fn recover_raft_log(
    file: &[u8],
    keys: &LogKeys,
    max_version: u16,
    random: &mut Random,
) -> Result<RaftRecovery, Unreadable> {
    let all = std::iter::once(&keys.now).chain(&keys.before);
    let ciphers: Vec<LogCipher> = all.map(|key| LogCipher::new(key, random)).collect();
    let recovery = decode_log(Log::Consensus, file, &ciphers, false)?;
    let corrupt = |reason: String| Corrupt {
        log: Log::Consensus,
        offset: 0,
        reason,
    };
    let (raft, snapshot) = Quorum::recover(recovery.records, random.next_u64())
        .map_err(corrupt)?
        .unzip();
    let snapshot = snapshot.flatten();
    let log = raft.iter().flat_map(Quorum::log);
    let required = log.map(|(_, data)| codec::split_marker(data).0);
    let required = required.chain(snapshot.as_ref().map(|bytes| codec::split_marker(bytes).0));
    let required_version = required.max().filter(|required| *required > max_version);
    let state = match snapshot.filter(|_| required_version.is_none()) {
        None => State::default(),
        Some(bytes) => State::from_snapshot(&bytes)
            .map_err(|e| corrupt(format!("failed to decode its snapshot: {e}")))?,
    };
    // Leave the log untouched for a binary that can read it.
    let raft = raft.filter(|_| required_version.is_none());
    if let Some(raft) = &raft {
        super::manager::validate_log(raft, max_version).map_err(corrupt)?;
    }
    let mut ciphers = ciphers.into_iter();
    let mut queue = WriteQueue::new(recovery.journal, ciphers.next(), recovery.is_torn);
    if !keys.before.is_empty() {
        // A key change was interrupted, so resume it.
        let cipher = LogCipher::new(&keys.now, random);
        match recovery.damage {
            None => queue.rekey(cipher),
            Some(_) => queue.rekey_damaged(cipher),
        }
    }
    Ok(RaftRecovery {
        log: queue,
        raft,
        state,
        required_version,
        damage: recovery.damage,
    })
}

/// Returns the last cluster info in the node log, unless the node has left that cluster since.
///
/// In a damaged log it may be months old, so the certificate file takes precedence for CAs and
/// role, and the removed nodes are cleared. A node that trusted only a retired CA could never learn
/// the current one.
fn last_cluster_info(
    recovery: &RecoveredLog<NodeRecord>,
    member: Option<&NodeMembership>,
) -> Option<Box<ClusterInfo>> {
    let records = recovery.records.iter();
    let mut last: Option<Box<ClusterInfo>> = records.fold(None, |last, record| match record {
        NodeRecord::Bulletin(info) => Some(info.clone()),
        NodeRecord::Told { node, .. } if *node == NodeId::default() => None,
        _ => last,
    });
    if let Some(info) = &mut last
        && let Some(member) = member
        && let Some(_) = &recovery.damage
    {
        info.ca_certs_pem.clear();
        info.removed = Arc::default();
        info.role = member.role;
    }
    last
}

/// One recovered log.
struct RecoveredLog<R> {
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
fn salvage(log: Log, file: &[u8], keeps_prefix: bool) -> (Recovery<'_>, Option<Corrupt>) {
    let (mut recovery, damage) = Journal::recover_begin(log, file);
    if let Some(damage) = &damage {
        log::error!("{damage}; {}", damage_consequence(log, keeps_prefix));
        if !keeps_prefix {
            recovery = Journal::recover_begin(log, &[]).0;
        }
        recovery.is_torn = log == Log::Node;
    }
    (recovery, damage)
}

/// Describes what `salvage` does with a damaged log.
fn damage_consequence(log: Log, keeps_prefix: bool) -> &'static str {
    match log {
        Log::Consensus => "its contents must be restored from other managers",
        Log::Node if keeps_prefix => {
            "the records after that point are lost, and the leader resends this node's assignments"
        }
        Log::Node => "it is discarded, because this node is not in a swarm",
    }
}

/// Decodes the records of one log. For a damaged log, returns those before the damage if
/// `keeps_prefix`, otherwise none.
fn decode_log<R: DeserializeOwned>(
    log: Log,
    file: &[u8],
    ciphers: &[LogCipher],
    keeps_prefix: bool,
) -> Result<RecoveredLog<R>, Unreadable> {
    let (recovery, lost) = salvage(log, file, keeps_prefix);
    let damage = |reason: String| Corrupt {
        log,
        offset: 0,
        reason,
    };
    let mut records = Vec::new();
    let numbers = (0..).map(|count| recovery.first_seq.wrapping_add(count));
    for (seq, payload) in numbers.zip(recovery.payloads) {
        let plaintext = match decrypt(ciphers, seq, payload) {
            None => Cow::Borrowed(payload),
            Some(Ok(plaintext)) => Cow::Owned(plaintext),
            Some(Err(DecryptError::WrongKey)) => return Err(WrongKey { log }.into()),
            Some(Err(DecryptError::Corrupt)) => {
                return Err(damage("failed to decrypt a record".into()).into());
            }
        };
        let batch: Vec<R> = codec::decode(&plaintext).map_err(|e| {
            damage(format!(
                "failed to decode a record (possibly from a newer version): {e}"
            ))
        })?;
        records.extend(batch);
    }
    Ok(RecoveredLog {
        records,
        journal: recovery.journal,
        is_torn: recovery.is_torn,
        damage: lost,
    })
}

/// Decrypts `payload` with the first matching key. Returns `None` if there are no keys.
fn decrypt(
    ciphers: &[LogCipher],
    seq: u64,
    payload: &[u8],
) -> Option<Result<Vec<u8>, DecryptError>> {
    let mut plaintext = None;
    for cipher in ciphers {
        plaintext = Some(cipher.decrypt(seq, payload));
        if !matches!(plaintext, Some(Err(DecryptError::WrongKey))) {
            break;
        }
    }
    plaintext
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_damaged_raft_log_is_said_to_come_from_other_managers() {
        let names_managers = |log, keeps| damage_consequence(log, keeps).contains("other managers");
        assert!(names_managers(Log::Consensus, false));
        assert!(!names_managers(Log::Node, true));
        assert!(!names_managers(Log::Node, false));
    }
}
