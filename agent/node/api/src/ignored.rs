//! Warns of the fields of Docker's API that skep accepts and cannot apply.

use serde_json::Value;

const WINDOWS: &str = "it is for Windows";
const NO_LABELS: &str = "skep does not apply SELinux or AppArmor labels";
const KERNEL_MEMORY: &str = "Linux no longer limits kernel memory separately: use Memory";
const CGROUP_V1: &str = "cgroup v2 has no such setting";

/// A field's path and the reason it is ignored. `*` stands for each element of a list.
type IgnoredField = (&'static str, &'static str);

const CONTAINER_FIELDS: &[IgnoredField] = &[
    ("HostConfig.Cgroup", "use CgroupParent"),
    ("HostConfig.Capabilities", "use CapAdd and CapDrop"),
    ("HostConfig.KernelMemory", KERNEL_MEMORY),
    ("HostConfig.KernelMemoryTCP", KERNEL_MEMORY),
    ("HostConfig.CpuCount", WINDOWS),
    ("HostConfig.CpuPercent", WINDOWS),
    ("HostConfig.IOMaximumIOps", WINDOWS),
    ("HostConfig.IOMaximumBandwidth", WINDOWS),
    (
        "HostConfig.Annotations",
        "skep's runtime reads no annotations",
    ),
    (
        "HostConfig.Mounts.*.ClusterOptions",
        "skep has no cluster volumes",
    ),
];

const CGROUP_V1_FIELDS: &[IgnoredField] = &[
    ("HostConfig.MemorySwappiness", CGROUP_V1),
    ("HostConfig.OomKillDisable", CGROUP_V1),
];

/// Paths are relative to `TaskTemplate.ContainerSpec`.
const SERVICE_FIELDS: &[IgnoredField] = &[
    ("Privileges.SELinuxContext.User", NO_LABELS),
    ("Privileges.SELinuxContext.Role", NO_LABELS),
    ("Privileges.SELinuxContext.Type", NO_LABELS),
    ("Privileges.SELinuxContext.Level", NO_LABELS),
    ("Privileges.AppArmor.Mode", NO_LABELS),
    ("Privileges.CredentialSpec", WINDOWS),
    ("Configs.*.Runtime", WINDOWS),
    ("Isolation", WINDOWS),
    ("Mounts.*.ClusterOptions", "skep has no cluster volumes"),
];

pub(crate) fn container_warnings(body: &Value, cgroup_version: u8) -> Vec<String> {
    let more = if cgroup_version >= 2 {
        CGROUP_V1_FIELDS
    } else {
        &[]
    };
    [warnings(body, CONTAINER_FIELDS), warnings(body, more)].concat()
}

pub(crate) fn service_warnings(body: &Value) -> Vec<String> {
    warnings(&body["TaskTemplate"]["ContainerSpec"], SERVICE_FIELDS)
}

fn warnings(body: &Value, fields: &[IgnoredField]) -> Vec<String> {
    let set = fields.iter().filter(|(path, _)| is_set(body, path));
    set.map(|(path, reason)| format!("{} is ignored: {reason}", path.replace(".*", "")))
        .collect()
}

/// Returns whether the field differs from the value that clients send by default.
fn is_set(value: &Value, path: &str) -> bool {
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    match (first, value) {
        ("*", Value::Array(items)) => items.iter().any(|item| is_set(item, rest)),
        // `Runtime` is a marker object without members.
        ("Runtime", _) => value[first].is_object(),
        ("", Value::Null) => false,
        ("", Value::Bool(flag)) => *flag,
        ("", Value::Number(number)) => number.as_f64().is_some_and(|number| number > 0.0),
        ("", Value::String(text)) => !["", "default", "disabled"].contains(&text.as_str()),
        ("", Value::Array(items)) => !items.is_empty(),
        ("", Value::Object(members)) => members.values().any(|member| is_set(member, "")),
        (name, _) => is_set(&value[name], rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn warns_only_about_fields_that_are_set() {
        let body = json!({"HostConfig": {"CpuCount": 0, "KernelMemory": 1, "OomKillDisable": true,
            "MemorySwappiness": -1, "Mounts": [{}, {"ClusterOptions": {"A": "b"}}]}});
        let names = |version| -> Vec<String> {
            let warnings = container_warnings(&body, version).into_iter();
            warnings
                .map(|text| text.split(' ').next().unwrap().replace("HostConfig.", ""))
                .collect()
        };
        assert_eq!(names(1), ["KernelMemory", "Mounts.ClusterOptions"]);
        assert_eq!(names(2)[2..], ["OomKillDisable"]);
    }
}
