//! Stores where alerts go, and which have been sent.

use super::*;
use crate::model::alerts::{AlertRequest, AlertSettings, Ledger};

pub(super) fn evaluate(state: &State, request: AlertRequest) -> Outcome<AnyReply> {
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
    }
    let reply = RequestReply::Done.into();
    Ok(Accepted { changes, reply })
}
