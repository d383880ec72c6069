//! Translates Compose keys that stack files lack. Keys with an equivalent are moved there, keys
//! without effect are reported, and keys that cannot safely be ignored are rejected.

use super::extensions;
use super::node::{Entry, Merge, Node, Value};
use super::part::{Dropped, unknown};
use super::problem::Problem;
use super::security;
use std::collections::BTreeSet;

/// Options that a swarm does not support. A deployment lists them in one warning, as Docker's
/// client does.
const UNSUPPORTED: &[&str] = &[
    "build",
    "cgroupns_mode",
    "cgroup_parent",
    "domainname",
    "external_links",
    "ipc",
    "links",
    "mac_address",
    "network_mode",
    "pid",
    "restart",
    "userns_mode",
];

/// Unsupported options that do work with the value `host`, which shares the node's namespace.
const SHARED: &[&str] = &["ipc", "network_mode", "pid"];

/// Options that have no effect and are not needed, each with its explanation.
const DEPRECATED: &[(&str, &str)] = &[
    (
        "container_name",
        "Setting the container name is not supported.",
    ),
    (
        "expose",
        "Exposing ports is unnecessary - services on the same network can access each other's containers on any port.",
    ),
];

/// Keys that are rejected because ignoring them would deploy a different service, each with a
/// suggested replacement.
const FORBIDDEN: &[(&str, &str)] = &[
    (
        "volume_driver",
        "define the volume under the top-level volumes, and its driver there",
    ),
    (
        "volumes_from",
        "define the volume under the top-level volumes, and name it in both services",
    ),
    ("cpu_quota", "set deploy.resources.limits.cpus"),
    ("cpu_shares", "set deploy.resources"),
    ("cpuset", "set deploy.resources"),
    ("memswap_limit", "set deploy.resources.limits.memory"),
];

/// Service-level keys of Compose and of file format 2, each with its equivalent under `deploy`.
const MOVED: &[(&str, &[&str])] = &[
    ("cpus", &["deploy", "resources", "limits", "cpus"]),
    ("mem_limit", &["deploy", "resources", "limits", "memory"]),
    ("pids_limit", &["deploy", "resources", "limits", "pids"]),
    (
        "mem_reservation",
        &["deploy", "resources", "reservations", "memory"],
    ),
    ("scale", &["deploy", "replicas"]),
];

/// Options of services that are in a stack's files, but have no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ineffective {
    /// Compose keys that stack files lack. They are omitted when the stack is printed.
    pub dropped: BTreeSet<String>,
    pub unsupported: BTreeSet<&'static str>,
    /// Deprecated keys, each with the reason why it is not needed.
    pub deprecated: BTreeSet<(&'static str, &'static str)>,
}

/// Rewrites one service into stack file syntax and records ineffective options in `found`.
pub(super) fn translate(
    service: &mut Node,
    asked: extensions::Asked,
    found: &mut Ineffective,
) -> Result<(), Problem> {
    let Value::Map(entries) = &mut service.value else {
        return Ok(());
    };
    let has_networks = entries.iter().any(|entry| entry.key == "networks");
    let stated = entries.iter();
    for entry in stated.filter(|entry| entry.node.merge != Merge::Neither) {
        let is = |word: &&str| entry.key == *word;
        let is_shared = SHARED.iter().any(is)
            && matches!(&entry.node.value, Value::Text(mode) if mode == "host")
            && !(has_networks && entry.key == "network_mode");
        if !is_shared {
            let unsupported = UNSUPPORTED.iter().filter(|word| is(word));
            found.unsupported.extend(unsupported);
        }
        found
            .deprecated
            .extend(DEPRECATED.iter().filter(|(word, _)| is(word)));
        if entry.key == "security_opt" && !security::is_heeded(&entry.node) {
            found.unsupported.insert("security_opt");
        }
        if let Some((word, instead)) = FORBIDDEN.iter().find(|(word, _)| is(word)) {
            let what = format!("{word} is not supported in a stack: {instead}");
            return Err(Problem::new(entry.place, what));
        }
    }
    for devices in entries.iter_mut().filter(|entry| entry.key == "devices") {
        if let Value::List(items) = &mut devices.node.value {
            shorten(items, &mut found.dropped).map_err(|problem| problem.within("devices"))?;
        }
    }
    // The short form of `build` is its context.
    for build in entries.iter_mut().filter(|entry| entry.key == "build") {
        if let Value::Text(context) = &build.node.value {
            build.node.value = Value::map([("context", Value::text(context))]);
        }
    }
    for (word, path) in MOVED {
        if let Some(at) = entries.iter().position(|entry| entry.key == *word) {
            let moved = entries.remove(at);
            put(entries, path, moved);
        }
    }
    extensions::translate(entries, asked, &mut found.dropped)
}

/// Converts devices from the long form to the short form, `SOURCE:TARGET:PERMISSIONS`.
fn shorten(devices: &mut [Node], dropped: &mut Dropped) -> Result<(), Problem> {
    const WORDS: &[&str] = &["source", "target", "permissions"];
    for (number, device) in devices.iter_mut().enumerate() {
        let Value::Map(entries) = &device.value else {
            continue;
        };
        let mut parts = [""; 3];
        for entry in entries {
            let within = |problem: Problem| problem.within(number.to_string());
            match WORDS.iter().position(|word| *word == entry.key) {
                Some(at) => parts[at] = entry.node.text().map_err(within)?,
                None => unknown(entry, WORDS, &[], dropped).map_err(within)?,
            }
        }
        let short = match parts {
            [source, "", ""] => source.to_owned(),
            [source, target, ""] => format!("{source}:{target}"),
            [source, "", permissions] => format!("{source}:{source}:{permissions}"),
            [source, target, permissions] => format!("{source}:{target}:{permissions}"),
        };
        device.value = Value::Text(short);
    }
    Ok(())
}

/// Inserts the value at `path`, unless a value is already there.
pub(super) fn put(entries: &mut Vec<Entry>, path: &[&str], moved: Entry) {
    let [first, rest @ ..] = path else {
        return;
    };
    let at = entries.iter().position(|entry| entry.key == *first);
    let Some(at) = at else {
        let mut node = moved.node.clone();
        if !rest.is_empty() {
            let mut inner = Vec::new();
            put(&mut inner, rest, moved.clone());
            node = Node {
                place: node.place,
                value: Value::Map(inner),
                ..Node::default()
            };
        }
        entries.push(Entry {
            key: (*first).to_owned(),
            place: moved.place,
            node,
        });
        return;
    };
    let there = &mut entries[at].node.value;
    if matches!(there, Value::Null) {
        *there = Value::Map(Vec::new());
    }
    if let Value::Map(inner) = there {
        put(inner, rest, moved);
    }
}
