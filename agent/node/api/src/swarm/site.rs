//! `/skep/v1/site`: makes the swarm a site, and lets a USB stick on any node serve as its channel.
//!
//! Invariant: a worker can do no more here than a channel's server can. The leader takes only a
//! signed order and the files that it names, and gives only a sealed report.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::images::blocking_io::BodyReader;
use crate::proxy;
use skep_backend::{Leadership, Peers, SiteLeader, SwarmRequests};
use skep_base::error::{Error, Result};
use skep_channel::ORDER_BYTES_MAX;
use skep_control::engine::Request;
use skep_model::error::NO_LEADER;
use skep_model::site::SiteRequest;
use skep_types::site::{BLOB_PATH, ORDER_PATH, REPORT_PATH, SITE_PATH, STATUS_PATH};

/// The largest enrolment, in bytes. A real one has about 400.
const ENROLMENT_BYTES_MAX: usize = 16 << 10;

pub(crate) fn routes<B: Peers + SiteLeader + SwarmRequests>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.post(SITE_PATH, enrol);
        router.delete(SITE_PATH, leave);
        router.get(STATUS_PATH, status);
        router.post(ORDER_PATH, take_order);
        router.post(REPORT_PATH, report);
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.post(BLOB_PATH, take_blob);
    });
}

async fn enrol<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let text = call.bytes(ENROLMENT_BYTES_MAX).await?;
    let enrolment = skep_units::text::decode(&text)
        .map_err(|error| error.to_string())
        .and_then(|text| skep_channel::parse_enrolment(&text));
    let enrolment = enrolment.map_err(|reason| Error::invalid(format!("site.json: {reason}")))?;
    change(&call, SiteRequest::Enrol(enrolment)).await
}

async fn leave<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    change(&call, SiteRequest::Leave).await
}

fn change<B: SwarmRequests>(
    call: &Call<B>,
    request: SiteRequest,
) -> impl Future<Output = Result<Reply>> + use<B> {
    let node = call.node.clone();
    async move {
        node.request(Request::Site(Box::new(request))).await?;
        Ok(response::no_content())
    }
}

async fn status<B: SiteLeader>(call: Call<B>) -> Result<Reply> {
    Ok(response::json(&call.node.site_status().await?))
}

async fn take_order<B: SiteLeader>(mut call: Call<B>) -> Result<Reply> {
    let file = call.bytes(ORDER_BYTES_MAX).await?;
    call.node.take_order(file).await?;
    Ok(response::no_content())
}

async fn report<B: SiteLeader>(call: Call<B>) -> Result<Reply> {
    Ok(response::binary(call.node.site_report().await?))
}

async fn take_blob<B: Peers + SiteLeader>(call: Call<B>) -> Result<Reply> {
    let node = call.node.clone();
    match node.leader().await {
        Leadership::Local => {
            let reader = call.into_reader();
            node.take_blob(Box::new(BodyReader::for_file(reader)))
                .await?;
            Ok(response::no_content())
        }
        Leadership::Remote(leader) if !call.origin.is_node() => {
            proxy::post_stream(call, &leader, BLOB_PATH).await
        }
        _ => Err(Error::unavailable(NO_LEADER)),
    }
}
