//! Lets files be merged and printed with their variables as they are written.
//!
//! A value such as the port `${PORT}:80` cannot be parsed. It travels through the merge in an extension
//! field, and returns to its place when the stack is printed.

use super::merge_tags::KeyPath;
use super::section::merge_values;
use super::site_variables::TEXT_KEYS;
use super::yaml::node::{Entry, MergeMode, Node, Value};

/// The extension field of a service that holds the keys which were set aside.
const ASIDE_KEY: &str = "x-skep-as-written";
/// Beside the [`TEXT_KEYS`], these take any text, and the merge needs them in their places.
const NAMING_KEYS: &[&str] = &[
    "build",
    "configs",
    "depends_on",
    "image",
    "links",
    "network_mode",
    "networks",
    "secrets",
];
/// The mappings whose keys are set aside one by one.
const GROUPS: [&str; 2] = ["deploy", "healthcheck"];

/// Sets the keys with variables aside. Returns the paths that this file replaces in earlier ones.
pub(super) fn set_aside(services: &mut [Entry]) -> Vec<KeyPath> {
    let mut replaced = Vec::new();
    for service in services {
        let Value::Map(keys) = &mut service.node.value else {
            continue;
        };
        let start = ["services".to_owned(), service.key.clone()];
        for (field, merge) in replacing_fields(keys, &[]) {
            replaced.push([&start[..], &[ASIDE_KEY.to_owned()], &field].concat());
            // The tag may be about to leave with its key.
            if merge != MergeMode::Combine {
                replaced.push([&start[..], &field].concat());
            }
        }
        let aside = take_keys(keys, "");
        keys.extend(mapping(ASIDE_KEY, aside));
    }
    replaced
}

/// Returns the paths of the scalars and tagged values, each of which replaces an earlier file's.
fn replacing_fields(entries: &[Entry], path: &[String]) -> Vec<(KeyPath, MergeMode)> {
    let mut fields = Vec::new();
    for Entry { key, node, .. } in entries {
        let field = [path, std::slice::from_ref(key)].concat();
        match (&node.value, node.merge) {
            (Value::Map(inner), MergeMode::Combine) => {
                fields.extend(replacing_fields(inner, &field));
            }
            (Value::List(_) | Value::Null, MergeMode::Combine) => {}
            (_, merge) => fields.push((field, merge)),
        }
    }
    fields
}

/// Removes the keys to set aside from the mapping at the path `prefix`, and returns them.
fn take_keys(keys: &mut Vec<Entry>, prefix: &str) -> Vec<Entry> {
    let mut aside = Vec::new();
    for mut entry in std::mem::take(keys) {
        let path = format!("{prefix}{}", entry.key);
        let stays = TEXT_KEYS.contains(&path.as_str())
            || NAMING_KEYS.contains(&path.as_str())
            || entry.key.starts_with("x-")
            || entry.node.merge == MergeMode::Reset
            || !has_variable(&entry.node);
        match &mut entry.node.value {
            _ if stays => keys.push(entry),
            Value::Map(inner) if GROUPS.contains(&path.as_str()) => {
                aside.extend(mapping(&path, take_keys(inner, &format!("{path}."))));
                keys.push(entry);
            }
            _ => {
                entry.node.merge = MergeMode::Combine;
                aside.push(entry);
            }
        }
    }
    aside
}

/// Returns `None` if there are no `entries`.
fn mapping(key: &str, entries: Vec<Entry>) -> Option<Entry> {
    (!entries.is_empty()).then(|| Entry {
        key: key.to_owned(),
        node: Value::Map(entries).into(),
        ..Entry::default()
    })
}

fn has_variable(node: &Node) -> bool {
    match &node.value {
        Value::Text(text) => text.contains('$'),
        Value::List(items) => items.iter().any(has_variable),
        Value::Map(entries) => entries.iter().any(|entry| has_variable(&entry.node)),
        _ => false,
    }
}

/// Returns the keys that were set aside to their places in a printed stack.
pub(super) fn put_back(printed: &mut Value) {
    let Value::Map(sections) = printed else {
        return;
    };
    for service in super::section(sections, "services") {
        if let Value::Map(keys) = &mut service.node.value
            && let Some(position) = keys.iter().position(|entry| entry.key == ASIDE_KEY)
        {
            let aside = keys.remove(position);
            merge_values(&mut service.node.value, aside.node.value);
        }
    }
}
