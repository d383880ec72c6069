//! The bytes of a [`ClusterInfo`], in a message and in the node log. The layout has no field for the
//! workers' grants, so they are the last entry of the autoscaled services.

use super::{decode, encode, split};
use crate::wire::{ClusterInfo, DirectoryEntry, Grants, ManagerEntry, WorkerPolicy};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_model::*;
use std::sync::Arc;

/// Marks the entry that holds the grants, in base64. No service ID begins with it.
const GRANTS_PREFIX: &str = "restrictions:";

#[derive(Serialize, Deserialize)]
struct Layout {
    term: u64,
    version: u64,
    cluster: ClusterId,
    role: NodeRole,
    managers: Vec<ManagerEntry>,
    removed: Arc<Vec<NodeId>>,
    ca_certs_pem: Vec<String>,
    networks: Arc<Vec<Network>>,
    directory: Arc<Vec<DirectoryEntry>>,
    addresses: Vec<Address>,
    attachments: Arc<Vec<Attachment>>,
    data_path_port: u32,
    ca_crosses_pem: Vec<String>,
    measured: Vec<ServiceId>,
}

impl Serialize for ClusterInfo {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            term,
            version,
            cluster,
            role,
            managers,
            removed,
            ca_certs_pem,
            networks,
            directory,
            addresses,
            attachments,
            data_path_port,
            ca_crosses_pem,
            measured,
            worker_policy,
            grants,
        } = self.clone();
        let mut measured = Arc::unwrap_or_clone(measured);
        measured.extend(worker_policy.map(|policy| grants_to_entry(&policy, &grants)));
        let layout = Layout {
            term,
            version,
            cluster,
            role,
            managers,
            removed,
            ca_certs_pem,
            networks,
            directory,
            addresses,
            attachments,
            data_path_port,
            ca_crosses_pem,
            measured,
        };
        layout.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ClusterInfo {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut layout = Layout::deserialize(deserializer)?;
        let holds_grants = |entry: &mut ServiceId| entry.as_str().starts_with(GRANTS_PREFIX);
        let entry = layout.measured.pop_if(holds_grants);
        let (policy, grants) = entry.as_ref().map(grants_from_entry).unzip();
        Ok(Self {
            term: layout.term,
            version: layout.version,
            cluster: layout.cluster,
            role: layout.role,
            managers: layout.managers,
            removed: layout.removed,
            ca_certs_pem: layout.ca_certs_pem,
            networks: layout.networks,
            directory: layout.directory,
            addresses: layout.addresses,
            attachments: layout.attachments,
            data_path_port: layout.data_path_port,
            ca_crosses_pem: layout.ca_crosses_pem,
            measured: Arc::new(layout.measured),
            worker_policy: policy.map(Arc::new),
            grants: Arc::new(grants.unwrap_or_default()),
        })
    }
}

fn grants_to_entry(policy: &WorkerPolicy, grants: &Grants) -> ServiceId {
    let mut bytes = encode(&(policy.access, grants));
    // 0.5.0 ignores what follows the grants.
    if !policy.viewers.is_empty() {
        bytes.extend(encode(&policy.viewers));
    }
    let text = BASE64_STANDARD.encode(bytes);
    ServiceId(format!("{GRANTS_PREFIX}{text}"))
}

/// An entry that cannot be read grants nothing, because the leader has meant to restrict workers.
fn grants_from_entry(entry: &ServiceId) -> (WorkerPolicy, Grants) {
    let bytes = BASE64_STANDARD.decode(entry.as_str().trim_prefix(GRANTS_PREFIX));
    let bytes = bytes.unwrap_or_default();
    let nothing = ((WorkerAccess::None, Grants::new()), &[][..]);
    let ((access, grants), rest) = split(&bytes).unwrap_or(nothing);
    let viewers = decode(rest).unwrap_or_default();
    (WorkerPolicy { access, viewers }, grants)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grants_follow_the_autoscaled_services() {
        let info = ClusterInfo {
            measured: Arc::new(vec!["web".into()]),
            grants: Arc::new([("w".into(), Arc::default())].into()),
            worker_policy: Some(Arc::new(WorkerPolicy {
                access: WorkerAccess::Read,
                viewers: ["w".into()].into(),
            })),
            ..ClusterInfo::default()
        };
        let bytes = encode(&info);
        assert_eq!(decode(&bytes), Ok(info));

        let mut layout: Layout = decode(&bytes).unwrap();
        assert_eq!(layout.measured.len(), 2);
        layout.measured[1] = "restrictions:?".into();
        let damaged: ClusterInfo = decode(&encode(&layout)).unwrap();
        assert_eq!(*damaged.measured, ["web".into()]);
        assert_eq!(damaged.worker_policy.unwrap().access, WorkerAccess::None);
    }
}
