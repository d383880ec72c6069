//! Says which disk has damaged which files, and what to do. `volume ps` and the conditions show it.

use crate::state::State;
use skep_model::replication::Damage;
use skep_model::*;
use std::collections::BTreeSet;

/// The most files that one finding names.
const PATHS_MAX: usize = 3;

/// The damage on one node's disk.
pub(crate) struct DamageFinding {
    pub(crate) node: NodeId,
    pub(crate) summary: String,
    pub(crate) remedy: String,
}

/// Returns a finding for each node in the `damage` that `reporter` has noted of the volume `name`.
pub(crate) fn findings(
    state: &State,
    reporter: &NodeId,
    name: &str,
    damage: &[Damage],
) -> Vec<DamageFinding> {
    let record = (!damage.is_empty()).then(|| state.replicated_volume(name));
    // Only the primary's word counts, and only about the volume's own nodes.
    let Some(record) = record
        .flatten()
        .filter(|record| record.primary == *reporter)
    else {
        return Vec::new();
    };
    let findings = record.nodes().filter_map(|node| {
        let files: Vec<_> = damage.iter().filter(|file| file.node == *node).collect();
        let host = state.node(node)?.display_name();
        let paths = files.iter().map(|file| format!("{:?}", file.path));
        let mut paths = Vec::from_iter(paths.collect::<BTreeSet<_>>());
        let more = if paths.len() > PATHS_MAX { " and more" } else { "" };
        paths.truncate(PATHS_MAX);
        let intact = files.iter().find_map(|file| state.node(file.intact_on.as_ref()?));
        let accept = format!("If the files are right as they are, run `skep volume promote {name} {host}`");
        let remedy = match intact.map(Node::display_name) {
            _ if files.is_empty() => return None,
            _ if node != reporter => format!(
                "the replica is repaired: replace that card, or end this with `skep volume verify {name}`"
            ),
            Some(intact) => format!(
                "{intact} has the good bytes: run `skep volume move {name} {intact}`, and replace \
                 that card. {accept}"
            ),
            None => format!(
                "return to one of `skep volume points {name}`, and replace that card. {accept}"
            ),
        };
        Some(DamageFinding {
            node: node.clone(),
            summary: format!(
                "the card of {host} has damaged {}{more}: the content changed without a write",
                paths.join(", ")
            ),
            remedy,
        })
    });
    findings.collect()
}
