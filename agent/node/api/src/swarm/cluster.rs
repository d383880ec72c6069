//! The `/swarm` routes: init, join, leave, inspect, update and unlock.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::{RouteTarget, Router};
use hyper::StatusCode;
use skep_backend::{JoinRequest, Membership, SwarmRequests, SwarmView, System, format_unlock_key};
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply};
use skep_control::request::SwarmInit;
use skep_model::{Cluster, ClusterSpec, NodeRole, TlsDescription};
use skep_types::swarm::{self, JoinTokens, Swarm, UnlockKey};

pub(super) fn routes<B: Membership + SwarmRequests + System>(router: &mut Router<B>) {
    router.post("/swarm/init", init);
    router.post("/swarm/join", join);
    router.post("/swarm/leave", leave);
    router.post("/swarm/unlock", unlock);
    router.with_target(RouteTarget::Leader, |router| {
        router.get("/swarm", inspect);
        router.post("/swarm/update", update);
        router.get("/swarm/unlockkey", unlock_key);
        router.get("/skep/v1/swarm/join-tokens/{role}", join_allowance);
    });
}

async fn inspect<B: Membership + SwarmView>(call: Call<B>) -> Result<Reply> {
    let cluster = read_state(&call.node, |view| view.managed().cloned()).await?;
    let mut swarm = swarm_body(&cluster, &call.node.tls(&cluster));
    if call.origin.is_trusted() {
        swarm.join_tokens = Some(JoinTokens {
            manager: cluster.manager_token,
            worker: cluster.worker_token,
        });
    }
    Ok(response::json(&swarm))
}

/// The part of `GET /info` that only a manager knows.
pub(crate) struct Summary {
    /// The swarm, without its join tokens.
    pub(crate) swarm: Swarm,
    pub(crate) nodes: usize,
    pub(crate) managers: usize,
}

/// Returns `None` unless this node is a manager.
pub(crate) async fn summary<B: Membership + SwarmView>(node: &B) -> Option<Summary> {
    let (cluster, nodes, managers) = node
        .view(|view| {
            let cluster = view.managed().ok()?.clone();
            let nodes = view.state().nodes();
            let managers = nodes.filter(|node| node.raft_id.is_some()).count();
            Some((cluster, view.state().nodes().count(), managers))
        })
        .await?;
    let swarm = swarm_body(&cluster, &node.tls(&cluster));
    Some(Summary {
        swarm,
        nodes,
        managers,
    })
}

/// Returns the swarm without its join tokens and without the CA's signing key and certificate.
fn swarm_body(cluster: &Cluster, tls: &TlsDescription) -> Swarm {
    Swarm {
        created_at: cluster.meta.created_at,
        data_path_port: cluster.data_path_port,
        default_addr_pool: cluster.default_addr_pool.clone(),
        id: cluster.id.clone(),
        join_tokens: None,
        root_rotation_in_progress: cluster.is_rotating_ca(),
        spec: (&cluster.spec).into(),
        subnet_size: cluster.subnet_size,
        tls_info: tls.into(),
        updated_at: cluster.meta.updated_at,
        version: cluster.meta.version,
    }
}

/// With `implied`, the owner has ordered a deploy and not a swarm.
async fn init<B: SwarmRequests + System>(mut call: Call<B>) -> Result<Reply> {
    // A board that founded a swarm of its own would never join its fleet.
    if call.query.flag("implied") && call.node.info().await.awaits_fleet {
        return Err(Error::conflict(
            "this board has not joined the fleet of its card yet: `skep doctor` shows why",
        ));
    }
    let body: SwarmInit = call.json().await?;
    match call
        .node
        .request(Request::SwarmInit(Box::new(body)))
        .await?
    {
        RequestReply::Node(id) => Ok(response::json(&id)),
        other => Err(Error::internal(format!(
            "unexpected response to swarm init: {other:?}"
        ))),
    }
}

async fn join<B: Membership>(mut call: Call<B>) -> Result<Reply> {
    let body: swarm::JoinRequest = call.json().await?;
    let join = JoinRequest {
        listen_addr: body.listen_addr,
        advertise_addr: body.advertise_addr,
        data_path_addr: body.data_path_addr,
        remote_addrs: body.remote_addrs,
        join_token: body.join_token,
        availability: body.availability,
    };
    call.node.swarm_join(join).await?;
    Ok(empty(StatusCode::OK))
}

async fn leave<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let force = call.query.flag("force");
    call.node.request(Request::SwarmLeave { force }).await?;
    Ok(empty(StatusCode::OK))
}

async fn update<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let version = call.query.version()?;
    let spec: ClusterSpec = call.json().await?;
    call.node
        .request(Request::SwarmUpdate {
            version,
            spec: Box::new(spec),
            rotate_worker_token: call.query.flag("rotateWorkerToken"),
            rotate_manager_token: call.query.flag("rotateManagerToken"),
            rotate_manager_unlock_key: call.query.flag("rotateManagerUnlockKey"),
        })
        .await?;
    Ok(empty(StatusCode::OK))
}

async fn join_allowance<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let role = match call.param("role") {
        "worker" => NodeRole::Worker,
        "manager" => NodeRole::Manager,
        other => return Err(Error::invalid(format!("unknown role {other}"))),
    };
    call.node.request(Request::Barrier).await?;
    let left = call
        .node
        .view(move |view| view.join_allowance(role))
        .await?;
    Ok(response::json(&swarm::JoinAllowance {
        seconds: left.millis.map(|millis| millis.div_ceil(1_000)),
        uses: left.uses,
    }))
}

async fn unlock_key<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let key = read_state(&call.node, |view| {
        view.managed()?;
        Ok(view.state().lock().key.clone())
    })
    .await?;
    let unlock_key = key.as_ref().map(format_unlock_key).unwrap_or_default();
    Ok(response::json(&UnlockKey { unlock_key }))
}

async fn unlock<B: Membership>(mut call: Call<B>) -> Result<Reply> {
    let body: UnlockKey = call.json().await?;
    call.node.swarm_unlock(&body.unlock_key).await?;
    Ok(empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cluster_json_omits_the_ca_key_and_tokens() {
        let mut cluster = Cluster {
            id: "c1".into(),
            ..Cluster::default()
        };
        cluster.spec.name = "default".into();
        cluster.spec.ca_config.signing_ca_key = "secret".into();
        cluster.spec.ca_config.node_cert_expiry = 7;
        cluster.ca_key_pem = "secret".into();
        cluster.worker_token = "secret".into();
        let swarm = swarm_body(&cluster, &TlsDescription::default());
        let value = serde_json::to_value(swarm).unwrap();
        assert!(!value.to_string().contains("secret"));
        assert_eq!(value["Spec"]["CAConfig"], json!({"NodeCertExpiry": 7}));
        assert_eq!(value["Spec"]["TaskDefaults"], json!({}));
        assert_eq!(
            value["Spec"]["EncryptionConfig"],
            json!({"AutoLockManagers": false})
        );
    }
}
