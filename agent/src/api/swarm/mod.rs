//! The swarm's routes: cluster, nodes, services, tasks, secrets and configs.
//!
//! Reads copy from the engine's tables and make JSON outside of it; changes
//! are the engine's to judge.

mod cluster;
mod files;
mod logs;
mod nodes;
mod redact;
mod said;
mod services;
mod spec;
mod tasks;

use super::router::{Place, Router};
use crate::backend::Backend;
use crate::error::Result;
use serde_json::{Value, json};
use skep_control::engine::{Refusal, View};
use skep_control::model::Meta;

pub(super) use cluster::summary;

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    cluster::routes(router);
    logs::routes(router);
    said::routes(router);
    router.at(Place::Leader, |router| {
        nodes::routes(router);
        services::routes(router);
        tasks::routes(router);
        files::routes(router);
    });
}

/// Reads the tables of a swarm that this node manages.
async fn read<B, T, F>(node: &B, read: F) -> Result<T>
where
    B: Backend,
    T: Send + 'static,
    F: FnOnce(View<'_>) -> Result<T, Refusal> + Send + 'static,
{
    let result = node
        .view(|view| {
            view.managed()?;
            read(view)
        })
        .await;
    Ok(result?)
}

/// `Version`, `CreatedAt`, `UpdatedAt` into an object.
fn add_meta(value: &mut Value, meta: &Meta) {
    if let Some(members) = value.as_object_mut() {
        members.insert("Version".into(), json!({"Index": meta.version.index}));
        members.insert("CreatedAt".into(), json!(meta.created_at));
        members.insert("UpdatedAt".into(), json!(meta.updated_at));
    }
}

/// A value of the model as JSON; the model's types cannot fail to be that.
fn value_of(value: &impl serde::Serialize) -> Value {
    serde_json::to_value(value).unwrap_or(Value::Null)
}
