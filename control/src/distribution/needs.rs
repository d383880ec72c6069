//! Finds the images that a swarm needs: those that its services run, will run or would roll back
//! to, for each platform on which they may do so.

use crate::view::View;
use skep_model::constraint::Eligibility;
use skep_model::{Node, NodeId, Placement, ServiceSpec, TaskSpec};
use std::collections::{BTreeMap, BTreeSet};

/// An image that the swarm needs.
#[derive(Clone, Debug, Default)]
pub struct NeededImage {
    /// As a service's spec spells it.
    pub reference: String,
    /// The name of one service that needs it.
    pub service: String,
    /// False if only a rollback needs it.
    pub is_current: bool,
    /// Of the nodes that may run it, as their kernels name them.
    pub architectures: BTreeSet<String>,
    /// The distinct placements of its services.
    pub(super) placements: Vec<Option<Placement>>,
    /// The nodes that have a live task of it.
    pub(super) runners: BTreeSet<NodeId>,
}

/// Returns the needed images by name. `name_of` converts a reference to its digest or, if it has
/// none, to its fully qualified tag. The result is empty on a worker.
pub fn needed_images(view: View<'_>, name_of: fn(&str) -> String) -> BTreeMap<String, NeededImage> {
    let state = view.state();
    let mut found = BTreeMap::<String, NeededImage>::new();
    // Current specs are added first, so the first use of an image describes it.
    let mut add = |service: &str, task: &TaskSpec, is_current, runners: Vec<NodeId>| {
        for reference in task.container_spec.images() {
            let image = found.entry(name_of(reference));
            let image = image.or_insert_with(|| NeededImage {
                reference: reference.to_owned(),
                service: service.to_owned(),
                is_current,
                ..NeededImage::default()
            });
            if !image.placements.contains(&task.placement) {
                image.placements.push(task.placement.clone());
            }
            image.runners.extend(runners.iter().cloned());
        }
    };
    for spec in state.services().map(|service| &service.spec) {
        add(&spec.name, &spec.task_template, true, Vec::new());
    }
    // After several paused updates, tasks run images that no spec names any more.
    let mut runners = BTreeMap::<_, Vec<NodeId>>::new();
    for node in state.nodes() {
        for task in state.assignments_on(&node.id).filter(|it| it.is_live()) {
            let nodes = runners.entry((&task.service, task.revision));
            nodes.or_default().push(node.id.clone());
        }
    }
    for ((service, number), nodes) in runners {
        if let Some(revision) = state.revision(service, number) {
            add(&revision.service_name, &revision.task, true, nodes);
        }
    }
    let mut add_earlier = |it: &ServiceSpec| add(&it.name, &it.task_template, false, Vec::new());
    for spec in state.services().flat_map(|it| &it.previous_spec) {
        add_earlier(spec);
    }
    state.revision_specs().for_each(|spec| add_earlier(&spec));
    let mut nodes = BTreeMap::<&str, Vec<&Node>>::new();
    for node in state.nodes() {
        let architecture = &node.description.platform.architecture;
        nodes.entry(architecture).or_default().push(node);
    }
    // A node that is joining may not have described itself yet.
    if nodes.len() > 1 {
        nodes.remove("");
    }
    for image in found.values_mut() {
        let placements = image.placements.iter();
        let all = placements.flat_map(|it| architectures(it.as_ref(), &nodes));
        image.architectures = all.collect();
    }
    found
}

/// Returns the architectures of the nodes that suit a placement, whether they are up or not. If
/// none does, one may still join or get its label, so the conditions are dropped one by one.
fn architectures(placement: Option<&Placement>, nodes: &BTreeMap<&str, Vec<&Node>>) -> Vec<String> {
    let rules = Eligibility::from_placement(placement);
    let conditions: [&dyn Fn(&Node) -> bool; 3] = [
        &|node| rules.supports_platform(node) && rules.are_constraints_met_by(node),
        &|node| rules.supports_platform(node),
        &|_| true,
    ];
    let mut found = conditions.into_iter().map(|suits| {
        let groups = nodes.iter();
        let groups = groups.filter(|(_, nodes)| nodes.iter().any(|node| suits(node)));
        groups.map(|(it, _)| (*it).to_owned()).collect::<Vec<_>>()
    });
    found.find(|it| !it.is_empty()).unwrap_or_default()
}
