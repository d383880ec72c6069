//! Decides which settings of a backup a fleet gets.
//!
//! Invariants:
//! - Only another fleet than the backup's gets any, and only those that it has not set.
//! - A setting of the backup that the fleet does not have afterwards is named.

use super::*;
use Fate::{Internal, Listed, Returns};
use serde_json::Value;
use skep_model::access_key::{AccessKey, AccessRequest};
use skep_model::alerts::{AlertSettings, Ledger};
use skep_model::data_restore::SavedSettings;
use skep_model::stack::{BundlePassphrase, LatestRelease};

/// What a restore does with a setting. The text is what the owner calls it.
#[derive(Clone, Copy)]
enum Fate {
    Returns(&'static str),
    Listed(&'static str),
    /// No owner sets it, or the restored services make it again.
    Internal,
}

/// [`SavedSettings::labels`] has these, because each returns by itself.
const LABELS: &str = "/spec/Labels";

/// Every field of the cluster object, by its JSON pointer.
#[rustfmt::skip]
const FIELDS: &[(&str, Fate)] = &[
    (LABELS, Returns("the labels")),
    ("/spec/Orchestration/TaskHistoryRetentionLimit", Returns("--task-history-limit")),
    ("/spec/Raft/SnapshotInterval", Returns("--snapshot-interval")),
    ("/spec/Raft/KeepOldSnapshots", Returns("--max-snapshots")),
    ("/spec/Raft/LogEntriesForSlowFollowers", Returns("the log entries for slow managers")),
    ("/spec/Raft/ElectionTick", Returns("the election tick")),
    ("/spec/Raft/HeartbeatTick", Returns("the heartbeat tick")),
    ("/spec/Dispatcher/HeartbeatPeriod", Returns("--dispatcher-heartbeat")),
    ("/spec/CAConfig/NodeCertExpiry", Returns("--cert-expiry")),
    ("/spec/TaskDefaults/LogDriver", Returns("the default log driver")),
    // A new unlock key that nobody has noted would lock the fleet at its next boot.
    ("/spec/EncryptionConfig/AutoLockManagers", Listed("autolock (`skep swarm update --autolock`)")),
    ("/spec/CAConfig/ExternalCAs", Listed("--external-ca")),
    ("/data_path_port", Listed("--data-path-port")),
    ("/default_addr_pool", Listed("--default-addr-pool")),
    ("/subnet_size", Listed("--default-addr-pool-mask-length")),
    ("/ca_cert_pem", Listed("the CA and the join tokens")),
    ("/spec/Name", Internal),
    ("/spec/CAConfig/SigningCACert", Internal),
    ("/spec/CAConfig/SigningCAKey", Internal),
    ("/spec/CAConfig/ForceRotate", Internal),
    ("/id", Internal),
    ("/meta", Internal),
    ("/worker_token", Internal),
    ("/manager_token", Internal),
    ("/ca_key_pem", Internal),
    ("/ca_certs_retiring", Internal),
    ("/ca_crosses_pem", Internal),
];

/// Every kind of record, by its name. [`SavedSettings`] has a field for each one that returns,
/// except the nightly backup and the Compose files, which have requests of their own.
#[rustfmt::skip]
const RECORDS: &[(&str, Fate)] = &[
    ("alert-settings", Returns("the alerts")),
    ("bundle-passphrase", Returns("the passphrase of bundles")),
    ("stack-release", Returns("the numbers of releases")),
    ("access-key", Returns("the access keys, on request")),
    ("nightly-backup", Returns("the nightly backup, which waits for the owner")),
    ("project-files", Returns("the Compose files")),
    ("site", Listed("the enrolment as a site")),
    ("os-update", Listed("the last OS update (`skep os apply`)")),
    ("stack", Listed("earlier releases")),
    ("volume-points", Listed("restore points")),
    ("site-keys", Internal),
    ("stack-revision", Internal),
    ("project", Internal),
    ("task-result", Internal),
    ("ca-lineage", Internal),
    ("alert-ledger", Internal),
    ("automatic-rollback", Internal),
    ("local-volume", Internal),
    ("service-data", Internal),
    ("volume-releases", Internal),
    ("host-path", Internal),
    ("reboots", Internal),
    ("replicated-volume", Internal),
    ("volume-promotion", Internal),
    ("volume-adoption", Internal),
    ("point-order", Internal),
    ("image-tag", Internal),
    ("image-updates", Internal),
    ("upgrade", Internal),
    ("join-token", Internal),
    ("last-backup", Internal),
    ("key-holder", Internal),
    ("kept-access", Internal),
    ("kept-images", Internal),
    ("backup-log", Internal),
    ("backed-up-data", Internal),
    ("known-data", Internal),
    ("volume-failovers", Internal),
    ("restore", Internal),
    ("restore-plan", Internal),
    ("restore-hold", Internal),
    ("local-point", Internal),
];

fn to_json(cluster: &Cluster) -> Value {
    serde_json::to_value(cluster).unwrap_or_default()
}

fn defaults() -> Value {
    to_json(&Cluster {
        spec: swarm::with_defaults(ClusterSpec::default()),
        ..Cluster::default()
    })
}

/// Takes the settings out of a backup's state.
pub fn saved_settings(backup: &State) -> SavedSettings {
    let cluster = backup.cluster().cloned().unwrap_or_default();
    let saved = to_json(&cluster);
    let defaults = defaults();
    let mut values = BTreeMap::new();
    for (pointer, fate) in FIELDS {
        let value = saved.pointer(pointer);
        if *pointer != LABELS && !matches!(fate, Internal) && value != defaults.pointer(pointer) {
            values.extend(value.map(|value| ((*pointer).to_owned(), value.clone())));
        }
    }
    let listed = RECORDS.iter().filter_map(|(kind, fate)| match fate {
        Listed(title) if backup.has_records(kind) => Some((*title).to_owned()),
        _ => None,
    });
    let releases = backup.records::<LatestRelease>();
    SavedSettings {
        fleet: cluster.id,
        trust_root: cluster.ca_cert_pem,
        values,
        labels: cluster.spec.labels,
        alerts: backup.record("").unwrap_or_default(),
        bundle_passphrase: backup.record(""),
        releases: releases
            .map(|(stack, release)| (stack.to_owned(), release))
            .collect(),
        access_keys: backup.records().map(|(_, key)| key).collect(),
        listed: listed.collect(),
        ..SavedSettings::default()
    }
}

#[derive(Default)]
pub(crate) struct Merged {
    /// It changes the cluster's spec.
    pub(crate) update: Option<Request>,
    pub(crate) changes: Vec<Change>,
    pub(crate) notes: Vec<Notice>,
}

/// Sorts the settings in which the fleet differs from the backup.
#[derive(Default)]
struct Tally {
    may_return: bool,
    returned: Vec<String>,
    kept: Vec<String>,
    lacking: Vec<String>,
}

impl Tally {
    /// Gives `own` the backup's value if that returns.
    fn merge<T: Clone + PartialEq>(&mut self, title: &str, own: &mut T, saved: &T, unset: &T) {
        if saved == unset || *saved == *own {
            return;
        }
        let list = if *own != *unset {
            &mut self.kept
        } else if self.may_return {
            own.clone_from(saved);
            &mut self.returned
        } else {
            &mut self.lacking
        };
        list.push(title.to_owned());
    }

    fn notes(self) -> impl Iterator<Item = String> {
        let lists = [
            ("These settings return", self.returned),
            ("The fleet keeps its own value of", self.kept),
            ("These are not restored", self.lacking),
        ];
        let filled = lists.into_iter().filter(|(_, titles)| !titles.is_empty());
        filled.map(|(start, titles)| format!("{start}: {}.", titles.join(", ")))
    }
}

pub(crate) fn merge(state: &State, saved: &SavedSettings) -> Result<Merged, ApiError> {
    let mut merged = Merged::default();
    let Some(cluster) = state.cluster() else {
        return Ok(merged);
    };
    // The owner of the backup's own fleet has removed a setting on purpose.
    let is_other_fleet = cluster.id != saved.fleet;
    let mut tally = Tally {
        may_return: is_other_fleet && (!saved.is_partial || state.services().next().is_none()),
        ..Tally::default()
    };
    merge_records(state, saved, &mut tally, &mut merged.changes)?;
    let spec = merge_spec(cluster, saved, &mut tally)?;
    merged.update = (spec != cluster.spec).then(|| Request::SwarmUpdate {
        version: cluster.meta.version.index,
        spec: Box::new(spec),
        rotate_worker_token: false,
        rotate_manager_token: false,
        rotate_manager_unlock_key: false,
    });
    if is_other_fleet {
        tally.lacking.extend_from_slice(&saved.listed);
    }
    merged.notes.extend(tally.notes().map(Notice::note));
    merge_keys(state, cluster, saved, &mut merged);
    Ok(merged)
}

fn merge_spec(
    cluster: &Cluster,
    saved: &SavedSettings,
    tally: &mut Tally,
) -> Result<ClusterSpec, ApiError> {
    let mut json = to_json(cluster);
    let defaults = defaults();
    for (pointer, fate) in FIELDS {
        let Some((value, own)) = saved.values.get(*pointer).zip(json.pointer_mut(pointer)) else {
            continue;
        };
        match (fate, defaults.pointer(pointer)) {
            (Returns(title), Some(unset)) => tally.merge(title, own, value, unset),
            (Listed(title), _) if *own != *value => tally.lacking.push((*title).to_owned()),
            _ => {}
        }
    }
    let mut spec: ClusterSpec = serde_json::from_value(json["spec"].take())
        .map_err(|error| ApiError::invalid(format!("invalid settings in the backup: {error}")))?;
    for (key, value) in &saved.labels {
        let mut own = spec.labels.get(key).cloned();
        tally.merge(
            &format!("label {key}"),
            &mut own,
            &Some(value.clone()),
            &None,
        );
        spec.labels.extend(own.map(|value| (key.clone(), value)));
    }
    Ok(spec)
}

fn merge_records(
    state: &State,
    saved: &SavedSettings,
    tally: &mut Tally,
    changes: &mut Vec<Change>,
) -> Result<(), ApiError> {
    let before: AlertSettings = state.record("").unwrap_or_default();
    let mut alerts = before.clone();
    let from = &saved.alerts;
    for (title, own, value) in [
        ("the alerts' webhook", &mut alerts.webhook, &from.webhook),
        ("the heartbeat URL", &mut alerts.heartbeat, &from.heartbeat),
        ("the name in alerts", &mut alerts.name, &from.name),
    ] {
        tally.merge(title, own, value, &String::new());
    }
    if alerts.webhook != before.webhook {
        alerts.generation += 1;
        changes.extend(state.remove_record::<Ledger>(""));
    }
    if alerts != before {
        changes.extend(state.put_record("", &alerts)?);
    }
    let mut passphrase: Option<BundlePassphrase> = state.record("");
    let title = "the passphrase of bundles";
    tally.merge(title, &mut passphrase, &saved.bundle_passphrase, &None);
    if let Some(passphrase) = passphrase {
        changes.extend(state.put_record("", &passphrase)?);
    }
    // Without its number, an old stick would deploy an earlier release on the restored data.
    for (stack, release) in saved.releases.iter().filter(|_| tally.may_return) {
        let own: LatestRelease = state.record(stack).unwrap_or_default();
        if own.number < release.number {
            changes.extend(state.put_record(stack, release)?);
        }
    }
    Ok(())
}

/// Names the keys that the fleet lacks. One may have been revoked, so they return only on request.
fn merge_keys(state: &State, cluster: &Cluster, saved: &SavedSettings, merged: &mut Merged) {
    let is_lacking = |key: &&AccessKey| state.record_version::<AccessKey>(&key.id) == 0;
    let mut names = Vec::new();
    for key in saved.access_keys.iter().filter(is_lacking) {
        let mut key = key.clone();
        if saved.returns_access_keys {
            let mut present = state.records::<AccessKey>();
            // A new fleet's first key usually has the name of the lost one's.
            if present.any(|(_, other)| other.name == key.name) {
                let start = key.id.get(..8).unwrap_or_default();
                key.name = format!("{}-{start}", key.role.as_str());
            }
            match access_keys::evaluate(state, AccessRequest::Create(key.clone())) {
                Ok(accepted) => merged.changes.extend(accepted.changes),
                Err(error) => {
                    let name = &key.name;
                    let note = format!("access key {name} is not restored: {error}");
                    merged.notes.push(Notice::warning(note));
                    continue;
                }
            }
        }
        names.push(format!("{} ({})", key.name, key.role.as_str()));
    }
    if names.is_empty() {
        return;
    }
    let names = names.join(", ");
    let has_their_ca = cluster.id == saved.fleet || cluster.ca_cert_pem == saved.trust_root;
    let anew = "give each holder a new one from `skep access create`";
    merged.notes.push(match (saved.returns_access_keys, has_their_ca) {
        (true, true) => Notice::note(format!(
            "These access keys return: {names}. A laptop that knew a former fleet needs `skep access import` again."
        )),
        (true, false) => Notice::warning(format!(
            "these access keys return, but their files trust another CA than this fleet's, and do not connect: {names}: {anew}"
        )),
        (false, true) => Notice::note(format!(
            "These access keys are not restored, because one may have been revoked: {names}. Run this command again with --with-access-keys to bring them back."
        )),
        (false, false) => Notice::note(format!(
            "These access keys are not restored, and their files trust another CA than this fleet's: {names}: {anew}."
        )),
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::records::KINDS;

    fn leaves(pointer: &str, value: &Value) -> Vec<String> {
        let is_listed = FIELDS.iter().any(|(listed, _)| *listed == pointer);
        match value.as_object().filter(|fields| !fields.is_empty()) {
            Some(fields) if !is_listed => fields
                .iter()
                .flat_map(|(name, field)| leaves(&format!("{pointer}/{name}"), field))
                .collect(),
            _ => vec![pointer.to_owned()],
        }
    }

    #[test]
    fn every_field_of_the_cluster_and_every_kind_of_record_has_a_fate() {
        let names = |table: &[(&str, Fate)]| -> BTreeSet<String> {
            table.iter().map(|(name, _)| (*name).to_owned()).collect()
        };
        assert_eq!(names(FIELDS), leaves("", &defaults()).into_iter().collect());
        let kinds = KINDS.iter().map(|kind| kind.name.to_owned());
        let kinds = kinds.filter(|name| name != "note");
        assert_eq!(names(RECORDS), kinds.collect());
    }
}
