//! Calls the webhook and the heartbeat URL.

use super::*;
use skep_base::error::Error;
use skep_base::threads::unblock;
use skep_control::health::{Message, Role};
use skep_http::Webhook;
use skep_types::condition::Receiver;
use std::time::Instant;

/// Timeout of one request. `alert test` makes three before a forwarded request times out.
const TIMEOUT: Duration = Duration::from_secs(9);
/// The time from one heartbeat to the next, less half an interval of the assessment.
const HEARTBEAT_PAUSE: Duration = Duration::from_millis(60_000 - INTERVAL_MS / 2);
/// The same after a failure.
const HEARTBEAT_RETRY: Duration = Duration::from_millis(15_000 - INTERVAL_MS / 2);

#[derive(Clone)]
struct Attempt {
    url: String,
    began: Instant,
    error: Option<String>,
}

/// The last request to the webhook, or to the heartbeat URL.
#[derive(Default)]
pub(super) struct LastCall {
    attempt: Mutex<Option<Attempt>>,
}

impl LastCall {
    fn to(&self, url: &str) -> Option<Attempt> {
        lock(&self.attempt).clone().filter(|it| it.url == url)
    }

    pub(super) fn describe(&self, url: &str) -> Option<Receiver> {
        Some(Receiver {
            origin: Webhook::parse(url).ok()?.origin(),
            error: self.to(url).and_then(|it| it.error),
        })
    }

    /// Sends a message, or a heartbeat. Returns a line about the outcome either way.
    async fn call(&self, url: &str, message: Option<&Message>) -> Result<String> {
        let hook = Webhook::parse(url)?;
        let began = Instant::now();
        let name = format!(
            "the {} at {}",
            message.map_or("heartbeat", |_| "webhook"),
            hook.origin()
        );
        let body = message.map(|it| it.to_json().to_string());
        let error = unblock(move || hook.call(body, TIMEOUT))
            .await
            .err()
            .map(|e| e.to_string());
        let before = lock(&self.attempt).replace(Attempt {
            url: url.to_owned(),
            began,
            error: error.clone(),
        });
        let Some(error) = error else {
            return Ok(format!("{name} accepted the request"));
        };
        if before.is_none_or(|it| it.error.is_none()) {
            log::warn!("{name} failed: {error}");
        }
        Err(Error::internal(format!("{name} failed: {error}")))
    }
}

pub(super) async fn send_alerts(node: Node) {
    let health = &node.subsystems.health;
    let next = || {
        let notifier = lock(&health.notifier);
        Some((
            notifier.next_message(clock::monotonic())?,
            notifier.settings().webhook.clone(),
        ))
    };
    while let Some((message, url)) = next() {
        let is_accepted = health.webhook.call(&url, Some(&message)).await.is_ok();
        lock(&health.notifier).on_outcome(clock::monotonic(), &message, is_accepted);
        // At once, so that a leader that dies now causes no repetition.
        clock::with_timeout(TIMEOUT, save(node.clone())).await;
    }
}

pub(super) async fn send_heartbeat(node: Node) {
    let health = &node.subsystems.health;
    let (role, url) = {
        let notifier = lock(&health.notifier);
        (notifier.role(), notifier.settings().heartbeat.clone())
    };
    let is_due = |last: Attempt| {
        last.began.elapsed() >= last.error.map_or(HEARTBEAT_PAUSE, |_| HEARTBEAT_RETRY)
    };
    if role == Role::Leader && !url.is_empty() && health.heartbeat.to(&url).is_none_or(is_due) {
        // `call` logs a failure, and keeps it for `doctor`.
        let _ = health.heartbeat.call(&url, None).await;
    }
}

pub(crate) async fn test(node: &Node) -> Result<Vec<String>> {
    let read = node.subsystems.engine.view(|view| {
        Some((
            view.state().record::<AlertSettings>("")?,
            view.cluster_id()?.clone(),
        ))
    });
    let (settings, swarm) = read.await.unwrap_or_default();
    let health = &node.subsystems.health;
    let mut lines = Vec::new();
    let [firing, resolved] = Message::test(swarm.as_str(), skep_executor::now());
    if !settings.webhook.is_empty() {
        health
            .webhook
            .call(&settings.webhook, Some(&firing))
            .await?;
        lines.push(
            health
                .webhook
                .call(&settings.webhook, Some(&resolved))
                .await?,
        );
    }
    if !settings.heartbeat.is_empty() {
        lines.push(health.heartbeat.call(&settings.heartbeat, None).await?);
    }
    match lines.is_empty() {
        true => Err(Error::invalid(
            "the swarm has no webhook: set one with `skep swarm update --alert-webhook URL`",
        )),
        false => Ok(lines),
    }
}
