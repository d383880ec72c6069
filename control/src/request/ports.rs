//! Finds taken and free published ports, in time linear in the number of ports.

use super::*;

/// The ports that other services publish.
pub(super) struct OtherPorts<'a> {
    state: &'a State,
    service: &'a ServiceId,
    /// Each service's ports by number, indexed on first use.
    indexed: BTreeMap<&'a ServiceId, BTreeMap<u32, Vec<&'a PortConfig>>>,
}

impl<'a> OtherPorts<'a> {
    pub(super) fn new(state: &'a State, service: &'a ServiceId) -> Self {
        let indexed = BTreeMap::new();
        Self {
            state,
            service,
            indexed,
        }
    }

    /// Returns the ports with that number, and their services.
    pub(super) fn by_number(&mut self, number: u32) -> Vec<(&'a PortConfig, &'a Service)> {
        let mut found = Vec::new();
        for service in self
            .state
            .publishers(number)
            .filter(|it| it.id != *self.service)
        {
            let ports = self.indexed.entry(&service.id).or_insert_with(|| {
                let mut ports: BTreeMap<u32, Vec<&PortConfig>> = BTreeMap::new();
                for port in &service.ports {
                    ports.entry(port.published_port).or_default().push(port);
                }
                ports
            });
            found.extend(
                ports
                    .get(&number)
                    .into_iter()
                    .flatten()
                    .map(|port| (*port, service)),
            );
        }
        found
    }
}

/// Allocates the published ports that a spec leaves unspecified.
pub(super) struct FreePorts<'a> {
    others: OtherPorts<'a>,
    /// Number and protocol of the service's own ports.
    own: BTreeSet<(u32, String)>,
    /// Previously allocated ports, by target port and protocol.
    previous: BTreeMap<(u32, String), u32>,
    /// Ports on which a process of some node listens.
    busy: BTreeSet<(u32, String)>,
    /// How many candidates have been tried, by protocol.
    tried: BTreeMap<String, usize>,
}

impl<'a> FreePorts<'a> {
    pub(super) fn new(
        others: OtherPorts<'a>,
        requested: &[PortConfig],
        before: &[PortConfig],
        nodes: &[(&str, Vec<Listener>)],
    ) -> Self {
        let key = |number: u32, port: &PortConfig| (number, port.protocol().to_owned());
        let chosen = before
            .iter()
            .rev()
            .filter(|it| DYNAMIC_PORTS.contains(&it.published_port));
        let listeners = nodes.iter().flat_map(|(_, listeners)| listeners);
        Self {
            others,
            own: requested
                .iter()
                .map(|it| key(it.published_port, it))
                .collect(),
            previous: chosen
                .map(|it| (key(it.target_port, it), it.published_port))
                .collect(),
            busy: listeners
                .map(|it| (it.port.into(), it.protocol.clone()))
                .collect(),
            tried: BTreeMap::new(),
        }
    }

    /// Returns the previously allocated port, else a free one that no host process uses, else any
    /// free one. The last fallback exists because a single node could report all ports as busy.
    pub(super) fn choose(&mut self, port: &PortConfig) -> Result<u32, ApiError> {
        let protocol = port.protocol().to_owned();
        let previous = self
            .previous
            .get(&(port.target_port, protocol.clone()))
            .copied();
        if let Some(number) = previous.filter(|number| self.reserve(*number, &protocol)) {
            return Ok(number);
        }
        let candidates = DYNAMIC_PORTS.map(|number| (number, true));
        let candidates = candidates.chain(DYNAMIC_PORTS.map(|number| (number, false)));
        let tried = self.tried.get(&protocol).copied().unwrap_or(0);
        for (index, (number, avoids_busy)) in candidates.enumerate().skip(tried) {
            let is_avoided = avoids_busy && self.busy.contains(&(number, protocol.clone()));
            if !is_avoided && self.reserve(number, &protocol) {
                self.tried.insert(protocol, index + 1);
                return Ok(number);
            }
        }
        Err(ApiError::invalid(
            "no published port is free between 30000 and 32767",
        ))
    }

    /// Reserves a port if it is free. Returns true on success.
    fn reserve(&mut self, number: u32, protocol: &str) -> bool {
        let others = self.others.by_number(number);
        others.iter().all(|(port, _)| port.protocol() != protocol)
            && self.own.insert((number, protocol.to_owned()))
    }
}

/// Returns a warning if the service's networks make a published port unreachable.
pub(super) fn unreachable_warning(state: &State, service: &Service) -> Option<String> {
    let networks = &service.spec.task_template.networks;
    let is_on = |name: &str| networks.iter().any(|it| it.target == name);
    let has_no_gateway = |it: &NetworkAttachmentConfig| {
        let network = state.find_network(&it.target);
        network.is_ok_and(|it| it.spec.internal || it.spec.driver == "macvlan")
    };
    let is_cut_off = !networks.is_empty()
        && networks.iter().all(has_no_gateway)
        && !service.ports.iter().any(PortConfig::is_ingress);
    let (reason, is_unreachable): (&str, fn(&PortConfig) -> bool) = if is_on("host") {
        (
            "on the host network, a task is reachable only at its own port on its own node",
            |port| port.is_ingress() || port.published_port != port.target_port,
        )
    } else if is_on("none") {
        ("the none network has no connectivity", |_| true)
    } else if is_cut_off {
        (
            "mode=host needs a network that is neither internal nor macvlan",
            |_| true,
        )
    } else {
        return None;
    };
    let port = service.ports.iter().find(|port| is_unreachable(port))?;
    Some(format!(
        "port {}/{} of service {} is not published: {reason}",
        port.published_port,
        port.protocol(),
        service.spec.name
    ))
}
