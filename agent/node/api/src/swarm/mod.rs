//! The swarm routes: cluster, nodes, services, tasks, secrets and configs.
//!
//! Reads copy data from the engine's cluster state and serialize it outside the engine. The engine
//! validates all changes.

mod addresses;
mod backup;
mod backup_age;
mod backup_groups;
mod backup_inventory;
mod backup_omissions;
mod backup_own_files;
mod backup_paths;
mod backup_recording;
mod backup_schedule;
mod backup_sources;
pub(crate) mod catalog;
mod cluster;
pub(crate) mod conditions;
mod data_path;
pub(crate) mod data_restore;
mod logs;
mod machines;
pub(crate) mod node_control;
mod node_status;
mod nodes;
mod operator;
pub(crate) mod os;
mod overview;
mod project_files;
pub(crate) mod redact;
mod restore_volumes;
mod secrets;
mod service_edit;
mod services;
pub(crate) mod site;
mod spec;
mod stacks;
mod tasks;
pub(crate) mod upgrade;
pub(crate) mod volumes;

use crate::http::router::{RouteTarget, Router};
use serde_json::Value;
use skep_backend::{Backend, SwarmView};
use skep_base::error::Result;
use skep_control::engine::{ApiError, View};

pub use backup::position_of;
pub(crate) use cluster::summary;
pub(crate) use service_edit::{edit_service, read_service_spec};
pub(crate) use stacks::stack_history;

pub(crate) fn routes<B: Backend>(router: &mut Router<B>) {
    addresses::routes(router);
    backup::routes(router);
    router.with_target(RouteTarget::Leader, backup_age::routes);
    router.with_target(RouteTarget::Leader, backup_schedule::routes);
    router.with_target(RouteTarget::AnyNode, backup_inventory::routes);
    router.with_target(RouteTarget::AnyNode, backup_recording::routes);
    router.with_target(RouteTarget::Local, restore_volumes::routes);
    router.with_target(RouteTarget::Leader, data_restore::routes);
    catalog::routes(router);
    cluster::routes(router);
    conditions::routes(router);
    logs::routes(router);
    node_control::routes(router);
    node_status::routes(router);
    router.with_target(RouteTarget::AnyNode, machines::routes);
    router.with_target(RouteTarget::AnyNode, data_path::routes);
    router.with_target(RouteTarget::Leader, |router| {
        volumes::routes(router);
        nodes::routes(router);
        overview::routes(router);
        project_files::routes(router);
        services::routes(router);
        stacks::routes(router);
        tasks::routes(router);
        secrets::routes(router);
    });
}

/// Runs `read` on the cluster state. Fails unless this node is a manager.
async fn read_state<B, T, F>(node: &B, read: F) -> Result<T>
where
    B: SwarmView,
    T: Send + 'static,
    F: FnOnce(View<'_>) -> Result<T, ApiError> + Send + 'static,
{
    let result = node
        .view(|view| {
            view.managed()?;
            read(view)
        })
        .await;
    Ok(result?)
}

/// Converts a model value to JSON. Serializing the model's types cannot fail.
fn to_json(value: &impl serde::Serialize) -> Value {
    serde_json::to_value(value).unwrap_or(Value::Null)
}
