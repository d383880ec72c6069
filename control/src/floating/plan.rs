//! The addresses and names that the services ask for. The leader derives them from the labels, and
//! sends them with the records, so they add nothing to the Raft log or to a task's spec.

use super::{TARGETS_MAX, Target, validate};
use crate::state::State;
use crate::wire::NodeRecords;
use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The plan's key among the records that nodes receive.
const KEY: &str = "floating.";

/// It is sent and stored as JSON, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// Sorted by name.
    services: Vec<Labelled>,
    pub(super) drained: BTreeSet<NodeId>,
}

/// A service with one of the labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Labelled {
    pub(super) id: ServiceId,
    pub(super) name: String,
    address: Option<IpAddr>,
    mdns: Option<String>,
    /// It has ports that answer only on the nodes of its tasks.
    pub(super) is_local: bool,
}

impl Labelled {
    fn of(service: &Service) -> Option<Self> {
        let spec = &service.spec;
        // An older version may have stored any value.
        let address = validate::address(&spec.labels).unwrap_or_default();
        let mdns = validate::name(&spec.labels).unwrap_or_default();
        (address.is_some() || mdns.is_some()).then(|| Self {
            id: service.id.clone(),
            name: spec.name.clone(),
            address,
            mdns,
            is_local: service.ports.is_empty() || !service.ports.iter().all(PortConfig::is_ingress),
        })
    }

    fn targets(&self) -> impl Iterator<Item = Target> {
        let address = self.address.map(Target::Address);
        address
            .into_iter()
            .chain(self.mdns.clone().map(Target::Name))
    }
}

impl Plan {
    pub(crate) fn of(state: &State) -> Self {
        let mut services: Vec<Labelled> = state.services().filter_map(Labelled::of).collect();
        if services.is_empty() {
            return Self::default();
        }
        services.sort_by(|one, other| one.name.cmp(&other.name));
        let drained = state
            .nodes()
            .filter(|it| it.spec.availability == Availability::Drain);
        let drained = drained.map(|node| node.id.clone()).collect();
        Self { services, drained }
    }

    pub(crate) fn add_to(&self, mut records: BTreeMap<FileId, Vec<u8>>) -> NodeRecords {
        if !self.is_empty() {
            records.insert(KEY.into(), serde_json::to_vec(self).unwrap_or_default());
        }
        records.into()
    }

    pub(super) fn from_records(records: &NodeRecords) -> Self {
        let bytes = records.get(&FileId::from(KEY));
        bytes
            .and_then(|it| serde_json::from_slice(it).ok())
            .unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    pub fn targets(&self) -> impl Iterator<Item = Target> {
        self.by_target(|_| true).into_keys()
    }

    /// Returns the floating address that a name resolves to. `None` means its holder's own address.
    pub fn address_of(&self, target: &Target) -> Option<IpAddr> {
        let Target::Name(name) = target else {
            return None;
        };
        let named = self
            .services
            .iter()
            .filter(|it| it.mdns.as_ref() == Some(name));
        named.map(|it| it.address).find(Option::is_some)?
    }

    pub(super) fn has(&self, service: &ServiceId) -> bool {
        self.services.iter().any(|it| it.id == *service)
    }

    /// Groups the services that `is_chosen` by their targets.
    pub(super) fn by_target(
        &self,
        is_chosen: impl Fn(&Labelled) -> bool,
    ) -> BTreeMap<Target, Vec<&Labelled>> {
        let mut all: BTreeMap<Target, Vec<&Labelled>> = BTreeMap::new();
        for service in self.services.iter().filter(|it| is_chosen(it)) {
            for target in service.targets() {
                if all.len() < TARGETS_MAX || all.contains_key(&target) {
                    all.entry(target).or_default().push(service);
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Plan>("floating-plan");
    }
}
