//! The routes of `skep_types::condition`.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use skep_backend::Backend;
use skep_base::error::{Error, Result};
use skep_control::engine::Operation;
use skep_control::health::AlertRequest;
use skep_http::Webhook;
use skep_types::condition::{ALERT_TEST_PATH, ALERTS_PATH, AlertUrls, CONDITIONS_PATH, Conditions};

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get(CONDITIONS_PATH, list)
    });
    router.with_target(RouteTarget::Leader, |router| {
        router.post(ALERTS_PATH, configure);
        router.post(ALERT_TEST_PATH, test);
    });
}

async fn list<B: Backend>(call: Call<B>) -> Result<Reply> {
    let with_counts = call.query.flag("counts");
    Ok(response::json(&match call.origin.is_node() {
        true => call.node.conditions(with_counts).await?,
        false => fetch_conditions(&call.node, with_counts).await?,
    }))
}

/// Returns the leader's conditions, or this manager's if no leader answers.
///
/// # Errors
/// This node is no manager, and the leader does not answer or refuses it.
pub async fn fetch_conditions<B: Backend>(node: &B, with_counts: bool) -> Result<Conditions> {
    if node.view(|view| view.is_leader()).await {
        return node.conditions(with_counts).await;
    }
    match proxy::get_json_from_leader(node, &format!("{CONDITIONS_PATH}?counts={with_counts}"))
        .await
    {
        Ok(Some(conditions)) => Ok(conditions),
        Ok(None) => node.conditions(with_counts).await,
        Err(error) => node.conditions(with_counts).await.or(Err(error)),
    }
}

async fn configure<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    let AlertUrls { webhook, heartbeat } = call.json().await?;
    for (field, url) in [("Webhook", &webhook), ("Heartbeat", &heartbeat)] {
        if let Some(url) = url.as_ref().filter(|it| !it.is_empty()) {
            Webhook::parse(url).map_err(|e| Error::from(e).context(field))?;
        }
    }
    call.node
        .request(Operation::Alerts(AlertRequest::Configure {
            webhook,
            heartbeat,
        }))
        .await?;
    Ok(response::no_content())
}

async fn test<B: Backend>(call: Call<B>) -> Result<Reply> {
    read_state(&call.node, |_| Ok(())).await?;
    Ok(response::json(&call.node.test_alerts().await?))
}
