//! Derives from the cluster state what the leader sends to nodes: each node's assignments, and the
//! cluster info that all nodes get.
//!
//! The leader's per-task decisions reach the container as environment variables: generic resources
//! as Docker's `DOCKER_RESOURCE_<KIND>`, and the fencing token as `SKEP_FENCE`. A service without a
//! log driver gets the cluster's current default; nodes ignore changes to tasks that they already
//! have.

use crate::access::worker_policy;
use crate::catalog::listing;
use crate::limits::{NODE_SPEC_BYTES_MAX, estimated_size};
use crate::state::kept_access::KeptAccess;
use crate::state::records::Record as _;
use crate::state::{Change, State};
use crate::volumes;
use crate::volumes::known;
use crate::wire::{ClusterInfo, Contact, DirectoryEntry, ManagerEntry};
use skep_model::data_terms::DataTerms;
use skep_model::dirty_nodes::DirtyNodes;
use skep_model::labels::BALANCE_LABEL;
use skep_model::project::Project;
use skep_model::stack::{StackHistory, StackRollout};
use skep_model::*;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Returns all assignments of `node` at the current state version.
pub(crate) fn assignments(state: &State, node: &NodeId) -> AssignmentSet {
    let defaults = state.cluster().map(|cluster| &cluster.spec.task_defaults);
    let log_driver = defaults.and_then(|defaults| defaults.log_driver.as_ref());
    let mut rollouts: BTreeMap<&String, StackRollout> = BTreeMap::new();
    let mut projects: BTreeMap<&String, Project> = BTreeMap::new();
    let assigned = sendable_assignments(state, node)
        .into_iter()
        .filter_map(|assignment| {
            let revision = state.revision(&assignment.service, assignment.revision)?;
            let mut service_labels = service_labels(revision);
            // A worker does not know the swarm's labels.
            if has_local(&revision.task)
                && state
                    .service(&assignment.service)
                    .is_some_and(|service| volumes::is_sticky(state, service))
            {
                service_labels.insert(STICKY_LABEL.to_owned(), true.to_string());
            }
            data_terms(state, assignment, revision, &mut rollouts).write_to(&mut service_labels);
            if !assignment.is_live()
                && is_compose(&service_labels)
                && !has_backend(state, &assignment.service)
            {
                service_labels.insert(NO_DRAIN_LABEL.to_owned(), true.to_string());
            }
            let stack = revision.service_labels.get(STACK_LABEL);
            let project = stack.filter(|_| !assignment.is_live()).map(|stack| {
                let read = || state.record(stack).unwrap_or_default();
                projects.entry(stack).or_insert_with(read)
            });
            project
                .map(|project| project.stop_order(&revision.service_name, assignment.born))
                .unwrap_or_default()
                .write_to(&mut service_labels);
            if is_compose(&service_labels) && revision.job.is_some() {
                service_labels.insert(JOB_RUN_LABEL.to_owned(), true.to_string());
            }
            Some(NodeAssignment {
                id: assignment.id.clone(),
                service: assignment.service.clone(),
                service_name: revision.service_name.clone(),
                service_labels,
                slot: assignment.slot,
                born: assignment.born,
                desired: assignment.desired,
                task: task_spec(assignment, revision, log_driver),
                ports: revision.ports.clone(),
                addresses: assignment.addresses.clone(),
            })
        });
    AssignmentSet {
        node: node.clone(),
        generation: state.version(),
        history_limit: state.cluster().map_or(0, Cluster::history_limit),
        assignments: assigned.collect(),
    }
}

/// `rollouts` caches the latest rollout of each stack.
fn data_terms<'a>(
    state: &State,
    task: &Assignment,
    revision: &'a Revision,
    rollouts: &mut BTreeMap<&'a String, StackRollout>,
) -> DataTerms {
    if !task.is_live() {
        return DataTerms::default();
    }
    let stack = revision.service_labels.get(STACK_LABEL);
    let isolation = stack.and_then(|stack| state.isolation(stack));
    let needs_unchanged_data = stack.is_some_and(|stack| {
        let read = || {
            state
                .record::<StackHistory>(stack)
                .unwrap_or_default()
                .rollout
        };
        let rollout = rollouts.entry(stack).or_insert_with(read);
        task.born > rollout.since && rollout.unchanged_data.contains(&revision.service_name)
    });
    DataTerms {
        copies: known::copies_of(state, task),
        needs_unchanged_data,
        only_networks: isolation
            .filter(|isolation| task.born > isolation.since)
            .map(|isolation| isolation.networks),
    }
}

fn has_backend(state: &State, service: &ServiceId) -> bool {
    let mut assignments = state.assignments_of(service);
    assignments.any(|assignment| assignment.desired == TaskState::Running)
}

/// Returns as many of a node's assignments as fit in one message. Only a Raft log written by an
/// older version can have more; then the oldest live ones are preferred.
fn sendable_assignments<'a>(state: &'a State, node: &NodeId) -> Vec<&'a Assignment> {
    let mut all: Vec<&Assignment> = state.assignments_on(node).collect();
    let mut sizes = BTreeMap::new();
    let mut bytes_of = |item: &'a Assignment| {
        let entry = sizes.entry((&item.service, item.revision));
        *entry.or_insert_with(|| estimated_size(&state.revision(&item.service, item.revision)))
    };
    let mut left = 2 * NODE_SPEC_BYTES_MAX;
    if all.iter().map(|item| bytes_of(item)).sum::<u64>() > left {
        all.sort_by_key(|item| (!item.is_live(), item.born));
        all.retain(|item| {
            left.checked_sub(bytes_of(item))
                .inspect(|rest| left = *rest)
                .is_some()
        });
    }
    all
}

fn service_labels(revision: &Revision) -> Labels {
    let mut labels = revision.service_labels.clone();
    if revision.job.is_some() && label_bool(&labels, OFFLINE_START_LABEL).is_none() {
        labels.insert(OFFLINE_START_LABEL.to_owned(), false.to_string());
    }
    match revision.fence_delay_ms() {
        FENCE_DELAY_MS_MIN => labels.remove(FENCE_DELAY_LABEL),
        delay_ms => labels.insert(FENCE_DELAY_LABEL.to_owned(), delay_ms.to_string()),
    };
    labels
}

fn task_spec(
    assignment: &Assignment,
    revision: &Revision,
    log_driver: Option<&Driver>,
) -> TaskSpec {
    let mut task = revision.task.clone();
    task.log_driver = task.log_driver.or_else(|| log_driver.cloned());
    if revision.job.is_some() {
        // A completed job task must not be restarted.
        let policy = task.restart_policy.get_or_insert_default();
        if policy.condition.unwrap_or_default() == RestartCondition::Any {
            policy.condition = Some(RestartCondition::OnFailure);
        }
    }
    if let Some(privileges) = &mut task.container_spec.privileges {
        privileges.strip_to_log_v1();
    }
    let claims = group_resources(&assignment.generic_resources);
    let named = claims
        .into_iter()
        .map(|(kind, values)| format!("DOCKER_RESOURCE_{kind}={}", values.join(",")));
    task.container_spec.env.extend(named);
    if is_fenced(&revision.service_labels) {
        let token = format!("{FENCE_VARIABLE}={}", assignment.born);
        task.container_spec.env.push(token);
    }
    task
}

/// Groups the counts or names of generic resources by upper-case kind.
fn group_resources(claims: &[GenericResource]) -> BTreeMap<String, Vec<String>> {
    let mut kinds: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for claim in claims {
        let counted = claim.discrete_resource_spec.as_ref();
        let counted = counted.map(|item| (&item.kind, item.value.to_string()));
        let named = claim.named_resource_spec.as_ref();
        let named = named.map(|item| (&item.kind, item.value.clone()));
        if let Some((kind, value)) = counted.or(named) {
            kinds.entry(kind.to_uppercase()).or_default().push(value);
        }
    }
    kinds
}

/// Builds the cluster information that all nodes need, at the current state version. The sender
/// fills in the term, the grants, and the recipient's role and addresses.
pub(crate) fn cluster_info(state: &State) -> ClusterInfo {
    let Some(cluster) = state.cluster() else {
        return ClusterInfo::default();
    };
    let services = state.services();
    let measured = services.filter(|service| service.spec.autoscale().is_some());
    let measured = measured.map(|service| service.id.clone());
    ClusterInfo {
        term: 0,
        version: state.version(),
        cluster: cluster.id.clone(),
        role: NodeRole::default(),
        managers: managers(state).collect(),
        removed: Arc::new(state.removed().cloned().collect()),
        ca_certs_pem: cluster.ca_certs_pem(),
        networks: Arc::new(state.networks().cloned().collect()),
        directory: Arc::new(state.services().map(directory_entry).collect()),
        addresses: Vec::new(),
        attachments: Arc::new(state.attachments().cloned().collect()),
        data_path_port: cluster.data_path_port,
        ca_crosses_pem: cluster.ca_crosses_pem.clone(),
        measured: Arc::new(measured.collect()),
        worker_policy: worker_policy(state).map(Arc::new),
        grants: Arc::default(),
    }
}

/// Returns the Raft members, ordered by node.
pub(crate) fn managers(state: &State) -> impl Iterator<Item = ManagerEntry> {
    state.nodes_managing().filter_map(|node| {
        Some(ManagerEntry {
            raft_id: node.raft_id?,
            contact: Contact {
                node: node.id.clone(),
                // A manager is a Raft member even if its address is invalid.
                addr: node.addr.parse().unwrap_or(UNSPECIFIED_ADDR),
            },
        })
    })
}

/// Placeholder for a node address that cannot be parsed.
pub(crate) const UNSPECIFIED_ADDR: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

fn directory_entry(service: &Service) -> DirectoryEntry {
    let endpoint = service.spec.endpoint_spec.as_ref();
    let is_published = |port: &&PortConfig| port.is_ingress() && service.spec.holds_its_ports();
    let ports = service.ports.iter().filter(is_published);
    let networks = service.spec.task_template.networks.iter();
    let names = networks.map(|attachment| {
        let name = std::iter::once(&service.spec.name);
        let names = name.chain(&attachment.aliases).cloned().collect();
        (NetworkId::from(attachment.target.as_str()), names)
    });
    DirectoryEntry {
        service: service.id.clone(),
        name: service.spec.name.clone(),
        is_dnsrr: endpoint.is_some_and(|endpoint| endpoint.mode == "dnsrr"),
        ports: ports.cloned().collect(),
        names: names.collect(),
        virtual_ips: service.virtual_ips.clone(),
        prefers_local: service
            .spec
            .labels
            .get(BALANCE_LABEL)
            .is_some_and(|policy| policy.eq_ignore_ascii_case("local")),
    }
}

/// The nodes and data that a Raft log entry affects.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AffectedNodes {
    /// The nodes whose assignments changed.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The assignments of all nodes changed.
    pub(crate) all: bool,
    /// The cluster info may have changed.
    pub(crate) cluster_info: bool,
    /// The cluster info's services or networks may have changed. This update can be delayed.
    pub(crate) directory: bool,
    /// The listing of the service catalogue may have changed.
    pub(crate) listing: bool,
    /// The nodes whose records changed.
    pub(crate) node_records: DirtyNodes,
}

impl AffectedNodes {
    /// Marks everything as affected, for when the changes are unknown.
    pub(crate) fn everything() -> Self {
        Self {
            nodes: BTreeSet::new(),
            all: true,
            cluster_info: true,
            directory: true,
            listing: true,
            node_records: DirtyNodes::all(),
        }
    }

    /// Adds the effects of `change`. `state` is the state before it is applied.
    pub(crate) fn add_change(&mut self, state: &State, change: &Change) {
        self.listing = self.listing || listing::is_affected_by(state, change);
        let record = state.record_change(change);
        self.cluster_info |= record
            .is_some_and(|record| record.kind.is_sent_to_nodes || record.kind == KeptAccess::KIND);
        // The assignments of these nodes have the data's identity.
        if let Some((title, known)) = State::changed_record::<volumes::Dataset>(change) {
            match state.replicated_volume(title) {
                Some(volume) => drop(self.nodes.insert(volume.primary)),
                None => self.nodes.extend(
                    known
                        .identities
                        .into_keys()
                        .filter(|node| state.node(node).is_some()),
                ),
            }
        }
        match change {
            Change::PutAssignment(assignment) => {
                self.add_node_of(state, &assignment.id);
                self.nodes.extend(assignment.node.clone());
            }
            Change::Bind { node, .. } => {
                self.nodes.insert(node.clone());
            }
            Change::SetDesired { assignment, .. }
            | Change::RemoveAssignment(assignment)
            | Change::ReleaseAddresses(assignment) => {
                self.add_node_of(state, assignment);
            }
            Change::PutCluster(after) => {
                let before = state.cluster().map(Cluster::history_limit);
                self.all |= before != Some(after.history_limit());
                self.cluster_info = true;
            }
            Change::PutNode(node) => {
                let is_manager = |node: &Node| node.raft_id.is_some();
                self.cluster_info |= is_manager(node)
                    || state.node(&node.id).is_some_and(is_manager)
                    || state.is_removed(&node.id);
                // A drained node hands its floating addresses over.
                let before = state.node(&node.id).map(|it| it.spec.availability);
                self.cluster_info |= before.unwrap_or_default() != node.spec.availability;
                self.node_records.nodes.insert(node.id.clone());
            }
            Change::RemoveNode(node) => {
                self.cluster_info = true;
                self.node_records.nodes.insert(node.clone());
            }
            Change::PutService(_)
            | Change::RemoveService(_)
            | Change::PutNetwork(_)
            | Change::RemoveNetwork(_) => self.directory = true,
            Change::PutAttachment(_) | Change::RemoveAttachment(..) => self.cluster_info = true,
            Change::PutRevision(_)
            | Change::SetUpdateStatus { .. }
            | Change::SetUnlockKey(_)
            | Change::PutFile(_)
            | Change::RemoveFile(_) => {}
            #[cfg(any(test, feature = "next"))]
            Change::Next(_) => {}
        }
    }

    fn add_node_of(&mut self, state: &State, assignment: &AssignmentId) {
        let entry = state.assignment(assignment);
        self.nodes
            .extend(entry.and_then(|entry| entry.node.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_and_fencing_token_are_in_the_task_environment() {
        let named = |kind: &str, value: &str| GenericResource {
            named_resource_spec: Some(NamedResource {
                kind: kind.into(),
                value: value.into(),
            }),
            ..GenericResource::default()
        };
        let counted = GenericResource {
            discrete_resource_spec: Some(DiscreteResource {
                kind: "slot".into(),
                value: 2,
            }),
            ..GenericResource::default()
        };
        let assignment = Assignment {
            generic_resources: vec![named("gpu", "a"), counted, named("gpu", "b")],
            born: 7,
            ..Assignment::default()
        };
        let mut revision = Revision::default();
        let labels = &mut revision.service_labels;
        labels.insert(FENCE_LABEL.into(), "true".into());
        let task = task_spec(&assignment, &revision, None);
        let expected = [
            "DOCKER_RESOURCE_GPU=a,b",
            "DOCKER_RESOURCE_SLOT=2",
            "SKEP_FENCE=7",
        ];
        assert_eq!(task.container_spec.env, expected);
    }

    #[test]
    fn assignments_omit_privileges_that_older_nodes_cannot_decode() {
        let mut revision = Revision::default();
        let container = &mut revision.task.container_spec;
        container.privileges = Some(Privileges {
            no_new_privileges: true,
            credential_spec: Some(CredentialSpec::default()),
            ..Privileges::default()
        });
        let task = task_spec(&Assignment::default(), &revision, None);
        let privileges = task.container_spec.privileges.unwrap();
        assert!(privileges.no_new_privileges && privileges.fits_log_v1());
    }

    #[test]
    fn a_task_without_a_log_driver_gets_the_cluster_default() {
        let driver = |name: &str| Driver {
            name: name.into(),
            ..Driver::default()
        };
        let mut revision = Revision::default();
        let default = driver("journald");
        let item = |revision: &Revision| {
            let task = task_spec(&Assignment::default(), revision, Some(&default));
            task.log_driver.map(|driver| driver.name)
        };
        assert_eq!(item(&revision).as_deref(), Some("journald"));
        revision.task.log_driver = Some(driver("none"));
        assert_eq!(item(&revision).as_deref(), Some("none"));
    }
}
