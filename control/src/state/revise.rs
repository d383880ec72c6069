//! Creates revisions, the numbered versions of a service's task template.

use super::*;

impl State {
    /// Returns the changes that store a service, with a new revision if its task template changed.
    pub(crate) fn revise_service(&self, mut service: Service) -> Vec<Change> {
        // A rollback that the leader starts by itself passes only here.
        self.keep_replicated_mounts(&mut service);
        let mut changes = Vec::new();
        let mut next = build_revision(&service);
        next.service_labels.remove(FENCE_DELAY_LABEL);
        if let Some(delay_ms) = fencing::delay_ms(self, &service) {
            let labels = &mut next.service_labels;
            labels.insert(FENCE_LABEL.to_owned(), true.to_string());
            labels.insert(FENCE_DELAY_LABEL.to_owned(), delay_ms.to_string());
        }
        let current = self.revision(&service.id, service.revision);
        if current.is_none_or(|current| !is_equivalent(current, &next)) {
            // Choose a number above every revision that an assignment still uses.
            let assignments = self.assignments_of(&service.id);
            let highest = assignments.map(|assignment| assignment.revision).max();
            service.revision = highest.unwrap_or(0).max(service.revision) + 1;
            next.number = service.revision;
            changes.push(Change::PutRevision(Box::new(next)));
        }
        changes.push(Change::PutService(Box::new(service)));
        changes
    }

    /// Keeps a service on the replicated project volumes that have its data, where its new spec binds
    /// their directories, which are stale. Returns a warning for each.
    pub(crate) fn keep_replicated_mounts(&self, service: &mut Service) -> Vec<String> {
        let Some(current) = self.service(&service.id) else {
            return Vec::new();
        };
        let mounted = &current.spec.task_template.container_spec.mounts;
        let spec = &mut service.spec;
        let mut warnings = Vec::new();
        for bind in &mut spec.task_template.container_spec.mounts {
            let volume = mounted.iter().find(|volume| {
                replication::stands_for(volume, bind)
                    && self.replicated_volume(&volume.source).is_some()
                    && !self.is_being_adopted(&volume.source)
            });
            let Some(volume) = volume.filter(|_| !leaves_data(&spec.labels, &bind.target)) else {
                continue;
            };
            warnings.push(format!(
                "service {} keeps the replicated volume {} at {target}, because {} lacks \
                 its data; to bind that all the same, give the service the label \
                 {LEAVE_DATA_LABEL}={target}",
                spec.name,
                volume.source,
                bind.source,
                target = bind.target
            ));
            *bind = volume.clone();
        }
        warnings
    }

    /// Returns true while a volume lacks the files of the directories that it is to take over.
    pub(crate) fn is_being_adopted(&self, name: &str) -> bool {
        let record = self.replicated_volume(name);
        record.is_some_and(|record| record.origin == Some(replication::Origin::Empty))
            && self.record_version::<replication::Adoption>(name) > 0
    }

    /// Returns the record of a replicated volume that has not been removed.
    pub(crate) fn replicated_volume(&self, name: &str) -> Option<replication::ReplicatedVolume> {
        self.record(name)
            .filter(|it: &replication::ReplicatedVolume| !it.is_removed)
    }

    /// Names a secret, config or network that an earlier task template uses and that has been
    /// removed since.
    pub(crate) fn missing_reference(&self, task: &TaskSpec) -> Option<String> {
        let mut files = task.container_spec.files();
        if let Some(file) = files.find(|file| self.file(&file.id.into()).is_none()) {
            let name = if file.name.is_empty() {
                file.id
            } else {
                file.name
            };
            return Some(format!("{} {name}", file.kind.noun()));
        }
        let is_missing =
            |id: &&str| !PREDEFINED_NETWORKS.contains(id) && self.network(&(*id).into()).is_none();
        let missing = task
            .networks
            .iter()
            .map(|it| it.target.as_str())
            .find(is_missing);
        missing.map(|id| format!("network {id}"))
    }

    /// Returns true for a global service whose constraints no node meets.
    pub(crate) fn is_global_nowhere(&self, spec: &ServiceSpec) -> bool {
        let all = constraint::Constraint::from_placement(spec.task_template.placement.as_ref());
        let is_excluded = |node| all.iter().any(|it| !it.is_met_by(node));
        spec.mode.is_global() && !all.is_empty() && self.nodes().all(is_excluded)
    }
}

/// Returns true if both revisions produce the same tasks.
fn is_equivalent(current: &Revision, next: &Revision) -> bool {
    let mut next = next.clone();
    keep_equivalent_ports(current, &mut next);
    if let Some(mark) = current.service_labels.get(NEW_CONTAINER_LABEL) {
        let labels = &mut next.service_labels;
        labels.insert(NEW_CONTAINER_LABEL.to_owned(), mark.clone());
    }
    *current == next
}

/// Gives `next` the ports of `current` if tasks cannot tell the difference. Once they are on the
/// ingress network, changes to ingress ports do not affect them, so existing connections survive.
pub(super) fn keep_equivalent_ports(current: &Revision, next: &mut Revision) {
    let host_ports = |revision: &Revision| {
        let ports = revision.ports.iter().filter(|port| !port.is_ingress());
        ports.cloned().collect::<Vec<_>>()
    };
    let has_ingress = |revision: &Revision| revision.ports.iter().any(PortConfig::is_ingress);
    if host_ports(current) == host_ports(next) && (has_ingress(current) || !has_ingress(next)) {
        next.ports.clone_from(&current.ports);
    }
}

pub(super) fn build_revision(service: &Service) -> Revision {
    let spec = &service.spec;
    Revision {
        service: service.id.clone(),
        number: service.revision,
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        task: spec.task_template.clone(),
        ports: service.ports.clone(),
        is_global: spec.mode.is_global(),
        job: service.job.map(|job| job.job_iteration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_ports_or_a_first_ingress_port_need_a_new_revision() {
        let port = |number, mode: &str| PortConfig {
            target_port: 80,
            published_port: number,
            publish_mode: mode.into(),
            ..PortConfig::default()
        };
        let revision = |ports: &[PortConfig]| Revision {
            ports: ports.to_vec(),
            ..Revision::default()
        };
        let ingress = revision(&[port(8000, "ingress")]);
        assert!(is_equivalent(
            &ingress,
            &revision(&[port(8000, "ingress"), port(8001, "ingress")])
        ));
        assert!(
            is_equivalent(&ingress, &revision(&[])),
            "staying on the ingress network is harmless"
        );
        assert!(
            !is_equivalent(&revision(&[]), &ingress),
            "it is not on the ingress network yet"
        );
        let host = revision(&[port(8000, "ingress"), port(8002, "host")]);
        assert!(!is_equivalent(&ingress, &host) && !is_equivalent(&host, &ingress));
    }
}
