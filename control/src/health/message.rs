//! The body of a webhook request: version 4 of the JSON that Alertmanager sends, with the same news
//! as plain text in the fields that Slack, Telegram and Discord read.
//!
//! Invariant: a message fits the smallest limit of those receivers and of ntfy.

use super::*;
use serde_json::{Value, json};
use skep_model::alerts::Alert;

/// ntfy takes a larger body for an attachment.
const BODY_BYTES_MAX: usize = 4_096;
/// Discord's limit, which counts characters.
const TEXT_BYTES_MAX: usize = 2_000;
/// The lengths to which a message's texts are cut, until it fits. The first cuts nothing.
const FIELD_BYTES: [usize; 5] = [usize::MAX, 500, 350, 200, 80];

/// Alerts of one kind that all fire, or are all resolved.
#[derive(Clone, Debug)]
pub struct Message {
    pub(super) swarm: String,
    /// The fleet's name. It may be empty.
    pub(super) name: String,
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
            ..Alert::default()
        };
        [true, false].map(|is_firing| Self {
            swarm: swarm.to_owned(),
            name: String::new(),
            generation: 0,
            is_firing,
            alerts: vec![alert.clone()],
            truncated: 0,
        })
    }

    /// Returns news of the sites that `name` stands for. `seconds` is the Unix time.
    pub fn of_sites(name: &str, conditions: &[Condition], is_firing: bool, seconds: i64) -> Self {
        let wall = WallTime(seconds.saturating_mul(skep_model::SECOND));
        let alert = |condition: &Condition| Alert {
            condition: condition.clone(),
            starts_at: wall,
            ends_at: Some(wall),
            ..Alert::default()
        };
        Self {
            swarm: name.to_owned(),
            name: name.to_owned(),
            generation: 0,
            is_firing,
            alerts: conditions.iter().map(alert).collect(),
            truncated: 0,
        }
    }

    /// Sets the fleet's name.
    pub fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    pub fn to_json(&self) -> Value {
        let mut json = Value::Null;
        for field_bytes in FIELD_BYTES {
            json = self.json_with(field_bytes);
            if fits(&json) {
                break;
            }
        }
        json
    }

    /// Returns true if no text needs to be cut.
    pub(super) fn fits_whole(&self) -> bool {
        fits(&self.json_with(usize::MAX))
    }

    fn fleet(&self) -> String {
        match self.name.as_str() {
            "" => format!("swarm {}", self.swarm),
            name => name.to_owned(),
        }
    }

    fn json_with(&self, field_bytes: usize) -> Value {
        let status = if self.is_firing { "firing" } else { "resolved" };
        let fleet = self.fleet();
        let mut lines = Vec::new();
        let mut alerts = Vec::new();
        for alert in &self.alerts {
            let condition = &alert.condition;
            let mut summary = cut(&condition.summary, field_bytes);
            let remedy = cut(&condition.remedy, field_bytes);
            if self.is_firing && !alert.effects.is_empty() {
                summary += &format!(". Affected: {}", cut(&alert.effects, field_bytes));
            }
            lines.push(if self.is_firing {
                format!(
                    "{fleet}: {summary} ({})\nWhat to do: {remedy}",
                    condition.severity.as_str()
                )
            } else {
                format!("{fleet}, resolved: {summary}")
            });
            let mut labels = json!({
                "alertname": condition.kind,
                "severity": condition.severity,
                "instance": cut(&condition.object_name, field_bytes),
                "type": condition.object_type,
                "swarm": self.swarm,
            });
            if !self.name.is_empty() {
                labels["fleet"] = json!(self.name);
            }
            let identity = format!("{} {} {}", self.swarm, condition.kind, condition.object_id);
            alerts.push(json!({
                "status": status,
                "labels": labels,
                "annotations": {"summary": summary, "description": remedy},
                "startsAt": alert.starts_at,
                "endsAt": alert.ends_at.filter(|_| !self.is_firing).unwrap_or_default(),
                "generatorURL": "",
                "fingerprint": fingerprint(&identity),
            }));
        }
        let common = |field: &str| {
            let mut pairs = alerts
                .first()
                .and_then(|it| it[field].as_object().cloned())
                .unwrap_or_default();
            pairs.retain(|key, value| alerts.iter().all(|it| it[field][key] == *value));
            pairs
        };
        let text = without_markup(&lines.join("\n\n"));
        json!({
            "text": text,
            "content": text,
            "mrkdwn": false,
            "allowed_mentions": {"parse": []},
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

fn fits(json: &Value) -> bool {
    let text = json["text"].as_str().unwrap_or_default();
    text.len() <= TEXT_BYTES_MAX && json.to_string().len() <= BODY_BYTES_MAX
}

fn cut(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        text.to_owned()
    } else {
        format!("{}…", &text[..text.floor_char_boundary(bytes_max)])
    }
}

/// A summary quotes names and errors that others chose. Slack reads `<…>` as a mention or a link,
/// and Discord `[…](…)`. Their escapes would show in the other receivers, which get the same text.
fn without_markup(text: &str) -> String {
    text.replace('<', "‹")
        .replace('>', "›")
        .replace("](", "] (")
}

/// FNV-1a in hexadecimal, as in Alertmanager.
fn fingerprint(text: &str) -> String {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    format!("{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_alert_fits_every_receiver_and_has_no_markup() {
        for letters in ["a", "\"", "é", "<!channel>", "[a](b)", "\u{1f41d}"] {
            let long = letters.repeat(2_000);
            let object = Object::new(ObjectType::Service, "id", &long);
            let finding = object.critical(Kind::CrashLoop, long.clone(), long.clone());
            for mut message in Message::test(&"s".repeat(25), WallTime(1)) {
                message.name = "\"".repeat(64);
                message.alerts[0].condition = finding.condition.clone();
                message.alerts[0].effects = long.clone();
                let json = message.to_json();
                let text = json["text"].as_str().unwrap();
                assert!(fits(&json), "{json}");
                assert!(!text.contains('<') && !text.contains("]("), "{text}");
            }
        }
    }
}
