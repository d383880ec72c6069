//! The body of a webhook request: version 4 of the JSON that Alertmanager sends.

use super::*;
use crate::model::alerts::Alert;
use serde_json::{Value, json};

/// Alerts that all fire, or are all resolved.
#[derive(Clone, Debug)]
pub struct Message {
    pub(super) swarm: String,
    pub(super) generation: u64,
    pub(super) is_firing: bool,
    pub(super) alerts: Vec<Alert>,
    pub(super) truncated: usize,
}

impl Message {
    /// Returns a test alert that fires, and its end.
    pub fn test(swarm: &str, wall: WallTime) -> [Self; 2] {
        let object = Object::new(ObjectType::Swarm, swarm, "swarm");
        let finding = object.warning(
            Kind::Test,
            "this is a test of the webhook".into(),
            "nothing needs to be done".into(),
        );
        let alert = Alert {
            condition: finding.condition,
            starts_at: wall,
            ends_at: Some(wall),
            is_sent: false,
        };
        [true, false].map(|is_firing| Self {
            swarm: swarm.to_owned(),
            generation: 0,
            is_firing,
            alerts: vec![alert.clone()],
            truncated: 0,
        })
    }

    pub fn to_json(&self) -> Value {
        let status = if self.is_firing { "firing" } else { "resolved" };
        let alerts = Vec::from_iter(self.alerts.iter().map(|alert| {
            let it = &alert.condition;
            json!({
                "status": status,
                "labels": {
                    "alertname": it.kind,
                    "severity": it.severity,
                    "instance": it.object_name,
                    "type": it.object_type,
                    "swarm": self.swarm,
                },
                "annotations": {"summary": it.summary, "description": it.remedy},
                "startsAt": alert.starts_at,
                "endsAt": alert.ends_at.filter(|_| !self.is_firing).unwrap_or_default(),
                "generatorURL": "",
                "fingerprint": fingerprint(&format!("{} {} {}", self.swarm, it.kind, it.object_id)),
            })
        }));
        let common = |field: &str| {
            let mut pairs = alerts
                .first()
                .and_then(|it| it[field].as_object().cloned())
                .unwrap_or_default();
            pairs.retain(|key, value| alerts.iter().all(|it| it[field][key] == *value));
            pairs
        };
        json!({
            "version": "4",
            "groupKey": format!("{{}}:{{swarm={:?}}}", self.swarm),
            "truncatedAlerts": self.truncated,
            "status": status,
            "receiver": "skep",
            "groupLabels": {"swarm": self.swarm},
            "commonLabels": common("labels"),
            "commonAnnotations": common("annotations"),
            "externalURL": "",
            "alerts": alerts,
        })
    }
}

/// FNV-1a in hexadecimal, as in Alertmanager.
fn fingerprint(text: &str) -> String {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    format!("{hash:016x}")
}
