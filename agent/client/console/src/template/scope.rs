//! Emulates the Go types that Docker's client passes to templates.

use super::functions;
use crate::time::Timestamp;
use skep_templates::golang::{Context, Missing, go_text, kind};
use skep_templates::json::Value;

/// The kind of data given to a template. It determines how missing and typed fields behave.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The Go type to name in the error for an unknown row field. `None` for documents.
    pub(super) row_type: Option<&'static str>,
    /// The data is a table's header row, which most functions leave unchanged.
    pub(super) headers: bool,
    /// Timestamps print as Go time values, as in swarm objects, instead of as strings.
    pub(super) typed_times: bool,
    /// The data is an event. Its attributes are free-form, so a missing one is not an error.
    pub(super) is_event: bool,
}

/// The key under which a row stores the labels for `.Label "x"`.
const LABELS_KEY: &str = "\0labels";

/// Fields that the API omits when empty but that exist in Docker's Go types. Reading one is not an
/// error.
const OPTIONAL_FIELDS: &[&str] = &[
    "Health",
    "Healthcheck",
    "UpdateStatus",
    "PreviousSpec",
    "JobStatus",
    "ManagerStatus",
    "ServiceStatus",
    "GraphDriver",
    "SizeRw",
    "SizeRootFs",
    "StopTimeout",
    "Labels",
    "Annotations",
    "Mounts",
    "Descriptor",
    "Manifests",
    "ImageManifestDescriptor",
    "ContainerStatus",
    "PortStatus",
    "Ports",
    "VirtualIPs",
    "Endpoint",
    "Limits",
    "Reservations",
    "RestartPolicy",
    "Placement",
    "Networks",
    "UpdateConfig",
    "RollbackConfig",
    "EndpointSpec",
    "LogDriver",
    "Env",
    "Args",
    "Command",
    "Groups",
    "Init",
    "Secrets",
    "Configs",
    "Sysctls",
    "Ulimits",
    "CapabilityAdd",
    "CapabilityDrop",
    "DNSConfig",
    "Replicated",
    "Global",
    "ReplicatedJob",
    "GlobalJob",
    "Status",
    "Options",
    "UsageData",
    "CreatedAt",
    "AuxAddress",
    "Peers",
    "Services",
    "Platforms",
    "Constraints",
    "Preferences",
    "OnBuild",
    "Shell",
    "StorageOpt",
    "Tmpfs",
    "ClusterVolume",
];

/// Like `OPTIONAL_FIELDS`, for fields that are strings, numbers and booleans in Docker's types.
const STRING_FIELDS: &[&str] = &[
    "StopSignal",
    "MacAddress",
    "Domainname",
    "Comment",
    "Author",
    "Parent",
    "Variant",
    "OsVersion",
    "Hostname",
    "Dir",
    "User",
    "Err",
    "Message",
    "Addr",
    "PublishMode",
    "NodeID",
    "GlobalIPv6Address",
    "Error",
    "IPRange",
    "Gateway",
];
const NUMBER_FIELDS: &[&str] = &[
    "Slot",
    "PublishedPort",
    "NanoCPUs",
    "MemoryBytes",
    "MaxReplicas",
    "Pid",
];
const BOOL_FIELDS: &[&str] = &["TTY", "Leader", "NetworkDisabled", "ArgsEscaped"];

/// Fields that print as an empty list when they are null.
const NULL_LISTS: &[&str] = &[
    "Cmd",
    "Entrypoint",
    "Env",
    "Binds",
    "CapAdd",
    "CapDrop",
    "Dns",
    "DnsOptions",
    "DnsSearch",
    "ExtraHosts",
    "GroupAdd",
    "Links",
    "SecurityOpt",
    "VolumesFrom",
    "Devices",
    "DeviceCgroupRules",
    "DeviceRequests",
    "Ulimits",
    "ExecIDs",
    "Args",
    "OnBuild",
    "Shell",
    "Aliases",
    "MaskedPaths",
    "ReadonlyPaths",
    "RepoTags",
    "RepoDigests",
    "Ports",
    "Config",
    "Mounts",
    "Peers",
    "VirtualIPs",
    "Groups",
    "Command",
    "Secrets",
    "Configs",
    "CapabilityAdd",
    "CapabilityDrop",
    "Constraints",
    "Preferences",
    "Platforms",
];

/// Fields that print as an empty map when they are null.
const NULL_MAPS: &[&str] = &[
    "Labels",
    "Options",
    "Volumes",
    "ExposedPorts",
    "PortBindings",
    "Sysctls",
    "Tmpfs",
    "StorageOpt",
    "DriverOpts",
    "Annotations",
    "Containers",
    "AuxAddress",
    "Services",
    "Status",
];

/// Fields of an event. The API omits them when they are empty.
const EVENT_FIELDS: &[&str] = &[
    "Status", "ID", "From", "Type", "Action", "Actor", "Scope", "Time", "TimeNano",
];

const TIME_FIELDS: &[&str] = &[
    "CreatedAt",
    "UpdatedAt",
    "Timestamp",
    "StartedAt",
    "CompletedAt",
    "Created",
];

impl Scope {
    /// Returns the scope for a JSON response from the daemon.
    pub fn document() -> Self {
        Self {
            row_type: None,
            headers: false,
            typed_times: false,
            is_event: false,
        }
    }

    /// Returns the scope for swarm objects and networks, whose timestamps are Go time values.
    pub fn typed_document() -> Self {
        Self {
            typed_times: true,
            ..Self::document()
        }
    }

    /// Returns the scope for one row of a listing.
    pub fn row(row_type: &'static str) -> Self {
        Self {
            row_type: Some(row_type),
            ..Self::document()
        }
    }

    /// Returns the scope for an event.
    pub fn event() -> Self {
        Self {
            is_event: true,
            ..Self::document()
        }
    }

    pub fn header() -> Self {
        Self {
            headers: true,
            ..Self::document()
        }
    }
}

/// Returns the Go zero value of a field that the API omitted, or `None` for an unknown field.
fn zero_value(name: &str) -> Option<Value> {
    if STRING_FIELDS.contains(&name) {
        Some("".into())
    } else if NUMBER_FIELDS.contains(&name) {
        Some(0_i64.into())
    } else if BOOL_FIELDS.contains(&name) {
        Some(false.into())
    } else {
        OPTIONAL_FIELDS.contains(&name).then_some(Value::Null)
    }
}

impl Context for Scope {
    fn field<'v>(&self, parent: &'v Value, name: &str) -> Option<&'v Value> {
        parent.get_as_go(name)
    }

    fn absent(&self, missing: &Missing<'_>) -> Result<Value, String> {
        let name = missing.name;
        if self.headers {
            return Ok(Value::Null);
        }
        if self.is_event {
            let is_field = EVENT_FIELDS
                .iter()
                .any(|field| field.eq_ignore_ascii_case(name));
            return match missing.is_root && !is_field {
                true => Err(format!(
                    "can't evaluate field {name} in type *events.Message"
                )),
                false if is_field => Ok("".into()),
                false => Ok(Value::Null),
            };
        }
        if let Some(row_type) = self.row_type {
            return Err(format!("can't evaluate field {name} in type *{row_type}"));
        }
        match missing.of {
            Value::Map(_) => {
                zero_value(name).ok_or_else(|| format!("map has no entry for key {name:?}"))
            }
            Value::Null => Err(format!("nil pointer evaluating interface {{}}.{name}")),
            other => {
                let kind = kind(other);
                Err(format!("can't evaluate field {name} in type {kind}"))
            }
        }
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Option<Result<Value, String>> {
        let first = arguments.first();
        if self.headers && functions::preserves_headers(name) {
            return Some(Ok(first.cloned().unwrap_or_default()));
        }
        if name == "json"
            && self.row_type.is_some()
            && let Some(row @ Value::Map(_)) = first
        {
            return Some(Ok(functions::row_json(row).into()));
        }
        functions::call(name, arguments)
    }

    fn label(&self, data: &Value, key: &str) -> Option<Value> {
        if self.headers {
            let last = key.rsplit('.').next().unwrap_or(key);
            return Some(last.replace(['-', '_'], " ").into());
        }
        let labels = data.get(LABELS_KEY);
        let label = labels.and_then(|labels| labels.get(key)).cloned();
        Some(label.unwrap_or_else(|| "".into()))
    }

    /// Formats a field's value. The Go type of a null value is inferred from the field's name.
    fn shown(&self, field: &str, value: &Value) -> String {
        match value {
            Value::Null if self.headers || self.is_event => "<no value>".to_owned(),
            Value::Null if NULL_LISTS.contains(&field) => "[]".to_owned(),
            Value::Null if NULL_MAPS.contains(&field) => "map[]".to_owned(),
            Value::String(text) if self.typed_times && TIME_FIELDS.contains(&field) => {
                Timestamp::parse(text).map_or_else(|| text.clone(), Timestamp::format_go_utc)
            }
            value => go_text(value),
        }
    }
}
