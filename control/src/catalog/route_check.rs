//! Finds the routes that can get no request: those that no router sees, and those that another
//! service has taken. Any service with a catalogue config counts as a router.

use super::labels;
use super::listing::networks_of;
use skep_model::labels::ROUTE_LABEL;
use skep_model::{NetworkId, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the warnings that concern a service whose name `is_wanted` accepts. `services` are all
/// of the swarm's, and `is_template` says whether the config with an ID has the driver `catalog`.
pub fn route_warnings(
    services: &[&ServiceSpec],
    is_template: &dyn Fn(&str) -> bool,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let mut routers: BTreeMap<NetworkId, Vec<&str>> = BTreeMap::new();
    for spec in services {
        let task = &spec.task_template;
        if task.container_spec.files().any(|it| is_template(it.id)) {
            for network in networks_of(task) {
                routers.entry(network).or_default().push(&spec.name);
            }
        }
    }
    let by_name: BTreeMap<_, _> = services.iter().map(|it| (it.name.as_str(), it)).collect();
    let mut owners = BTreeMap::new();
    let mut warnings = BTreeSet::new();
    for (name, spec) in by_name {
        for route in labels::routes(&spec.labels) {
            let shared = networks_of(&spec.task_template).filter_map(|it| routers.get(&it));
            let seen_by: Vec<_> = shared.flatten().collect();
            if seen_by.is_empty() && is_wanted(name) {
                warnings.insert(format!(
                    "service {name} shares no network with a router, so its {ROUTE_LABEL} has no \
                     effect: attach it to the router's network, or deploy a router"
                ));
            }
            let mut place = route.host + &route.path;
            if place.is_empty() {
                place.push('/');
            }
            for router in seen_by {
                let owner = *owners.entry((router, place.clone())).or_insert(name);
                if owner != name && (is_wanted(owner) || is_wanted(name)) {
                    warnings.insert(format!(
                        "services {owner} and {name} both have the route {place}, and only {owner} \
                         gets its requests, even without tasks: change the {ROUTE_LABEL} of one"
                    ));
                }
            }
        }
    }
    warnings.into_iter().collect()
}
