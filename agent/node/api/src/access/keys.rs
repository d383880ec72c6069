//! `/skep/v1/access`: lists, registers and revokes clients' keys.

use super::Caller;
use crate::http::internal::InternalClient;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{Backend, SwarmRequests, SwarmView};
use skep_base::error::Result;
use skep_control::engine::Request;
use skep_model::access_key::{AccessKey, AccessRequest, Role};

pub(crate) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.get("/skep/v1/access", list);
    router.post("/skep/v1/access", create);
    router.delete("/skep/v1/access/{name}", remove);
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let keys = call.node.view(|view| {
        let keys = view.state().records::<AccessKey>().map(|(_, key)| key);
        view.managed().map(|_| keys.collect::<Vec<_>>())
    });
    Ok(response::json(&keys.await?))
}

async fn create<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let key: AccessKey = call.json().await?;
    let done = format!("created the {} key {}", key.role.as_str(), key.name);
    change(call, AccessRequest::Create(key), done).await
}

async fn remove<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let name = call.param("name").to_owned();
    let force = call.query.flag("force");
    let done = format!("revoked the key {name}");
    change(call, AccessRequest::Remove { name, force }, done).await
}

async fn change<B: SwarmRequests>(
    call: Call<B>,
    request: AccessRequest,
    done: String,
) -> Result<Reply> {
    let caller = call.caller.describe(&call.node).await;
    call.node.request(Request::Access(request)).await?;
    log::info!("{caller} {done}");
    Ok(response::no_content())
}

/// Adds the admin key whose ID is in this manager's `skep.toml`, unless the swarm already lists that
/// key. It is named after its ID, because the lost key usually has the name `admin`.
///
/// # Errors
/// No leader answers.
pub async fn enrol_admin_key<B: Backend>(node: &B, id: &str) -> Result<()> {
    const PATH: &str = "/skep/v1/access";
    let client = InternalClient::new(node.clone(), Caller::local("the card"));
    let keys: Vec<AccessKey> = client.get(PATH).await?;
    if keys.iter().all(|key| key.id != id) {
        let name = format!("admin-{}", id.get(..8).unwrap_or(id));
        client
            .post(PATH, &AccessKey::new(id, &name, Role::Admin))
            .await?;
    }
    Ok(())
}
