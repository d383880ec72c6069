//! Decides which volumes and paths a backup takes at one instant. Those are a *group*.

use skep_control::state::uses_saved;
use skep_model::{STACK_LABEL, ServiceSpec};
use skep_types::backup::ListedVolume;
use std::collections::BTreeSet;

/// Joins the groups of stacks that share data, because each stack's data must be one instant.
pub(super) fn join_groups(volumes: &mut [ListedVolume], specs: &[ServiceSpec]) {
    let mut joined: Vec<BTreeSet<String>> = Vec::new();
    for listed in volumes.iter() {
        let users = specs.iter().filter(|spec| uses_saved(spec, &listed.volume));
        let owners = users.map(|spec| spec.labels.get(STACK_LABEL).unwrap_or(&spec.name));
        let mut names: BTreeSet<String> = owners.chain([&listed.group]).cloned().collect();
        let overlapping: Vec<_> = joined
            .extract_if(.., |other| !other.is_disjoint(&names))
            .collect();
        names.extend(overlapping.into_iter().flatten());
        joined.push(names);
    }
    for listed in volumes {
        let names = joined.iter().find(|names| names.contains(&listed.group));
        if let Some(first) = names.and_then(BTreeSet::first) {
            listed.group.clone_from(first);
        }
    }
}
