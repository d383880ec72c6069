//! `/skep/v1/catalog`: gives another node the listing for its tasks' catalogue configs.
//!
//! Invariant: the answer depends only on the tasks that are assigned to the node, which its
//! certificate identifies. So it is served whatever the worker access.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use skep_backend::{Peers, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::catalog::listing::Listing;
use skep_control::engine::Contact;
use std::time::Duration;

pub(crate) const LISTING_PATH: &str = "/skep/v1/catalog";
/// Timeout for the start of a manager's response, which waits for no quorum and no disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes<B: SwarmView>(router: &mut Router<B>) {
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get(LISTING_PATH, listing);
    });
}

async fn listing<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let Some(peer) = call.peer.clone() else {
        return Err(Error::forbidden(
            "only nodes fetch the catalogue: use \"service ls\" and \"service ps\"",
        ));
    };
    let listing = read_state(&call.node, move |view| {
        Ok(Listing::for_node(view.state(), &peer))
    });
    Ok(response::json(&listing.await?))
}

/// Fetches this node's listing from a manager.
///
/// # Errors
/// The manager does not respond.
pub async fn fetch_listing<B: Peers>(node: &B, manager: &Contact) -> Result<Listing> {
    let response = proxy::get(node, manager, LISTING_PATH, RESPONSE_TIMEOUT).await?;
    response.into_json("the manager").await
}
