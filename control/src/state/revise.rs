//! Creates revisions, the numbered versions of a service's task template.

use super::*;

impl State {
    /// Returns the changes that store a service, with a new revision if its task template changed.
    pub(crate) fn revised(&self, mut service: Service) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut next = revision(&service);
        let now = self.revision(&service.id, service.revision);
        if now.is_none_or(|now| !makes_alike(now, &next)) {
            // Choose a number above every revision that an assignment still uses.
            let assigned = self.assignments_of(&service.id);
            let highest = assigned.map(|assignment| assignment.revision).max();
            service.revision = highest.unwrap_or(0).max(service.revision) + 1;
            next.number = service.revision;
            changes.push(Change::PutRevision(Box::new(next)));
        }
        changes.push(Change::PutService(Box::new(service)));
        changes
    }
}

/// Returns true if both revisions produce the same tasks. Once tasks are on the ingress network,
/// changes to ingress ports do not affect them, so existing connections survive.
fn makes_alike(now: &Revision, next: &Revision) -> bool {
    let of_task = |of: &Revision| {
        let ports = of.ports.iter().filter(|port| !port.is_ingress());
        ports.cloned().collect::<Vec<_>>()
    };
    let is_led_to = |of: &Revision| of.ports.iter().any(PortConfig::is_ingress);
    let mut next = next.clone();
    if of_task(now) == of_task(&next) && (is_led_to(now) || !is_led_to(&next)) {
        next.ports.clone_from(&now.ports);
    }
    *now == next
}

fn revision(service: &Service) -> Revision {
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
        let of = |ports: &[PortConfig]| Revision {
            ports: ports.to_vec(),
            ..Revision::default()
        };
        let led = of(&[port(8000, "ingress")]);
        assert!(makes_alike(
            &led,
            &of(&[port(8000, "ingress"), port(8001, "ingress")])
        ));
        assert!(makes_alike(&led, &of(&[])), "its place there is no harm");
        assert!(!makes_alike(&of(&[]), &led), "it has no place there yet");
        let host = of(&[port(8000, "ingress"), port(8002, "host")]);
        assert!(!makes_alike(&led, &host) && !makes_alike(&host, &led));
    }
}
