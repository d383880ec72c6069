//! Omits empty JSON members the way Go's encoder does.

use serde_json::Value;
use skep_types::is_empty;

/// Members that Go keeps when they are zero, because they have no `omitempty` or are pointers. An
/// unset pointer is null here.
const KEPT_WHEN_ZERO: &[&str] = &[
    "ForceUpdate",
    "Parallelism",
    "MaxFailureRatio",
    "Hard",
    "Soft",
    "UID",
    "GID",
    "NoNewPrivileges",
    "Replicas",
    "MaxAttempts",
    "Delay",
    "Window",
    "StopGracePeriod",
    "Init",
    "TotalCompletions",
    "MaxConcurrent",
    "SwapBytes",
    "MemorySwappiness",
];
/// Map members, which are omitted when empty. For other members, `{}` is meaningful (`Global`,
/// `Limits`).
const MAP_FIELDS: &[&str] = &[
    "Labels",
    "Options",
    "DriverOpts",
    "Sysctls",
    "AuxiliaryAddresses",
    "Annotations",
];

/// Recursively removes empty members, as Go's `omitempty` does in specs. The entries of a map
/// are data, not members, so they are all kept.
pub(crate) fn without_empty(value: Value) -> Value {
    match value {
        Value::Object(members) => Value::Object(
            members
                .into_iter()
                .map(|(name, member)| {
                    if is_map(&name, &member) {
                        (name, member)
                    } else {
                        (name, without_empty(member))
                    }
                })
                .filter(|(name, member)| is_kept(name, member))
                .collect(),
        ),
        Value::Array(list) => Value::Array(list.into_iter().map(without_empty).collect()),
        other => other,
    }
}

/// The name alone does not tell: `Options` is a list in `DNSConfig`.
fn is_map(name: &str, member: &Value) -> bool {
    member.is_object() && MAP_FIELDS.contains(&name)
}

fn is_kept(name: &str, member: &Value) -> bool {
    match member {
        Value::Object(members) => !members.is_empty() || !is_map(name, member),
        Value::Null => false,
        other => !is_empty(other) || KEPT_WHEN_ZERO.contains(&name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn removes_empty_members_unless_they_are_meaningful() {
        let spec = json!({
            "Mode": {"Global": {}, "Replicated": null},
            "TaskTemplate": {"ForceUpdate": 0, "Runtime": "", "Resources": {"Limits": {"NanoCPUs": 0}}},
            "Labels": {},
            "EndpointSpec": {"Mode": "", "Ports": []},
        });
        assert_eq!(
            without_empty(spec),
            json!({
                "Mode": {"Global": {}},
                "TaskTemplate": {"ForceUpdate": 0, "Resources": {"Limits": {}}},
                "EndpointSpec": {},
            })
        );
    }

    #[test]
    fn map_entries_with_an_empty_value_are_kept() {
        for name in MAP_FIELDS {
            let spec = json!({"Outer": [{*name: {"a": ""}}]});
            assert_eq!(without_empty(spec.clone()), spec);
        }
    }
}
