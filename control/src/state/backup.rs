//! The content of a backup: the cluster state, and the Raft term in which it was taken.
//!
//! The encoding is the term, as eight little-endian bytes, followed by a Raft snapshot. A snapshot
//! states its own format version. The client encrypts these bytes and adds the file's header.

use super::*;
use skep_model::error::ApiError;

/// Maximum size of an encoded backup: twice the largest snapshot that managers can exchange.
pub const BACKUP_BYTES_MAX: usize = 128 << 20;

/// How far a restore advances the log index. No swarm commits this many entries, so object versions
/// and fencing tokens keep growing although the entries after the backup are lost.
pub(crate) const RESTORE_INDEX_JUMP: u64 = 1 << 40;

/// Maximum term and index of a backup. It leaves room for the jumps of a restore.
const POSITION_MAX: u64 = 1 << 61;

/// How far a node has followed its swarm's Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

/// A decoded backup.
#[derive(Clone, PartialEq, Eq)]
pub struct Backup {
    term: u64,
    /// Always has a cluster.
    state: State,
}

/// Omits the state, which has the swarm's keys.
impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Backup at {:?}", self.position())
    }
}

impl Backup {
    /// Encodes a manager's `state`. `term` is that of the last leader that the manager knows.
    pub fn encode(state: &State, term: u64) -> Vec<u8> {
        // A colleague who leaves may keep backups, and a site's own key must outlast that.
        let snapshot = state.to_snapshot_without(Some(&super::records::SITE_KEYS.key("")));
        [&term.to_le_bytes()[..], &snapshot].concat()
    }

    /// Decodes the result of [`Backup::encode`].
    ///
    /// # Errors
    /// The bytes are not a backup, or need a newer version of skep.
    pub fn decode(bytes: &[u8]) -> Result<Self, ApiError> {
        let invalid = || ApiError::invalid("the backup does not hold the state of a swarm");
        let (term, snapshot) = bytes.split_first_chunk().ok_or_else(invalid)?;
        let (version, _) = split_marker(snapshot);
        if version > VERSION {
            return Err(ApiError::invalid(format!(
                "the backup's state has version {version}, and this node's skep reads up to {VERSION}: upgrade this node first"
            )));
        }
        let term = u64::from_le_bytes(*term);
        let state = State::from_snapshot(snapshot).map_err(|_| invalid())?;
        if state.cluster.is_some() && term.max(state.version) <= POSITION_MAX {
            Ok(Self { term, state })
        } else {
            Err(invalid())
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies changes as if the swarm had made them just before the backup.
    pub(crate) fn amend(&mut self, wall: WallTime, changes: Vec<Change>) {
        self.state.apply(self.state.version + 1, wall, changes);
    }

    pub(crate) fn into_state(self) -> State {
        self.state
    }

    pub(crate) fn position(&self) -> LogPosition {
        LogPosition {
            term: self.term,
            index: self.state.version,
        }
    }
}

impl State {
    /// Returns the files of each project's current revision, or else those that it has got last.
    pub fn project_files(&self) -> impl Iterator<Item = (&str, project_files::ProjectFiles)> {
        let records = self.records::<project_files::ProjectFiles>();
        records.map(|(name, mut latest)| {
            let history: stack::StackHistory = self.record(name).unwrap_or_default();
            let mut earlier = std::mem::take(&mut latest.earlier).into_iter();
            let current = earlier.find(|files| files.revisions.contains(&history.rollout.revision));
            (name, current.unwrap_or(latest))
        })
    }

    /// Returns true if a node with a valid certificate and no record must have joined between a
    /// backup and its restore. Once removals are forgotten, it may be a removed node instead.
    pub(crate) fn may_lack_members(&self) -> bool {
        self.version >= RESTORE_INDEX_JUMP && self.removed.len() < REMOVED_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> State {
        let mut state = State::default();
        state.apply(7, WallTime(1), vec![Change::PutCluster(Box::default())]);
        state
    }

    #[test]
    fn a_backup_keeps_the_state_and_its_position() {
        let backup = Backup::decode(&Backup::encode(&state(), 3)).unwrap();
        assert_eq!(backup.position(), LogPosition { term: 3, index: 7 });
        assert_eq!(backup.into_state(), state());
    }

    #[test]
    fn no_backup_has_the_keys_of_a_site() {
        let mut state = state();
        let keys = skep_model::site::KeyPair {
            private: "private".to_owned(),
            public: "public".to_owned(),
        };
        let change = state.put_record("", &keys).unwrap().unwrap();
        state.apply(8, WallTime(1), vec![change]);
        let has_key = |bytes: Vec<u8>| bytes.windows(7).any(|part| part == b"private");
        assert!(has_key(state.to_snapshot()));
        assert!(!has_key(Backup::encode(&state, 3)));
    }

    #[test]
    fn truncated_empty_and_newer_backups_are_rejected() {
        let whole = Backup::encode(&state(), 3);
        let mut newer = state();
        newer.apply(8, WallTime(1), vec![Change::Next(VERSION + 1)]);
        for (bytes, expected) in [
            (Vec::new(), "does not hold"),
            (whole[..whole.len() / 2].to_vec(), "does not hold"),
            (Backup::encode(&State::default(), 3), "does not hold"),
            (Backup::encode(&state(), u64::MAX), "does not hold"),
            (Backup::encode(&newer, 3), "upgrade this node"),
        ] {
            let error = Backup::decode(&bytes).unwrap_err();
            assert!(error.message.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_a_restored_state_that_remembers_all_removals_lacks_members() {
        let mut state = state();
        assert!(!state.may_lack_members());
        state.apply(RESTORE_INDEX_JUMP, WallTime(1), Vec::new());
        assert!(state.may_lack_members());
        let removals = (0..=REMOVED_MAX).map(|n| Change::RemoveNode(n.to_string().into()));
        state.apply(RESTORE_INDEX_JUMP + 1, WallTime(1), removals.collect());
        assert!(!state.may_lack_members());
    }
}
