//! Stores where alerts go, and which have been sent.

use super::*;
use skep_model::alerts::{AlertRequest, AlertSettings, Ledger};

/// The name begins each message, and must leave room for the cause on a phone's lock screen.
const NAME_BYTES_MAX: usize = 64;

pub(super) fn evaluate(state: &State, request: AlertRequest) -> Outcome {
    let mut settings = state.record::<AlertSettings>("").unwrap_or_default();
    let mut changes = Vec::new();
    match request {
        AlertRequest::Configure { webhook, heartbeat } => {
            if let Some(webhook) = webhook.filter(|it| *it != settings.webhook) {
                settings.webhook = webhook;
                settings.generation += 1;
                changes.extend(state.remove_record::<Ledger>(""));
            }
            settings.heartbeat = heartbeat.unwrap_or(settings.heartbeat);
            changes.extend(state.put_record("", &settings)?);
        }
        AlertRequest::Store(ledger) if ledger.generation == settings.generation => {
            changes.extend(state.put_record("", &ledger)?);
        }
        AlertRequest::Store(_) => {}
        AlertRequest::Name(name) => {
            if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
                return Err(ApiError::invalid(format!(
                    "invalid name for alerts: use one line of at most {NAME_BYTES_MAX} bytes"
                )));
            }
            settings.name = name;
            changes.extend(state.put_record("", &settings)?);
        }
    }
    let reply = RequestReply::Done;
    Ok(Accepted { changes, reply })
}
