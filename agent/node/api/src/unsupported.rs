//! Docker API routes that skep does not support. Each error explains why.

use crate::http::request::Call;
use crate::http::response;
use crate::http::router::Router;
use hyper::Method;
use skep_backend::Handle;
use skep_base::error::Error;
use skep_types::system::BuildPruneResponse;

const BUILDS: &str =
    "skep does not build images: build them elsewhere and load them with `docker load`";
const PLUGINS: &str = "skep has no plugins: its drivers are in its one binary";
pub(crate) const CLUSTER_VOLUMES: &str = "skep has no cluster volumes: their plugins need dockerd; \
                               for data that moves with its tasks, use the driver \"replicated\"";
const WEBSOCKETS: &str = "attaching by WebSocket is not supported: POST to /containers/{id}/attach";

const UNSUPPORTED_ROUTES: [(Method, &str, &str); 13] = [
    (Method::POST, "/build", BUILDS),
    (Method::POST, "/session", BUILDS),
    (Method::POST, "/grpc", BUILDS),
    (Method::GET, "/containers/{id}/attach/ws", WEBSOCKETS),
    (Method::PUT, "/volumes/{name}", CLUSTER_VOLUMES),
    (Method::GET, "/plugins/privileges", PLUGINS),
    (Method::POST, "/plugins/pull", PLUGINS),
    (Method::POST, "/plugins/create", PLUGINS),
    (Method::POST, "/plugins/{name...}/enable", PLUGINS),
    (Method::POST, "/plugins/{name...}/disable", PLUGINS),
    (Method::POST, "/plugins/{name...}/upgrade", PLUGINS),
    (Method::POST, "/plugins/{name...}/push", PLUGINS),
    (Method::POST, "/plugins/{name...}/set", PLUGINS),
];

pub(crate) fn routes<B: Handle>(router: &mut Router<B>) {
    for (method, path, reason) in UNSUPPORTED_ROUTES {
        router.add(method, path, move |_| async move {
            Err(Error::not_implemented(reason))
        });
    }
    // `docker system prune` calls this route and fails if it returns an error.
    router.post("/build/prune", |_| async {
        Ok(response::json(&BuildPruneResponse::default()))
    });
    router.get("/plugins", |_| async {
        Ok(response::json(&Vec::<()>::new()))
    });
    let unknown = |call: Call<B>| async move {
        let name = call.param("name");
        Err(Error::not_found(format!("plugin \"{name}\" not found")))
    };
    router.get("/plugins/{name...}/json", unknown);
    router.delete("/plugins/{name...}", unknown);
}
