//! Changes a service's spec from any node, with that node's own rights.

use super::read_state;
use super::spec::spec_json;
use crate::http::query::percent_encode;
use crate::proxy;
use hyper::Method;
use skep_backend::{Peers, SwarmRequests};
use skep_base::error::Result;
use skep_control::engine::Request;
use skep_model::ServiceSpec;
use skep_types::service::Service;

/// The leader refuses an edit of a spec that has changed since it was read.
const TRIES_MAX: usize = 3;

/// Applies `edit` to the service's spec. Returns false if that changes nothing. It does not wait for
/// an election.
pub(crate) async fn edit_service<B: Peers + SwarmRequests>(
    node: &B,
    id: &str,
    edit: impl Fn(&mut ServiceSpec),
) -> Result<bool> {
    let path = format!("/services/{}", percent_encode(id));
    let mut tries = 0;
    loop {
        let (version, before) = read_service_spec(node, id).await?;
        let mut spec = before.clone();
        edit(&mut spec);
        if spec == before {
            return Ok(false);
        }
        let uri = format!("{path}/update?version={version}");
        let body = spec_json(&spec);
        let written = match proxy::request_leader(node, Method::POST, &uri, Some(&body)).await {
            Ok(None) => {
                let request = Request::ServiceUpdate {
                    service: id.to_owned(),
                    version,
                    spec: Box::new(spec),
                    rollback: false,
                };
                node.request(request).await.map(drop)
            }
            sent => sent.map(drop),
        };
        tries += 1;
        if written.is_ok() || tries == TRIES_MAX {
            return written.map(|()| true);
        }
    }
}

/// Returns the leader's version of the service, and its spec.
pub(crate) async fn read_service_spec<B: Peers>(node: &B, id: &str) -> Result<(u64, ServiceSpec)> {
    let path = format!("/services/{}", percent_encode(id));
    if let Some(service) = proxy::get_json_from_leader(node, &path).await? {
        let service: Service = proxy::decode_object(service)?;
        return Ok((service.version.index, service.spec));
    }
    let id = id.to_owned();
    let service = read_state(node, move |view| view.state().find_service(&id).cloned()).await?;
    Ok((service.meta.version.index, service.spec))
}
