//! Finds the stored `skep.*` labels and routes that have no effect. An earlier version may have
//! accepted them in silence, and Docker's client shows no warning for most objects.

use super::*;
use crate::catalog::listing::is_catalog_config;
use crate::catalog::route_warnings;
use skep_model::labels::{self, Scope};

pub(super) fn find(view: View<'_>) -> Vec<Finding> {
    let Some(cluster) = view.cluster() else {
        return Vec::new();
    };
    let state = view.state();
    let swarm = Object::new(ObjectType::Swarm, cluster.id.as_str(), "swarm");
    let mut all = Vec::new();
    let warnings = labels::warnings(Scope::Swarm, &cluster.spec.labels);
    all.extend(ignored(swarm, "the", warnings));
    for node in state.nodes() {
        let object = Object::new(ObjectType::Node, node.id.as_str(), node.display_name());
        // Every agent sets its devices itself.
        let mut engine = node.description.engine.labels.clone();
        engine.remove(DEVICES_LABEL);
        let warnings = labels::warnings(Scope::Node, &node.spec.labels)
            .chain(labels::warnings(Scope::Engine, &engine));
        all.extend(ignored(object, "node", warnings));
    }
    for service in state.services() {
        let object = Object::new(ObjectType::Service, service.id.as_str(), &service.spec.name);
        all.extend(ignored(
            object,
            "service",
            labels::service_warnings(&service.spec),
        ));
    }
    for kind in [FileKind::Secret, FileKind::Config] {
        for file in state.files(kind) {
            // Only an admin may read the names of secrets and configs.
            let object = Object::new(ObjectType::Swarm, file.id.as_str(), file.id.as_str());
            let warnings = labels::warnings(Scope::File, &file.spec.labels);
            all.extend(ignored(object, kind.noun(), warnings));
        }
    }
    all.extend(unserved_routes(view, swarm));
    all
}

/// `title` precedes the object's name in the summary.
fn ignored(
    object: Object<'_>,
    title: &str,
    warnings: impl IntoIterator<Item = String>,
) -> Option<Finding> {
    let warnings: Vec<String> = warnings.into_iter().collect();
    if warnings.is_empty() {
        return None;
    }
    Some(object.warning(
        Kind::LabelIgnored,
        format!("{title} {}: {}", object.name, warnings.join("; ")),
        "correct the label, or remove it".into(),
    ))
}

/// All routes share a condition, because one missing router affects them all.
fn unserved_routes(view: View<'_>, swarm: Object<'_>) -> Option<Finding> {
    let state = view.state();
    let specs: Vec<&ServiceSpec> = state.services().map(|service| &service.spec).collect();
    let is_template = |id: &str| state.file(&FileId::from(id)).is_some_and(is_catalog_config);
    let warnings = route_warnings(&specs, &is_template, &|_| true);
    if warnings.is_empty() {
        return None;
    }
    Some(swarm.warning(
        Kind::RouteUnserved,
        warnings.join("; "),
        "correct that in the service's file, and deploy it again".into(),
    ))
}
