//! The routes of `skep_types::condition`.

use super::read_state;
use crate::access::Caller;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use skep_backend::{Alerts, Peers, SwarmRequests, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::Request;
use skep_control::health::{AlertRequest, AlertSettings, SentAlerts};
use skep_http::Webhook;
use skep_types::condition::{ALERT_TEST_PATH, ALERTS_PATH, AlertUrls, CONDITIONS_PATH, Conditions};

const SENT_PATH: &str = "/skep/v1/alerts/sent";

pub(super) fn routes<B: Alerts + Peers + SwarmRequests>(router: &mut Router<B>) {
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get(CONDITIONS_PATH, list)
    });
    router.with_target(RouteTarget::Leader, |router| {
        router.post(ALERTS_PATH, configure);
        router.post(ALERT_TEST_PATH, test);
        router.post(SENT_PATH, adopt);
    });
}

async fn list<B: Alerts + Peers>(call: Call<B>) -> Result<Reply> {
    let with_counts = call.query.flag("counts");
    let mut conditions = if call.origin.is_node() {
        call.node.conditions(with_counts).await?
    } else {
        fetch_conditions(&call.node, with_counts).await?
    };
    if let Caller::Key { role, .. } = &call.caller {
        conditions.key_role = Some(*role);
    }
    Ok(response::json(&conditions))
}

/// Returns the leader's conditions, or this manager's if no leader answers.
///
/// # Errors
/// This node is no manager, and the leader does not answer or refuses it.
pub async fn fetch_conditions<B: Alerts + Peers>(
    node: &B,
    with_counts: bool,
) -> Result<Conditions> {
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

async fn configure<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let AlertUrls {
        webhook,
        heartbeat,
        name,
        default_name,
    } = call.json().await?;
    for (field, url) in [("Webhook", &webhook), ("Heartbeat", &heartbeat)] {
        if let Some(url) = url.as_ref().filter(|it| !it.is_empty()) {
            Webhook::parse(url).map_err(|e| Error::from(e).context(field))?;
        }
    }
    let has_name = read_state(&call.node, |view| {
        let settings = view.state().record::<AlertSettings>("");
        Ok(settings.is_some_and(|settings| !settings.name.is_empty()))
    });
    let has_name = has_name.await?;
    if let Some(name) = name.or(default_name.filter(|_| !has_name)) {
        let request = Request::Alerts(AlertRequest::Name(name));
        call.node.request(request).await?;
    }
    call.node
        .request(Request::Alerts(AlertRequest::Configure {
            webhook,
            heartbeat,
        }))
        .await?;
    Ok(response::no_content())
}

async fn test<B: Alerts + SwarmView>(call: Call<B>) -> Result<Reply> {
    read_state(&call.node, |_| Ok(())).await?;
    Ok(response::json(&call.node.test_alerts().await?))
}

async fn adopt<B: Alerts>(mut call: Call<B>) -> Result<Reply> {
    if !call.is_from_manager {
        return Err(Error::forbidden("only a manager hands alerts over"));
    }
    let sent = call.json().await?;
    call.node.adopt_alerts(sent).await?;
    Ok(response::no_content())
}

/// Has the leader store the alerts that this manager has sent.
///
/// # Errors
/// No other node leads the swarm, or the leader does not respond.
pub async fn hand_over_alerts<B: Peers>(node: &B, sent: &SentAlerts) -> Result<()> {
    let body = super::to_json(sent);
    let response = proxy::request_leader(node, hyper::Method::POST, SENT_PATH, Some(&body)).await?;
    response
        .map(drop)
        .ok_or_else(|| Error::unavailable("no other node is the leader"))
}
