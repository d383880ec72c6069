//! `/skep/v1/access`: lists, registers and revokes clients' keys.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::Backend;
use skep_base::error::Result;
use skep_control::engine::Operation;
use skep_control::model::access_key::{AccessKey, AccessRequest};

pub(crate) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/skep/v1/access", list);
    router.post("/skep/v1/access", create);
    router.delete("/skep/v1/access/{name}", remove);
}

async fn list<B: Backend>(call: Call<B>) -> Result<Reply> {
    let keys = call.node.view(|view| {
        let keys = view.state().records::<AccessKey>().map(|(_, key)| key);
        view.managed().map(|_| keys.collect::<Vec<_>>())
    });
    Ok(response::json(&keys.await?))
}

async fn create<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    let key: AccessKey = call.json().await?;
    let done = format!("created the {} key {}", key.role.as_str(), key.name);
    change(call, AccessRequest::Create(key), done).await
}

async fn remove<B: Backend>(call: Call<B>) -> Result<Reply> {
    let name = call.param("name").to_owned();
    let force = call.query.flag("force");
    let done = format!("revoked the key {name}");
    change(call, AccessRequest::Remove { name, force }, done).await
}

async fn change<B: Backend>(call: Call<B>, request: AccessRequest, done: String) -> Result<Reply> {
    let caller = call.caller.describe(&call.node).await;
    call.node.request(Operation::Access(request)).await?;
    log::info!("{caller} {done}");
    Ok(response::no_content())
}
