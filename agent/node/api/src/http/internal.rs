//! Lets a handler use other routes, as a client on this node's socket would. A request for the
//! leader is forwarded to it, so the handler works the same on every node.
//!
//! Invariant: no role is checked here. The handler's own route has decided what its caller may do.

use super::body::RequestBody;
use super::request::{Origin, RawRequest};
use super::response::Body;
use super::router::Router;
use crate::access::Caller;
use crate::proxy::{self, RemoteExecs};
use hyper::Method;
use hyper::body::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_backend::Backend;
use skep_base::error::{Error, Result};
use skep_types::routing::NO_SUCH_ROUTE;
use smol::stream::StreamExt as _;

/// The most bytes of a response. The state of the largest stack takes far fewer.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(crate) struct InternalClient<B> {
    pub(crate) node: B,
    /// To whom the history attributes the changes.
    caller: Caller,
    router: Router<B>,
}

impl<B: Backend> InternalClient<B> {
    pub(crate) fn new(node: B, caller: Caller) -> Self {
        let router = crate::router();
        Self {
            node,
            caller,
            router,
        }
    }

    pub(crate) async fn get<T: DeserializeOwned + Default>(&self, uri: &str) -> Result<T> {
        decode(uri, &self.request(Method::GET, uri, Vec::new()).await?)
    }

    /// Returns the body of the response.
    pub(crate) async fn post(&self, uri: &str, body: &(impl Serialize + Sync)) -> Result<Vec<u8>> {
        let body = serde_json::to_vec(body).map_err(|e| Error::internal(e.to_string()))?;
        self.request(Method::POST, uri, body).await
    }

    async fn request(&self, method: Method, uri: &str, body: Vec<u8>) -> Result<Vec<u8>> {
        let request = hyper::Request::builder().method(method).uri(uri).body(());
        let mut request = request.map_err(|e| Error::invalid(format!("address {uri}: {e}")))?;
        let chosen = proxy::chosen::take_prefix(&mut request)?;
        let (mut head, ()) = request.into_parts();
        self.caller.write(&mut head.headers);
        let route = self.router.find(&head.method, head.uri.path());
        let mut route = route.ok_or_else(|| Error::not_found(NO_SUCH_ROUTE))?;
        let request = RawRequest {
            origin: Origin::Client,
            caller: self.caller.clone(),
            version: super::server::parse_version(None)?,
            params: std::mem::take(&mut route.params),
            head,
            body: RequestBody::from_bytes(Bytes::from(body)),
            upgrade: None,
        };
        let execs = RemoteExecs::default();
        let node = self.node.clone();
        let reply = match chosen {
            None => proxy::handle(node, &execs, route, request).await?,
            Some(name) => {
                let choice = proxy::chosen::Choice {
                    name,
                    is_passed_on: false,
                };
                Box::pin(proxy::chosen::handle(node, &execs, route, request, choice)).await?
            }
        };
        let status = reply.status();
        let bytes = collect(reply.into_body()).await?;
        if status.is_success() {
            Ok(bytes)
        } else {
            Err(proxy::error_from_response(status, &bytes))
        }
    }
}

pub(crate) fn decode<T: DeserializeOwned + Default>(uri: &str, bytes: &[u8]) -> Result<T> {
    let invalid =
        |e: &dyn std::fmt::Display| Error::internal(format!("invalid response to {uri}: {e}"));
    let value = serde_json::from_slice(bytes).map_err(|e| invalid(&e))?;
    skep_types::decode(value).map_err(|e| invalid(&e))
}

async fn collect(body: Body) -> Result<Vec<u8>> {
    let mut chunks = match body {
        Body::Buffered(bytes) => return Ok(bytes.unwrap_or_default().to_vec()),
        Body::Streaming(chunks) => chunks,
    };
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        bytes.extend_from_slice(&chunk.map_err(|error| Error::unavailable(error.message))?);
        if bytes.len() > RESPONSE_BYTES_MAX {
            let message = format!("a response exceeds {RESPONSE_BYTES_MAX} bytes");
            return Err(Error::internal(message));
        }
    }
    Ok(bytes)
}
