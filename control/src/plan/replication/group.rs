//! The volumes that share their rounds, replicas and moves, and the tasks that mount them.

use super::grouping::{Keys, Use};
use super::*;
use crate::state::kept_access::KeptAccess;
use skep_model::error::ApiError;
use skep_model::replication::replicate_options;

/// A service that mounts a volume of the group.
#[derive(Clone)]
pub(super) struct User<'a> {
    pub(super) service: &'a Service,
    /// A task as the service would create it now.
    pub(super) next: Assignment,
}

impl User<'_> {
    pub(super) fn allows(&self, state: &State, node: &Node) -> bool {
        let revision = state.revision(&self.service.id, self.service.revision);
        revision.is_none_or(|revision| Requirement::from_revision(revision).may_run_on(node))
    }
}

#[derive(Default)]
pub(super) struct Group<'a> {
    /// The drafts of the records. There is at least one, and all have the same primary.
    pub(super) volumes: Vec<(&'a str, ReplicatedVolume)>,
    pub(super) users: Vec<User<'a>>,
    /// The volumes that a service wants replicated.
    pub(super) declared: BTreeSet<&'a str>,
    /// The driver options of those mounts, and the chosen options of the other volumes.
    pub(super) written: Vec<Labels>,
}

/// Returns one user for each set of volumes that the service's slots mount.
pub(super) fn users<'a>(
    state: &State,
    service: &'a Service,
) -> impl Iterator<Item = User<'a>> + use<'a> {
    let mut slots = BTreeSet::from([1]);
    if volumes::local_mounts(&service.spec.task_template).any(|it| it.source.contains("{{"))
        || volumes::kept_volumes(state, service, 2).next().is_some()
    {
        slots.extend(
            state
                .assignments_of(&service.id)
                .filter(|it| it.is_live())
                .map(|it| it.slot),
        );
    }
    slots.into_iter().map(move |slot| {
        let next = Assignment {
            service: service.id.clone(),
            revision: service.revision,
            slot,
            ..Assignment::default()
        };
        User { service, next }
    })
}

impl<'a> Group<'a> {
    /// Groups the volumes, and gives them the options that their services declare.
    pub(super) fn all(state: &'a State, records: BTreeMap<&'a str, ReplicatedVolume>) -> Vec<Self> {
        let mut keys = Keys::of(&records);
        let mut mounts: BTreeMap<&str, Vec<Use<'a>>> = BTreeMap::new();
        let services = state.services().filter(|it| volumes::may_have_volumes(it));
        for user in services.flat_map(|it| users(state, it)) {
            let mut first_on: BTreeMap<&NodeId, &str> = BTreeMap::new();
            for (mount, volume) in volumes::all_of(state, &user.next) {
                let Some((name, record)) = records.get_key_value(volume.name.as_str()) else {
                    continue;
                };
                mounts.entry(name).or_default().push(Use {
                    user: user.clone(),
                    written: Options::requested(&user.service.spec, mount),
                    is_one_of_many: volume.is_per_slot && !volumes::is_single(user.service),
                });
                keys.join(name, first_on.entry(&record.primary).or_insert(name));
            }
        }
        keys.join_stacks(state, &records, &mounts);
        let mut groups: BTreeMap<(String, NodeId), Self> = BTreeMap::new();
        for (name, mut record) in records {
            let mounts = mounts.remove(name).unwrap_or_default();
            // A group outlasts `stack rm`.
            if !mounts.is_empty() {
                keys.by_volume[name].clone_into(&mut record.group);
            }
            let group = groups
                .entry((record.group.clone(), record.primary.clone()))
                .or_default();
            let written: Vec<_> = mounts
                .iter()
                .filter_map(|mount| mount.written.clone())
                .collect();
            if written.is_empty() {
                group.written.push(record.options.chosen())
            } else {
                group.written.extend(written);
                group.declared.insert(name);
            }
            group
                .users
                .extend(mounts.into_iter().map(|mount| mount.user));
            group.volumes.push((name, record));
        }
        for group in groups.values_mut() {
            if group.is_auto_by_default(state) {
                group
                    .written
                    .push([("failover".into(), "auto".into())].into());
            }
            // `volume inspect` then shows what applies, and the primary's node agrees.
            let options = group.options();
            for (name, record) in &mut group.volumes {
                if group.declared.contains(name) {
                    record.options = options;
                }
            }
        }
        groups.into_values().collect()
    }

    /// Returns true if the group is a project's, no failover is written, and the swarm allows one.
    fn is_auto_by_default(&self, state: &State) -> bool {
        let mut labels = self.users.iter().map(|user| &user.service.spec.labels);
        labels.any(|labels| replicate_options(labels).is_some())
            && self
                .written
                .iter()
                .all(|written| !written.contains_key("failover"))
            && crate::state::fencing::allows_auto(state, &self.options().to_labels())
    }

    pub(super) fn name(&self) -> &'a str {
        self.volumes[0].0
    }

    pub(super) fn first(&self) -> &ReplicatedVolume {
        &self.volumes[0].1
    }

    pub(super) fn records(&mut self) -> impl Iterator<Item = &mut ReplicatedVolume> {
        self.volumes.iter_mut().map(|it| &mut it.1)
    }

    pub(super) fn options(&self) -> Options {
        Options::merged(&self.written)
    }

    pub(super) fn replicas(&self) -> BTreeSet<NodeId> {
        self.volumes
            .iter()
            .flat_map(|it| it.1.replicas.clone())
            .collect()
    }

    pub(super) fn changes(&self, state: &State) -> Result<Vec<Change>, ApiError> {
        self.volumes
            .iter()
            .filter_map(|(name, record)| state.put_record(name, record).transpose())
            .collect()
    }

    /// Returns true if the primary's node is up and has every volume.
    pub(super) fn is_served(&self, input: PlanInput<'_>) -> bool {
        let has = |(name, record): &(&str, ReplicatedVolume)| {
            record.origin.is_none() && input.primary_copy(name, record).is_some()
        };
        input.is_up(&self.first().primary) && self.volumes.iter().all(has)
    }

    /// Returns why the primary's latest rounds have failed.
    pub(super) fn faults<'i>(&self, input: PlanInput<'i>) -> impl Iterator<Item = Fault> + use<'i> {
        let copy = input.primary_copy(self.name(), self.first());
        let links = copy.into_iter().flat_map(|it| it.links.values());
        links.filter_map(|it| Some(it.fault.as_ref()?.0))
    }

    /// Returns since when the disk of a primary that is up has been read-only.
    pub(super) fn read_only_since(&self, input: PlanInput<'_>) -> Option<Millis> {
        let ages = self.faults(input).filter_map(|fault| match fault {
            Fault::PrimaryIsReadOnly(since) => Some(since.lag_at(input.now)),
            _ => None,
        });
        let age_ms = ages.max().filter(|_| self.is_served(input))?;
        Some(Millis(input.now.0.saturating_sub(age_ms)))
    }

    /// Returns since when the primary's node has been down, or its disk read-only.
    pub(super) fn failed_since(&self, input: PlanInput<'_>) -> Option<Millis> {
        let down = input.reaches.down_since(&self.first().primary);
        down.or_else(|| self.read_only_since(input))
    }

    /// Returns the oldest instant among the replicas on `node`, if all are known.
    pub(super) fn synced(&self, input: PlanInput<'_>, node: &NodeId) -> Option<Synced> {
        self.volumes
            .iter()
            .map(|(name, record)| input.synced(name, record, node))
            .min()?
    }

    /// Returns how long to wait for a node that is down, in milliseconds.
    pub(super) fn reschedule_ms(&self, state: &State) -> u64 {
        let users: Vec<_> = self.users.iter().map(|user| user.service).collect();
        crate::state::fencing::group_wait_ms(state, &users)
    }

    /// Returns true if the placement of every service allows the node.
    pub(super) fn allows(&self, state: &State, node: &Node) -> bool {
        self.users.iter().all(|user| user.allows(state, node))
    }

    /// Returns true if the services could take over on the node as it is.
    pub(super) fn suits(&self, state: &State, node: &Node) -> bool {
        let suits = |user: &User<'_>| socket_users::suits(state, &user.service.spec, node);
        self.allows(state, node) && self.users.iter().all(suits)
    }

    /// Returns true if the node may have a copy. A restricted worker gets no data that it could not
    /// mount. While no service says which that is, it only keeps what it has.
    pub(super) fn may_hold(&self, state: &State, node: &Node) -> bool {
        let is_trusted = !state.restricts_workers() || node.spec.role == NodeRole::Manager;
        // A replica from before the fleet was closed may be the only one.
        let is_kept = || {
            let kept = KeptAccess::of(state).replicas;
            let mut holders = self.volumes.iter().filter_map(|(name, _)| kept.get(*name));
            holders.any(|workers| workers.contains(&node.id))
        };
        match self.users.is_empty() {
            _ if is_trusted => true,
            true => self.replicas().contains(&node.id),
            false => self.allows(state, node) || is_kept(),
        }
    }

    /// Returns why the group's tasks could not start on `node` with all their data.
    pub(super) fn obstacle(&self, pass: &mut PlanPass<'_>, node: &Node) -> Option<String> {
        let input = pass.input;
        let host = node.display_name();
        if !input.is_up(&node.id) {
            return Some(format!("{host} is not reachable"));
        } else if !node.takes_tasks() {
            return Some(format!(
                "{host} takes no tasks: set its availability to active"
            ));
        } else if input.reaches.has_disk_error(&node.id) {
            return Some(format!("the disk of {host} is full or read-only"));
        }
        pass.ensure_loads();
        self.users.iter().find_map(|user| {
            let reason = self
                .local_data(pass, user)
                .or_else(|| misfit(pass, user, node))?;
            Some(format!(
                "service {} cannot run on {host}: {reason}",
                user.service.spec.name
            ))
        })
    }

    fn local_data(&self, pass: &mut PlanPass<'_>, user: &User<'_>) -> Option<String> {
        let state = pass.input.state;
        let primary = &self.first().primary;
        if state.node(primary).is_none()
            || label_bool(&user.service.spec.labels, STICKY_LABEL) == Some(false)
        {
            return None;
        }
        let mut local = volumes::of_task(state, &user.next).into_iter();
        let left = local.find(|it| {
            pass.datasets
                .get(&it.name)
                .used_copies()
                .any(|copy| copy.node == *primary)
        })?;
        Some(format!(
            "its local volume {} would stay behind: replicate that too, or accept an empty one \
             with the label {STICKY_LABEL}=false",
            left.name
        ))
    }
}

fn misfit(pass: &mut PlanPass<'_>, user: &User<'_>, node: &Node) -> Option<String> {
    let User { service, next } = user;
    if let Err(obstacle) = host_paths::missing_on(pass, service, next.revision, node) {
        return Some(obstacle.into_reason());
    }
    let loads = pass.loads.as_mut()?;
    let index = loads.service_index(&service.id);
    let requirement = loads.requirement(index, next);
    let failure = loads
        .fit_replacing(&node.id, index, &requirement, &[])
        .err()?;
    Some(explain(&FailureCounts::from([(failure, 1)]), &requirement))
}
