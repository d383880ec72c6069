//! The `/volumes` routes: named volumes of this node, and the swarm's replicated ones.

use crate::http::request::Call;
use crate::http::response::{self, Reply, created, no_content};
use crate::http::router::{RouteTarget, Router};
use crate::replication;
use crate::unsupported::CLUSTER_VOLUMES;
use skep_backend::{Peers, Replicas, System, Volume, VolumeCreate, Volumes};
use skep_base::error::{Error, Kind, Result};
use skep_model::SetAsideBy;
use skep_model::replication::{DRIVER, KEEP_MS_DEFAULT, KEEP_OPTION, PointPolicy, keep_text};
use skep_model::{PROJECT_DRIVER, STACK_LABEL};
use skep_types::volume::{self, CreateRequest, ListResponse, PruneResponse, UsageData};
use std::collections::BTreeSet;

pub(crate) fn routes<B: Peers + Replicas + System + Volumes>(router: &mut Router<B>) {
    router.get("/volumes", list);
    router.post("/volumes/create", create);
    router.post("/volumes/prune", prune);
    router.with_target(RouteTarget::Volume, |router| {
        router.get("/volumes/{name}", inspect);
        router.delete("/volumes/{name}", remove);
    });
}

async fn list<B: Replicas + Volumes>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(&["dangling", "driver", "label", "name"])?;
    let dangling = filters.flag("dangling")?;
    let mut volumes = call.node.volumes(false).await;
    replication::add_to(&call.node, &mut volumes);
    volumes.retain(|volume| {
        filters.matches_exact("driver", &volume.driver)
            && filters.matches_labels("label", &volume.labels)
            && filters.matches_pattern("name", &volume.name)
            && dangling.is_none_or(|dangling| dangling == is_dangling(volume))
    });
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    if !call.origin.is_trusted() {
        volumes.iter_mut().for_each(|it| it.options.clear());
    }
    Ok(response::json(&ListResponse {
        volumes: volumes.into_iter().map(volume_body).collect(),
        warnings: Vec::new(),
    }))
}

async fn create<B: Peers + Replicas + Volumes>(mut call: Call<B>) -> Result<Reply> {
    let body: CreateRequest = call.optional_json().await?;
    if body.cluster_volume_spec.is_some() {
        return Err(Error::not_implemented(CLUSTER_VOLUMES));
    }
    let volume = VolumeCreate {
        name: body.name,
        driver: body.driver,
        labels: body.labels,
        options: body.driver_opts,
    };
    let volume = match replication::find(&call.node, &volume.name).await {
        _ if volume.driver == DRIVER => replication::create(&call.node, volume).await?,
        Ok(existing) if existing.driver == DRIVER => existing,
        _ => call.node.volume_create(volume).await?,
    };
    Ok(created(&volume_body(volume)))
}

async fn inspect<B: Peers + Replicas + Volumes>(call: Call<B>) -> Result<Reply> {
    let mut body = volume_body(replication::find(&call.node, call.param("name")).await?);
    if body.driver == DRIVER {
        let name = body.name.clone();
        let policy = call
            .node
            .view(move |view| view.node_record::<PointPolicy>(&name))
            .await;
        let keep_ms = policy
            .and_then(|policy| policy.keep_ms)
            .unwrap_or(KEEP_MS_DEFAULT);
        body.options
            .insert(KEEP_OPTION.to_owned(), keep_text(keep_ms));
        body.status = Some(replication::status(&call.node, &body.name).await);
    } else if !call.origin.is_trusted() {
        body.options.clear();
    }
    Ok(response::json(&body))
}

/// What would be no volume under Docker is removed only by name: a replicated volume, files that were
/// set aside, a directory of a project, and what a restore has saved of another node.
fn is_dangling(volume: &Volume) -> bool {
    let name = &volume.name;
    let is_of_project = name.contains(&format!("_{PROJECT_DRIVER}"));
    let is_kept = SetAsideBy::of(name).is_some() || is_of_project;
    volume.users == 0 && volume.driver != DRIVER && !is_kept
}

async fn remove<B: Peers + Replicas + System + Volumes>(call: Call<B>) -> Result<Reply> {
    if replication::remove(&call.node, call.param("name")).await? {
        return Ok(no_content());
    }
    // skep has chosen that node, so the user should not have to find it.
    let name = call.param("name");
    if SetAsideBy::of(name).is_some() && call.node.volume(name).await.is_err() {
        return crate::volume_transfer::remove(call).await;
    }
    call.node
        .volume_remove(call.param("name"), call.query.flag("force"))
        .await?;
    Ok(no_content())
}

/// Removes unused anonymous volumes. Also removes named ones with `all`, which is the default
/// before API 1.42.
async fn prune<B: Peers + Volumes>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(&["all", "label", "label!"])?;
    let all = filters.flag("all")?.unwrap_or(call.version < 42);
    let mut removed = Vec::new();
    let mut reclaimed = 0;
    let needed = volumes_of_services(&call.node).await;
    for volume in call.node.volumes(true).await {
        let is_needed = match &needed {
            Some(needed) => needed.contains(&volume.name),
            // Without the fleet's list, any stack may have a stopped service.
            None => volume.labels.contains_key(STACK_LABEL),
        };
        let is_prunable = is_dangling(&volume)
            && !is_needed
            && (all || volume.anonymous)
            && filters.matches_labels("label", &volume.labels)
            && filters.excludes_labels("label!", &volume.labels);
        if !is_prunable {
            continue;
        }
        match call.node.volume_remove(&volume.name, false).await {
            Ok(()) => {
                reclaimed += volume.size.unwrap_or(0);
                removed.push(volume.name);
            }
            // Skip a volume that came into use or was removed concurrently.
            Err(error) if matches!(error.kind, Kind::NotFound | Kind::Conflict) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(response::json(&PruneResponse {
        space_reclaimed: reclaimed,
        volumes_deleted: removed,
    }))
}

/// Returns this node's volumes that have the data of a service. A stopped service may have no
/// container, and would start on an empty volume after a prune. `None` if no manager tells.
async fn volumes_of_services<B: Peers>(node: &B) -> Option<BTreeSet<String>> {
    let own_id = node.view(|view| view.node_id().filter(|_| view.is_member()).cloned());
    let Some(own_id) = own_id.await else {
        return Some(BTreeSet::new());
    };
    let mut copies = crate::swarm::volumes::ask_for_locations(node, "")
        .await
        .ok()?;
    copies.retain(|copy| copy.node_id == own_id.as_str() && !copy.services.is_empty());
    Some(copies.into_iter().map(|copy| copy.name).collect())
}

/// Returns the volume list for `system df`.
pub(crate) async fn usage_list<B: Volumes>(node: &B) -> Vec<volume::Volume> {
    let mut volumes = node.volumes(true).await;
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    volumes.into_iter().map(volume_body).collect()
}

fn volume_body(volume: Volume) -> volume::Volume {
    volume::Volume {
        created_at: volume.created,
        scope: if volume.driver == DRIVER {
            "global"
        } else {
            "local"
        }
        .to_owned(),
        driver: volume.driver,
        labels: volume.labels,
        mountpoint: volume.mountpoint,
        name: volume.name,
        options: volume.options,
        status: None,
        usage_data: volume.size.map(|size| UsageData {
            ref_count: volume.users as i64,
            size,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn volume_json(volume: &Volume) -> Value {
        serde_json::to_value(volume_body(volume.clone())).unwrap()
    }

    #[test]
    fn a_prune_takes_only_what_would_be_a_volume_under_docker() {
        for (name, is_pruned) in [
            ("shop_data", true),
            ("shop_till.1.0a1b2c3d", true),
            ("mail.from-home", true),
            ("shop_skep-project", false),
            ("shop_skep-project.data", false),
            ("shop.data.skep-aside.removed-1", false),
            ("shop_data.diverged-1", false),
            ("shop_data.before-restore-1", false),
            ("shop_data.from-0123456789abcdefghijklmno", false),
        ] {
            let volume = Volume {
                name: name.into(),
                ..Volume::default()
            };
            assert_eq!(is_dangling(&volume), is_pruned, "{name}");
        }
    }

    #[test]
    fn inspect_has_dockers_fields() {
        let mut volume = Volume {
            name: "data".into(),
            driver: "local".into(),
            mountpoint: "/v/data/_data".into(),
            users: 1,
            ..Volume::default()
        };
        assert_eq!(
            volume_json(&volume),
            json!({
                "CreatedAt": "0001-01-01T00:00:00Z", "Driver": "local", "Labels": null,
                "Mountpoint": "/v/data/_data", "Name": "data", "Options": null, "Scope": "local",
            })
        );
        volume.size = Some(5);
        assert_eq!(
            volume_json(&volume)["UsageData"],
            json!({"RefCount": 1, "Size": 5})
        );
    }
}
