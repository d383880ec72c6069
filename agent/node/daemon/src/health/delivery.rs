//! Calls the webhook and the heartbeat URL.

use super::*;
use skep_base::error::Error;
use skep_base::threads::unblock;
use skep_control::health::{Message, Role};
use skep_http::{Verdict, Webhook};
use skep_types::condition::Receiver;
use std::time::Instant;

/// Timeout of one request. `alert test` makes three before a forwarded request times out.
const TIMEOUT: Duration = Duration::from_secs(9);
/// Timeout of a probe of the webhook's server, which ends before the next assessment.
const PROBE_TIMEOUT: Duration = Duration::from_millis(INTERVAL_MS - 1_000);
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
    /// The receiver's reason for its last refusal, which a later success does not undo.
    refusal: Mutex<Option<String>>,
}

/// A request that was not accepted.
struct Failure {
    message: String,
    is_refusal: bool,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::internal(failure.message)
    }
}

impl LastCall {
    fn to(&self, url: &str) -> Option<Attempt> {
        lock(&self.attempt).clone().filter(|it| it.url == url)
    }

    /// `has_refused` says that an alert still waits which the receiver has refused.
    pub(super) fn describe(&self, url: &str, has_refused: bool) -> Option<Receiver> {
        let refusal = lock(&self.refusal).clone().filter(|_| has_refused);
        Some(Receiver {
            origin: Webhook::parse(url).ok()?.origin(),
            error: self.to(url).and_then(|it| it.error).or(refusal),
        })
    }

    /// Sends a message, or a heartbeat. Returns a line about the outcome either way.
    async fn call(&self, url: &str, message: Option<&Message>) -> Result<String, Failure> {
        let hook = Webhook::parse(url).map_err(|error| Failure {
            message: error.to_string(),
            is_refusal: false,
        })?;
        let began = Instant::now();
        let name = format!(
            "the {} at {}",
            message.map_or("heartbeat", |_| "webhook"),
            hook.origin()
        );
        let body = message.map(|it| it.to_json().to_string());
        let verdict = unblock(move || match body {
            Some(body) => hook.post_alert(body, TIMEOUT),
            None => hook.call(None, TIMEOUT).map(|()| Verdict::Accepted),
        });
        let (error, is_refusal) = match verdict.await {
            Ok(Verdict::Accepted) => (None, false),
            Ok(Verdict::Refused(reason)) => (Some(reason), true),
            Ok(Verdict::Busy(reason)) => (Some(reason), false),
            Err(error) => (Some(error.to_string()), false),
        };
        if is_refusal {
            lock(&self.refusal).clone_from(&error);
        }
        let before = lock(&self.attempt).replace(Attempt {
            url: url.to_owned(),
            began,
            error: error.clone(),
        });
        let Some(error) = error else {
            return Ok(format!("{name} accepted the request"));
        };
        let message = format!("{name} failed: {error}");
        if before.is_none_or(|it| it.error.is_none()) {
            log::warn!("{message}");
        }
        Err(Failure {
            message,
            is_refusal,
        })
    }
}

/// Tries whether the webhook's server answers, if this manager may be the one that is cut off.
pub(super) async fn probe(health: Arc<Health>) {
    let notifier = &health.notifier;
    let url = {
        let notifier = lock(notifier);
        notifier
            .wants_probe()
            .then(|| notifier.settings().webhook.clone())
    };
    if let Some(Ok(hook)) = url.as_deref().map(Webhook::parse) {
        let has_answered = unblock(move || hook.probe(PROBE_TIMEOUT)).await;
        lock(notifier).on_probe(clock::monotonic(), has_answered);
    }
}

pub(super) async fn send_alerts(health: Arc<Health>) {
    let next = || {
        let notifier = lock(&health.notifier);
        Some((
            notifier.next_message(clock::monotonic())?,
            notifier.settings().webhook.clone(),
        ))
    };
    while let Some((message, url)) = next() {
        let outcome = health.webhook.call(&url, Some(&message)).await;
        let now = clock::monotonic();
        match outcome {
            Err(failure) if failure.is_refusal => lock(&health.notifier).on_refusal(now, &message),
            outcome => lock(&health.notifier).on_outcome(now, &message, outcome.is_ok()),
        }
        // At once, so that a manager that dies now causes no repetition, and no alert without an end.
        let is_leader = lock(&health.notifier).role() == Role::Leader;
        if is_leader {
            clock::with_timeout(TIMEOUT, save(health.clone())).await
        } else {
            clock::with_timeout(TIMEOUT, handover::keep(&health, false)).await
        };
    }
}

pub(super) async fn send_heartbeat(health: Arc<Health>) {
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

pub(crate) async fn test(health: &Health) -> Result<Vec<String>> {
    let read = health.engine.view(|view| {
        Some((
            view.state().record::<AlertSettings>("")?,
            view.cluster_id()?.clone(),
        ))
    });
    let (settings, swarm) = read.await.unwrap_or_default();
    let mut lines = Vec::new();
    let [firing, resolved] =
        Message::test(swarm.as_str(), skep_executor::now()).map(|it| it.named(&settings.name));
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
    if lines.is_empty() {
        Err(Error::invalid(
            "the swarm has no webhook: set one with `skep swarm update --alert-webhook URL`",
        ))
    } else {
        Ok(lines)
    }
}
