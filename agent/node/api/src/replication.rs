//! The routes of replicated volumes, and their part in Docker's `/volumes` routes.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_backend::{Peers, Replicas, SwarmView, Volume, VolumeCreate, Volumes};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::Contact;
use skep_model::replication::{DRIVER, ReplicatedVolume, VolumeReply, VolumeRequest, check_name};
use skep_types::replication::{PATH, SYNC_PATH, SyncResponse};
use std::time::{Duration, Instant};

/// Returns the number of this node's containers that mount the volume `?name=`.
const USERS_PATH: &str = "/skep/v1/replicated-volumes/users";
/// A first copy can take hours. A node that fails ends the connection.
const SYNC_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How long a node may take to answer, or to follow the leader's record.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(50);

pub(crate) fn routes<B: Peers + Replicas + Volumes>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.get(PATH, show);
        router.post(PATH, change);
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.post(SYNC_PATH, sync);
        router.get(USERS_PATH, users);
    });
}

async fn show<B: Replicas>(call: Call<B>) -> Result<Reply> {
    let name = Some(call.query.text("name").to_owned()).filter(|it| !it.is_empty());
    Ok(response::json(
        &call
            .node
            .change_volume(VolumeRequest::Show { name })
            .await?,
    ))
}

async fn change<B: Replicas>(mut call: Call<B>) -> Result<Reply> {
    let body: Value = call.optional_json().await?;
    let request = skep_types::from_value(&body)
        .map_err(|e| Error::invalid(format!("invalid volume request: {e}")))?;
    Ok(response::json(&call.node.change_volume(request).await?))
}

async fn users<B: Volumes>(call: Call<B>) -> Result<Reply> {
    let volume = call.node.volume(call.query.text("name")).await;
    Ok(response::json(&volume.map_or(0, |it| it.users)))
}

/// Needs no leader.
async fn sync<B: Peers + Replicas>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    let name = call.query.text("name");
    let verifies = call.query.flag("verify");
    let unknown = || {
        Error::not_found(format!(
            "no such replicated volume: {name}: `skep volume ps` lists those with the driver \
             replicated"
        ))
    };
    let record = node.replicated_volumes().remove(name).ok_or_else(unknown)?;
    let response = match primary(node, name, &record)
        .await?
        .filter(|_| !call.origin.is_node())
    {
        Some(to) => decode(
            &proxy::post_json(
                node,
                &to,
                &format!("{SYNC_PATH}?name={name}&verify={verifies}"),
                &(),
                SYNC_TIMEOUT,
            )
            .await?,
        )?,
        None => SyncResponse {
            wanted: record.options.copies.saturating_sub(1),
            replicas: node.sync_volume(name, verifies).await?,
        },
    };
    Ok(response::json(&response))
}

/// Returns the primary's node, unless it is this one.
async fn primary<B: SwarmView>(
    node: &B,
    name: &str,
    record: &ReplicatedVolume,
) -> Result<Option<Contact>> {
    let id = record.primary.clone();
    let found = node.view(move |view| {
        if view.node_id() == Some(&id) {
            Some(None)
        } else {
            view.contact(&id).filter(|_| view.is_up(&id)).map(Some)
        }
    });
    found.await.ok_or_else(|| {
        Error::unavailable(format!(
            "the primary of volume {name} is on {}, which is not reachable: see `skep volume ps`",
            record.primary_name
        ))
    })
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes)
        .map_err(|e| Error::internal(format!("invalid response from another node: {e}")))
}

async fn ask_leader<B: Peers + Replicas>(node: &B, request: VolumeRequest) -> Result<VolumeReply> {
    match proxy::request_leader(node, Method::POST, PATH, Some(&json!(request))).await? {
        Some(bytes) => decode(&bytes),
        None => node.change_volume(request).await,
    }
}

/// Like `ask_leader` with [`VolumeRequest::Show`], without waiting for an election.
async fn look_up<B: Peers + Replicas>(node: &B, name: &str) -> Result<VolumeReply> {
    match proxy::get_json_from_leader(node, &format!("{PATH}?name={name}")).await? {
        Some(reply) => Ok(reply),
        None => {
            node.change_volume(VolumeRequest::Show {
                name: Some(name.to_owned()),
            })
            .await
        }
    }
}

/// Adds the swarm's replicated volumes to this node's. A local volume hides one of its name.
pub(crate) fn add_to<B: Replicas>(node: &B, volumes: &mut Vec<Volume>) {
    for (name, record) in node.replicated_volumes() {
        let options = record.options.to_labels();
        match volumes.iter_mut().find(|it| it.name == name) {
            Some(own) if own.driver == DRIVER => own.options = options,
            Some(_) => {}
            None => volumes.push(Volume {
                name,
                driver: DRIVER.into(),
                labels: record.labels,
                options,
                ..Volume::default()
            }),
        }
    }
}

/// Returns a volume of this node, or a replicated one.
pub(crate) async fn find<B: Replicas + Volumes>(node: &B, name: &str) -> Result<Volume> {
    let own = node.volume(name).await;
    let mut all = Vec::from_iter(own.as_ref().ok().cloned());
    add_to(node, &mut all);
    all.into_iter().find(|it| it.name == name).map_or(own, Ok)
}

/// Returns `Status` for `volume inspect`.
pub(crate) async fn status<B: Peers + Replicas>(node: &B, name: &str) -> Value {
    look_up(node, name).await.map_or_else(
        |error| json!({"Error": error.message}),
        |it| json!(it.volumes.first()),
    )
}

/// Creates a replicated volume, and waits until it can be mounted.
pub(crate) async fn create<B: Peers + Replicas + Volumes>(
    node: &B,
    create: VolumeCreate,
) -> Result<Volume> {
    let VolumeCreate {
        name,
        labels,
        options,
        ..
    } = create;
    let began = Instant::now();
    check_name(&name).map_err(Error::invalid)?;
    let own = node.view(|view| view.node_id().cloned()).await;
    let own = own.ok_or_else(|| {
        Error::unavailable(format!(
            "create {name}: a replicated volume needs a swarm: run `swarm init` or `swarm join` \
             first"
        ))
    })?;
    let request = VolumeRequest::Create {
        name: name.clone(),
        node: own,
        options,
        labels,
    };
    let mut reply = loop {
        match ask_leader(node, request.clone()).await {
            // A node has just joined, or still deletes an earlier volume of this name.
            Err(error) if error.kind == Kind::Conflict && began.elapsed() < NODE_TIMEOUT => {
                smol::Timer::after(POLL).await
            }
            reply => break reply?,
        };
    };
    loop {
        let found = match reply.volumes.pop().and_then(|it| it.unavailable) {
            Some(reason) => Err(Error::unavailable(format!(
                "volume {name} is not ready: {reason}"
            ))),
            None => find(node, &name).await,
        };
        if found.is_ok() || began.elapsed() > NODE_TIMEOUT {
            return found;
        }
        smol::Timer::after(POLL).await;
        reply = look_up(node, &name)
            .await
            .map_err(|error| match error.kind {
                Kind::NotFound => Error::conflict(format!(
                    "create {name}: its node could not prepare it: see that node's log"
                )),
                _ => error,
            })?;
    }
}

/// Removes a replicated volume from all nodes. Returns false if `name` is not one.
pub(crate) async fn remove<B: Peers + Replicas + Volumes>(node: &B, name: &str) -> Result<bool> {
    let own = node.volume(name).await.ok();
    if own.as_ref().is_some_and(|it| it.driver != DRIVER)
        || check_name(name).is_err()
        || !node.view(|view| view.is_member()).await
    {
        return Ok(false);
    }
    let mut users = own.as_ref().map_or(0, |it| it.users);
    match node.replicated_volumes().remove(name) {
        Some(record) => {
            if let Ok(Some(to)) = primary(node, name, &record).await {
                users += proxy::get_json::<_, usize>(
                    node,
                    &to,
                    &format!("{USERS_PATH}?name={name}"),
                    NODE_TIMEOUT,
                )
                .await?;
            }
        }
        // The leader also knows the copies that an earlier swarm has left.
        None if own.is_none()
            && !(node
                .view(|view| view.is_manager() && view.is_connected())
                .await
                && look_up(node, name).await.is_ok()) =>
        {
            return Ok(false);
        }
        None => {}
    }
    if users > 0 {
        return Err(Error::conflict(format!(
            "remove {name}: volume is in use by containers on its primary's node: remove them or \
             their services first"
        )));
    }
    ask_leader(
        node,
        VolumeRequest::Remove {
            name: name.to_owned(),
        },
    )
    .await?;
    let began = Instant::now();
    while find(node, name).await.is_ok() {
        if began.elapsed() > NODE_TIMEOUT {
            return Err(Error::internal(format!(
                "volume {name} is removed from the swarm, but this node has not deleted its copy: \
                 see its log"
            )));
        }
        smol::Timer::after(POLL).await;
    }
    Ok(true)
}
