//! The record store: typed objects in the replicated state that need no new [`Change`] variant.
//!
//! A record has a kind, an ID within that kind, a version and a body. It is stored as a hidden
//! secret with the ID `KIND.ID`, which managers of every version replicate, back up and keep from
//! their clients. No other module knows that encoding.
//!
//! Invariants:
//! - Records of a kind that this version does not know are kept unchanged.
//! - Each kind has its own quota, and none uses the users' space for secrets and configs.

use super::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_model::error::ApiError;

/// A kind of record, and which subsystems its changes reach.
#[derive(Debug, PartialEq, Eq)]
pub struct RecordKind {
    /// Stored with each record, so it never changes. It has no dot.
    pub name: &'static str,
    /// Maximum size of all records of this kind, in bytes. Every manager holds them in memory, and
    /// a snapshot is sent in one frame.
    pub bytes_max: usize,
    /// After a change, the planner examines every service again.
    pub affects_plans: bool,
    /// The leader sends these records to every node, workers included.
    pub is_sent_to_nodes: bool,
    /// A change is an event, with the kind's name as its type.
    pub has_events: bool,
}

/// A volume or a bound path, under its title. The quota allows about 4,000. With the name that 0.5.0 has for the
/// copies of a volume, that version still finds them after a fallback.
pub(crate) const DATASET: RecordKind = RecordKind::for_managers("local-volume", 4 << 20);
/// Where 0.5.0 has the mounts of datasets, under each service's name, and their identities, under their titles.
pub(crate) const SERVICE_DATA: RecordKind = RecordKind::for_managers("service-data", 2 << 20);
pub(crate) const KNOWN_DATA: RecordKind = RecordKind::for_managers("known-data", 1 << 20);
/// Which nodes hold a host path, under that path. The quota allows about 1,500.
pub(crate) const HOST_PATH: RecordKind = RecordKind {
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("host-path", 192 << 10)
};

/// The nodes and the epoch of a replicated volume, under its name.
pub(crate) const REPLICATED_VOLUME: RecordKind = RecordKind {
    affects_plans: true,
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("replicated-volume", 512 << 10)
};

/// What a replicated volume's own record has no field for, each under the volume's name.
const POINT_POLICY: RecordKind = RecordKind {
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("volume-points", 512 << 10)
};
const RELEASE_LOG: RecordKind = RecordKind::for_managers("volume-releases", 1 << 20);
const FAILOVER_LOG: RecordKind = RecordKind::for_managers("volume-failovers", 512 << 10);
const PROMOTION: RecordKind = RecordKind {
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("volume-promotion", 256 << 10)
};
const ADOPTION: RecordKind = RecordKind {
    affects_plans: true,
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("volume-adoption", 256 << 10)
};

/// The orders about restore points that are under way, under their IDs.
const POINT_ORDER: RecordKind = RecordKind {
    affects_plans: true,
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("point-order", 256 << 10)
};
/// The point of a project's data that has no replica, under the project's name.
const LOCAL_POINT: RecordKind = RecordKind {
    affects_plans: true,
    is_sent_to_nodes: true,
    ..RecordKind::for_managers("local-point", 512 << 10)
};

/// The swarm's latest upgrade, under the empty ID. Its quota allows 2 kB for each of 1,000 nodes.
pub(crate) const UPGRADE: RecordKind = RecordKind::for_managers("upgrade", 2 << 20);

/// The swarm's latest OS update, under the empty ID. Its quota has room for the profiles too.
const OS_UPDATE: RecordKind = RecordKind::for_managers("os-update", 3 << 20);

/// The latest load of each image tag, under the fully qualified tag. All remembered tags fit.
const IMAGE_TAG: RecordKind = RecordKind::for_managers("image-tag", 320 << 10);

/// Each project's automatic updates, under its name. An image takes up to 2 kB.
const IMAGE_UPDATES: RecordKind = RecordKind::for_managers("image-updates", 1 << 20);

/// What each join token has used of its limits, under the name of its role.
pub(crate) const JOIN_LEDGER: RecordKind = RecordKind::for_managers("join-token", 4 << 10);

/// Where alerts go, and which were sent, each under the empty ID.
const ALERT_SETTINGS: RecordKind = RecordKind::for_managers("alert-settings", 16 << 10);
const ALERT_LEDGER: RecordKind = RecordKind::for_managers("alert-ledger", 512 << 10);

/// Marks a rollback as automatic, under the service's ID. The quota allows about 900.
const AUTOMATIC_ROLLBACK: RecordKind = RecordKind::for_managers("automatic-rollback", 64 << 10);
/// The managers that are rebooting, under the empty ID.
pub(crate) const REBOOTS: RecordKind = RecordKind::for_managers("reboots", 16 << 10);

/// Each stack's history, under its name.
pub(crate) const STACK: RecordKind = RecordKind::for_managers("stack", 2 << 20);

/// Each project's operations, under its name. One takes about 200 bytes.
pub(crate) const PROJECT: RecordKind = RecordKind::for_managers("project", 2 << 20);

/// How a project's container has ended for good, under its assignment's ID. One takes about 500 bytes.
pub(crate) const TASK_RESULT: RecordKind = RecordKind::for_managers("task-result", 2 << 20);

/// The objects of each retained revision of a stack. A service takes about 1.5 kB.
pub(crate) const STACK_CONTENT: RecordKind = RecordKind::for_managers("stack-revision", 8 << 20);

/// The number of each stack's last bundle, under its name. The quota allows about 5,000.
const STACK_RELEASE: RecordKind = RecordKind::for_managers("stack-release", 256 << 10);

/// The files from which each project was last deployed, under its name. A project has about 5 kB.
const PROJECT_FILES: RecordKind = RecordKind::for_managers("project-files", 4 << 20);

/// The passphrase of the secrets in a fleet's bundles, under the empty ID.
pub(crate) const BUNDLE_PASSPHRASE: RecordKind =
    RecordKind::for_managers("bundle-passphrase", 32 << 10);

/// Clients' keys, under their IDs. The quota allows about 800.
const ACCESS_KEY: RecordKind = RecordKind::for_managers("access-key", 128 << 10);

/// The cross-signed certificates of past CA rotations, under the empty ID.
const CA_LINEAGE: RecordKind = RecordKind::for_managers("ca-lineage", 48 << 10);

/// When the swarm was last backed up, under the empty ID.
const LAST_BACKUP: RecordKind = RecordKind::for_managers("last-backup", 1 << 10);

/// The recent backups, and the data that the last one has, each under the empty ID.
const BACKUP_LOG: RecordKind = RecordKind::for_managers("backup-log", 1 << 20);
const BACKED_UP_DATA: RecordKind = RecordKind::for_managers("backed-up-data", 1 << 20);

/// The schedule of the nightly backup and its last result, under the empty ID.
const NIGHTLY_BACKUP: RecordKind = RecordKind::for_managers("nightly-backup", 256 << 10);

/// The former managers, under their IDs. The quota allows about 500.
const KEY_HOLDER: RecordKind = RecordKind::for_managers("key-holder", 128 << 10);

/// What restricted workers keep from the time when they were trusted, under the empty ID.
const KEPT_ACCESS: RecordKind = RecordKind::for_managers("kept-access", 1 << 20);
/// The images among that, under each worker's ID. The quota allows 3 kB for each of 1,000.
const KEPT_IMAGES: RecordKind = RecordKind::for_managers("kept-images", 3 << 20);

/// The swarm's enrolment as a site, its order and its progress, under the empty ID.
const SITE: RecordKind = RecordKind::for_managers("site", 512 << 10);
/// The keys that the site has made for itself, under the empty ID. No backup has them.
pub(crate) const SITE_KEYS: RecordKind = RecordKind::for_managers("site-keys", 1 << 10);

/// The latest restore, and while that is under way its services, each under the empty ID.
const RESTORE: RecordKind = RecordKind::for_managers("restore", 6 << 20);
const RESTORE_PLAN: RecordKind =
    RecordKind::for_managers("restore-plan", data_restore::PLAN_BYTES_MAX);
/// The tasks that a restore keeps from running, under its ID.
pub(crate) const RESTORE_HOLD: RecordKind = RecordKind {
    affects_plans: true,
    ..RecordKind::for_managers("restore-hold", 6 << 20)
};

/// Every kind that this version knows. `request/restored_settings.rs` has a row for each.
pub(crate) const KINDS: &[&RecordKind] = &[
    &PROJECT,
    &TASK_RESULT,
    &STACK,
    &STACK_CONTENT,
    &STACK_RELEASE,
    &PROJECT_FILES,
    &BUNDLE_PASSPHRASE,
    &RESTORE,
    &RESTORE_PLAN,
    &RESTORE_HOLD,
    &LOCAL_POINT,
    &ACCESS_KEY,
    &CA_LINEAGE,
    &ALERT_SETTINGS,
    &ALERT_LEDGER,
    &AUTOMATIC_ROLLBACK,
    &DATASET,
    &SERVICE_DATA,
    &KNOWN_DATA,
    &BACKUP_LOG,
    &BACKED_UP_DATA,
    &RELEASE_LOG,
    &HOST_PATH,
    &REBOOTS,
    &REPLICATED_VOLUME,
    &POINT_POLICY,
    &FAILOVER_LOG,
    &PROMOTION,
    &ADOPTION,
    &POINT_ORDER,
    &IMAGE_TAG,
    &IMAGE_UPDATES,
    &UPGRADE,
    &OS_UPDATE,
    &JOIN_LEDGER,
    &LAST_BACKUP,
    &NIGHTLY_BACKUP,
    &KEY_HOLDER,
    &KEPT_ACCESS,
    &KEPT_IMAGES,
    &SITE,
    &SITE_KEYS,
    #[cfg(test)]
    &tests::NOTE,
];

impl RecordKind {
    /// Returns a kind that managers store, and to whose changes no subsystem reacts.
    const fn for_managers(name: &'static str, bytes_max: usize) -> Self {
        Self {
            name,
            bytes_max,
            affects_plans: false,
            is_sent_to_nodes: false,
            has_events: false,
        }
    }

    /// Returns true if these records only follow other changes, so that the history omits them.
    pub(crate) fn is_bookkeeping(&self) -> bool {
        [
            &PROJECT,
            &TASK_RESULT,
            &STACK,
            &STACK_CONTENT,
            &STACK_RELEASE,
            &PROJECT_FILES,
            &DATASET,
            &SERVICE_DATA,
            &KNOWN_DATA,
            &BACKUP_LOG,
            &BACKED_UP_DATA,
            &RELEASE_LOG,
            &HOST_PATH,
            &POINT_POLICY,
            &FAILOVER_LOG,
            &RESTORE,
            &RESTORE_PLAN,
            &RESTORE_HOLD,
            &LOCAL_POINT,
            &PROMOTION,
            &ADOPTION,
            &IMAGE_UPDATES,
            &JOIN_LEDGER,
            &KEY_HOLDER,
            &KEPT_ACCESS,
            &KEPT_IMAGES,
            &SITE,
            &SITE_KEYS,
        ]
        .contains(&self)
    }

    /// Reverses [`Self::key`].
    pub(crate) fn id<'a>(&self, key: &'a FileId) -> Option<&'a str> {
        split_key(key).and_then(|(kind, id)| (kind == self.name).then_some(id))
    }

    /// Returns the ID of the hidden secret that holds the record `id`.
    pub(crate) fn key(&self, id: &str) -> FileId {
        if *self == UPGRADE {
            // 0.2.0 stores it without the dot.
            self.name.into()
        } else {
            format!("{}.{id}", self.name).into()
        }
    }
}

/// Splits a hidden secret's ID into a record's kind and ID. Returns `None` for registry
/// credentials, whose ID is a service's and has no dot.
fn split_key(key: &FileId) -> Option<(&str, &str)> {
    let key = key.as_str();
    key.split_once('.')
        .or((key == UPGRADE.name).then_some((key, "")))
}

/// The body of a record. It is JSON unless the type says otherwise. Two versions read it at once
/// during an upgrade, so a new field needs a default.
pub trait Record: Serialize + DeserializeOwned {
    const KIND: &'static RecordKind;

    fn to_bytes(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(self).ok()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

impl Record for ImageTag {
    const KIND: &'static RecordKind = &IMAGE_TAG;
}

impl Record for updates::ProjectUpdates {
    const KIND: &'static RecordKind = &IMAGE_UPDATES;
}

impl Record for access_key::AccessKey {
    const KIND: &'static RecordKind = &ACCESS_KEY;
}

impl Record for access_key::CaLineage {
    const KIND: &'static RecordKind = &CA_LINEAGE;
}

impl Record for skep_model::backup::LastBackup {
    const KIND: &'static RecordKind = &LAST_BACKUP;
}

impl Record for skep_model::backup::BackupLog {
    const KIND: &'static RecordKind = &BACKUP_LOG;
}

impl Record for skep_model::backup::BackedUpData {
    const KIND: &'static RecordKind = &BACKED_UP_DATA;
}

impl Record for skep_model::nightly::NightlyBackup {
    const KIND: &'static RecordKind = &NIGHTLY_BACKUP;
}

impl Record for super::key_holders::KeyHolder {
    const KIND: &'static RecordKind = &KEY_HOLDER;
}

impl Record for super::kept_access::KeptAccess {
    const KIND: &'static RecordKind = &KEPT_ACCESS;
}

impl Record for super::kept_access::KeptImages {
    const KIND: &'static RecordKind = &KEPT_IMAGES;
}

impl Record for alerts::AlertSettings {
    const KIND: &'static RecordKind = &ALERT_SETTINGS;
}

impl Record for alerts::Ledger {
    const KIND: &'static RecordKind = &ALERT_LEDGER;
}

impl Record for health::AutomaticRollback {
    const KIND: &'static RecordKind = &AUTOMATIC_ROLLBACK;
}

impl Record for project::Project {
    const KIND: &'static RecordKind = &PROJECT;
}

impl Record for Attempt {
    const KIND: &'static RecordKind = &TASK_RESULT;
}

impl Record for stack::LatestRelease {
    const KIND: &'static RecordKind = &STACK_RELEASE;
}

impl Record for data_restore::DataRestore {
    const KIND: &'static RecordKind = &RESTORE;
}

impl Record for data_restore::RestorePlan {
    const KIND: &'static RecordKind = &RESTORE_PLAN;
}

impl Record for project_files::ProjectFiles {
    const KIND: &'static RecordKind = &PROJECT_FILES;
}

impl Record for site::Site {
    const KIND: &'static RecordKind = &SITE;
}

impl Record for site::KeyPair {
    const KIND: &'static RecordKind = &SITE_KEYS;
}

impl Record for HostPath {
    const KIND: &'static RecordKind = &HOST_PATH;
}

impl Record for replication::ReplicatedVolume {
    const KIND: &'static RecordKind = &REPLICATED_VOLUME;
}

impl Record for replication::PointPolicy {
    const KIND: &'static RecordKind = &POINT_POLICY;
}

impl Record for replication::ReleaseLog {
    const KIND: &'static RecordKind = &RELEASE_LOG;
}

impl Record for replication::FailoverLog {
    const KIND: &'static RecordKind = &FAILOVER_LOG;
}

impl Record for replication::Promotion {
    const KIND: &'static RecordKind = &PROMOTION;
}

impl Record for replication::Adoption {
    const KIND: &'static RecordKind = &ADOPTION;
}

impl Record for replication::PointOrder {
    const KIND: &'static RecordKind = &POINT_ORDER;
}

impl Record for replication::LocalPoint {
    const KIND: &'static RecordKind = &LOCAL_POINT;
}

impl Record for os::OsUpdate {
    const KIND: &'static RecordKind = &OS_UPDATE;
}

impl Record for Upgrade {
    const KIND: &'static RecordKind = &UPGRADE;
}

/// What a [`Change`] does to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordChange<'a> {
    pub(crate) kind: &'static RecordKind,
    pub(crate) id: &'a str,
    pub(crate) action: RecordAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordAction {
    Create,
    Update,
    Remove,
}

impl RecordAction {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Remove => "remove",
        }
    }
}

impl State {
    /// Returns a record, if there is one that this version can read.
    pub fn record<T: Record>(&self, id: &str) -> Option<T> {
        T::from_bytes(&self.file(&T::KIND.key(id))?.spec.data)
    }

    /// Returns the log index of a record's last change, or 0 if there is no such record.
    pub fn record_version<T: Record>(&self, id: &str) -> u64 {
        let file = self.file(&T::KIND.key(id));
        file.map_or(0, |file| file.meta.version.index)
    }

    /// Returns the records of one kind that this version can read, in the order of their IDs.
    pub fn records<T: Record>(&self) -> impl Iterator<Item = (&str, T)> {
        let files = self.record_files(T::KIND);
        files.filter_map(|(id, file)| Some((id, T::from_bytes(&file.spec.data)?)))
    }

    /// Returns the IDs of the records of one kind that begin with `prefix`.
    pub(crate) fn record_ids<T: Record>(&self, prefix: String) -> impl Iterator<Item = &str> {
        let files = self.files.range(T::KIND.key(&prefix)..);
        files.map_while(move |(key, _)| T::KIND.id(key).filter(|id| id.starts_with(&prefix)))
    }

    /// Returns true if there is a record of the kind with this name.
    pub(crate) fn has_records(&self, kind: &str) -> bool {
        let mut kinds = KINDS.iter().filter(|known| known.name == kind);
        kinds.any(|kind| self.record_files(kind).next().is_some())
    }

    fn record_files(&self, kind: &RecordKind) -> impl Iterator<Item = (&str, &StoredFile)> {
        let files = self.files.range(kind.key("")..);
        files.map_while(|(key, file)| Some((kind.id(key)?, file.as_ref())))
    }

    /// Returns the change that stores a record, or `None` if it is stored already.
    ///
    /// # Errors
    /// The record would grow beyond its kind's quota.
    pub(crate) fn put_record<T: Record>(
        &self,
        id: &str,
        record: &T,
    ) -> Result<Option<Change>, ApiError> {
        let name = T::KIND.name;
        let bytes_max = T::KIND.bytes_max;
        let unencodable = || ApiError::internal(format!("cannot encode the {name} record {id:?}"));
        let bytes = record.to_bytes().ok_or_else(unencodable)?;
        let key = T::KIND.key(id);
        let before = self.file(&key).map(|file| &file.spec.data);
        if before == Some(&bytes) {
            return Ok(None);
        }
        let size = |id: &str, bytes: &[u8]| id.len() + bytes.len();
        let added = size(id, &bytes).saturating_sub(before.map_or(0, |old| size(id, old)));
        let files = self.record_files(T::KIND);
        let used: usize = files.map(|(id, file)| size(id, &file.spec.data)).sum();
        if added > 0 && used + added > bytes_max {
            return Err(ApiError::invalid(format!(
                "the limit \"{name} records in a swarm\" is {bytes_max} bytes, and {used} are \
                 taken: remove some, or make this one smaller"
            )));
        }
        let file = StoredFile::hidden(key, bytes);
        Ok(Some(Change::PutFile(Box::new(file))))
    }

    /// Returns the change that removes a record, or `None` if there is no such record.
    pub(crate) fn remove_record<T: Record>(&self, id: &str) -> Option<Change> {
        let key = T::KIND.key(id);
        self.file(&key).map(|_| Change::RemoveFile(key))
    }

    /// Returns what `change`, which is about to be applied, does to a record of a known kind.
    pub(crate) fn record_change<'a>(&self, change: &'a Change) -> Option<RecordChange<'a>> {
        let (key, action) = match change {
            Change::PutFile(file) => match self.file(&file.id) {
                Some(_) => (&file.id, RecordAction::Update),
                None => (&file.id, RecordAction::Create),
            },
            Change::RemoveFile(key) if self.file(key).is_some() => (key, RecordAction::Remove),
            _ => return None,
        };
        let (name, id) = split_key(key)?;
        let kind = KINDS.iter().find(|kind| kind.name == name)?;
        Some(RecordChange { kind, id, action })
    }

    /// Returns the ID and the new body of a record of this kind that `change` stores.
    pub(crate) fn changed_record<T: Record>(change: &Change) -> Option<(&str, T)> {
        let Change::PutFile(file) = change else {
            return None;
        };
        Some((T::KIND.id(&file.id)?, T::from_bytes(&file.spec.data)?))
    }

    /// Returns the key and body of each record that the leader sends to nodes.
    pub(crate) fn records_for_nodes(&self) -> BTreeMap<FileId, Vec<u8>> {
        let kinds = KINDS.iter().filter(|kind| kind.is_sent_to_nodes);
        let files = kinds.flat_map(|kind| self.record_files(kind));
        let entries = files.map(|(_, file)| (file.id.clone(), file.spec.data.clone()));
        entries.collect()
    }

    /// Returns the total size of all secrets, configs and registry logins, in bytes.
    pub(crate) fn file_bytes(&self) -> usize {
        let files = self.files.values();
        let files = files.filter(|file| split_key(&file.id).is_none());
        files.map(|file| file.spec.data.len()).sum()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use serde::Deserialize;

    /// A kind whose changes reach every subsystem.
    pub(super) const NOTE: RecordKind = RecordKind {
        name: "note",
        bytes_max: 100,
        affects_plans: true,
        is_sent_to_nodes: true,
        has_events: true,
    };

    #[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(transparent)]
    pub(crate) struct Note {
        pub(crate) text: String,
    }

    impl Record for Note {
        const KIND: &'static RecordKind = &NOTE;
    }

    fn apply(state: &mut State, change: Option<Change>) {
        state.apply(state.version() + 1, WallTime(1), vec![change.unwrap()]);
    }

    fn put(state: &mut State, id: &str, text: &str) {
        let change = state.put_record(id, &Note { text: text.into() });
        apply(state, change.unwrap());
    }

    fn put_hidden(state: &mut State, key: &str, bytes: &[u8]) {
        let file = StoredFile::hidden(key.into(), bytes.to_vec());
        apply(state, Some(Change::PutFile(Box::new(file))));
    }

    #[test]
    fn kinds_have_distinct_names_without_dots() {
        let names: BTreeSet<&str> = KINDS.iter().map(|kind| kind.name).collect();
        assert_eq!(names.len(), KINDS.len());
        assert!(names.iter().all(|name| !name.contains('.')));
    }

    #[test]
    fn records_are_versioned_listed_by_kind_and_hidden_from_users() {
        let mut state = State::default();
        for key in ["note", "note-book.a", "notes.a", "note0"] {
            put_hidden(&mut state, key, b"\"other\"");
        }
        put(&mut state, "b.c", "two");
        put(&mut state, "a", "one");
        let all: Vec<(&str, Note)> = state.records().collect();
        assert_eq!(
            all,
            [
                ("a", Note { text: "one".into() }),
                ("b.c", Note { text: "two".into() })
            ]
        );
        assert_eq!(state.record_version::<Note>("a"), state.version());
        assert_eq!(
            state.put_record("a", &Note { text: "one".into() }),
            Ok(None)
        );
        assert_eq!(state.files(FileKind::Secret).count(), 0);
        assert!(state.find_file(FileKind::Secret, "note.a").is_err());
        assert_eq!(state.required_version(), FIRST_VERSION);
        assert_eq!(
            State::from_snapshot(&state.to_snapshot()),
            Ok(state.clone())
        );

        let removal = state.remove_record::<Note>("a");
        apply(&mut state, removal);
        assert_eq!(state.record::<Note>("a"), None);
        assert_eq!(state.remove_record::<Note>("a"), None);
    }

    #[test]
    fn each_kind_has_a_quota_apart_from_secrets_and_other_kinds() {
        let mut state = State::default();
        put_hidden(&mut state, "service", &[0; 500]);
        put_hidden(&mut state, "future.x", &[0; 500]);
        put(&mut state, "a", &"x".repeat(90));
        assert_eq!(state.file_bytes(), 500);
        let error = state
            .put_record(
                "b",
                &Note {
                    text: "x".repeat(9),
                },
            )
            .unwrap_err();
        assert!(error.message.contains("\"note records"), "{error}");
        assert!(state.put_record("", &Upgrade::default()).is_ok());
        // A newer version may have stored more. A record can still shrink.
        put_hidden(&mut state, "note.big", &[0; 500]);
        put(&mut state, "a", "x");
    }

    #[test]
    fn the_released_kinds_keep_their_keys() {
        assert_eq!(UPGRADE.key("").as_str(), "upgrade");
        assert_eq!(JOIN_LEDGER.key("worker").as_str(), "join-token.worker");
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<skep_model::access_key::AccessKey>("access-key");
        skep_compat::json::<skep_model::access_key::CaLineage>("ca-lineage");
        skep_compat::json::<skep_model::alerts::AlertSettings>("alert-settings");
        skep_compat::json::<skep_model::alerts::Ledger>("alert-ledger");
        skep_compat::json::<skep_model::health::AutomaticRollback>("automatic-rollback");
        skep_compat::json::<skep_model::backup::LastBackup>("last-backup");
        skep_compat::json::<skep_model::nightly::NightlyBackup>("nightly-backup");
        skep_compat::json::<crate::state::key_holders::KeyHolder>("key-holder");
        skep_compat::json::<crate::state::kept_access::KeptAccess>("kept-access");
        skep_compat::json::<crate::state::kept_access::KeptImages>("kept-images");
        skep_compat::json::<skep_model::project::Project>("project");
        skep_compat::json::<skep_model::Attempt>("task-result");
        skep_compat::json::<skep_model::os::OsUpdate>("os-update");
        skep_compat::json::<skep_model::HostPath>("host-path");
        skep_compat::json::<skep_model::replication::ReplicatedVolume>("replicated-volume");
        skep_compat::json::<skep_model::replication::ReleaseLog>("volume-releases");
        skep_compat::json::<super::stack::LatestRelease>("stack-release");
        skep_compat::json::<skep_model::project_files::ProjectFiles>("project-files");
        skep_compat::json::<skep_model::os::OsOrder>("os-order");
        skep_compat::json::<skep_model::backup::BackupLog>("backup-log");
        skep_compat::json::<skep_model::backup::BackedUpData>("backed-up-data");
        // That list only repeated some of a report's `Warnings`.
        skep_compat::json_without::<skep_model::data_restore::DataRestore>(
            "restore",
            &["UrgentWarnings"],
        );
        skep_compat::json::<skep_model::data_restore::RestorePlan>("restore-plan");
        skep_compat::json::<skep_model::replication::FailoverLog>("volume-failovers");
        skep_compat::json::<skep_model::updates::ProjectUpdates>("image-updates");
    }
}
