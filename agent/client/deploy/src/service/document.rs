//! Edits a service spec as a typed value without losing the members that the type does not have.
//!
//! An update replaces the whole spec, and the daemon may be dockerd or a newer skep. So the client
//! sends back the JSON that it read, with only its own changes applied.

use serde_json::{Map, Value};
use skep_console::exit::{CliResult, Exit};
use skep_model::{RestartCondition, ServiceSpec};

/// A spec that is being edited. The default is the empty spec of a new service.
#[derive(Default)]
pub struct SpecDocument {
    pub spec: ServiceSpec,
    /// The JSON that the daemon sent.
    raw: Value,
    /// `raw`, decoded.
    original: ServiceSpec,
    /// A restart condition that `spec` cannot hold. The daemon decides whether it is valid.
    unknown_condition: Option<String>,
}

impl SpecDocument {
    pub fn decode(raw: Value) -> CliResult<Self> {
        let spec: ServiceSpec = skep_types::decode(raw.clone()).map_err(|error| {
            Exit::failure(format!("failed to decode the service's spec: {error}"))
        })?;
        Ok(Self {
            original: spec.clone(),
            spec,
            raw,
            unknown_condition: None,
        })
    }

    pub fn set_restart_condition(&mut self, name: &str) {
        let policy = &mut self.spec.task_template.restart_policy;
        let condition = serde_json::from_value::<RestartCondition>(name.into()).ok();
        policy.get_or_insert_default().condition = condition;
        self.unknown_condition = condition.is_none().then(|| name.to_owned());
    }

    /// Returns the body of the create or update request.
    pub fn to_json(&self) -> CliResult<Value> {
        let mut body = merge(&self.raw, &to_json(&self.original)?, to_json(&self.spec)?);
        if let Some(name) = &self.unknown_condition {
            body["TaskTemplate"]["RestartPolicy"]["Condition"] = name.as_str().into();
        }
        Ok(body)
    }
}

fn to_json(spec: &ServiceSpec) -> CliResult<Value> {
    serde_json::to_value(spec)
        .map_err(|error| Exit::failure(format!("failed to serialize a spec: {error}")))
}

/// Applies the difference between `before` and `after` to `raw`, which `before` was decoded from.
/// A list item that is unchanged keeps its raw form, even if it has moved.
fn merge(raw: &Value, before: &Value, after: Value) -> Value {
    match (before, after) {
        (_, after) if *before == after => raw.clone(),
        (Value::Object(old), Value::Object(new)) => {
            let mut members = raw.as_object().cloned().unwrap_or_default();
            members.retain(|name, _| new.contains_key(name) || !old.contains_key(name));
            for (name, member) in new {
                let member = merge(&raw[&name], &before[&name], member);
                members.insert(name, member);
            }
            members.retain(|_, member| !member.is_null());
            Value::Object(members)
        }
        (Value::Array(old), Value::Array(new)) => new
            .into_iter()
            .map(|item| match old.iter().position(|old| *old == item) {
                Some(index) => raw[index].clone(),
                None => without_unset(item),
            })
            .collect(),
        (_, after) => without_unset(after),
    }
}

/// Removes null members and empty lists, which Docker's client does not send either.
fn without_unset(value: Value) -> Value {
    let is_set =
        |member: &Value| !member.is_null() && !member.as_array().is_some_and(Vec::is_empty);
    match value {
        Value::Object(members) => {
            let members = members.into_iter().filter(|(_, member)| is_set(member));
            let members = members.map(|(name, member)| (name, without_unset(member)));
            Value::Object(members.collect::<Map<_, _>>())
        }
        Value::Array(items) => items.into_iter().map(without_unset).collect(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn stored() -> Value {
        json!({
            "Name": "web", "Future": 1, "Labels": {"a": "1", "b": ""},
            "TaskTemplate": {"ContainerSpec": {
                "Image": "web:1", "Init": true, "Future": 2,
                "Mounts": [{"Target": "/a"}, {"Target": "/b", "ClusterOptions": {}}],
            }},
        })
    }

    #[test]
    fn an_unchanged_spec_is_sent_as_it_was_read() {
        let document = SpecDocument::decode(stored()).unwrap();
        assert_eq!(document.to_json().unwrap(), stored());
    }

    #[test]
    fn unknown_members_survive_an_edit() {
        let mut document = SpecDocument::decode(stored()).unwrap();
        document.spec.labels.remove("a");
        document.spec.labels.insert("c".into(), String::new());
        let container = &mut document.spec.task_template.container_spec;
        container.image = "web:2".into();
        container.init = None;
        container.mounts.remove(0);
        assert_eq!(
            document.to_json().unwrap(),
            json!({
                "Name": "web", "Future": 1, "Labels": {"b": "", "c": ""},
                "TaskTemplate": {"ContainerSpec": {
                    "Image": "web:2", "Future": 2,
                    "Mounts": [{"Target": "/b", "ClusterOptions": {}}],
                }},
            })
        );
    }

    #[test]
    fn a_new_spec_has_only_what_was_set() {
        let mut document = SpecDocument::default();
        document.spec.mode.global = Some(Default::default());
        document.spec.task_template.container_spec.init = Some(false);
        document.set_restart_condition("sometimes");
        assert_eq!(
            document.to_json().unwrap(),
            json!({
                "Mode": {"Global": {}},
                "TaskTemplate": {
                    "ContainerSpec": {"Init": false},
                    "RestartPolicy": {"Condition": "sometimes"},
                },
            })
        );
    }
}
