//! Merges files by Compose's rules, where they differ from those of `docker stack`.

use super::model::Stack;
use super::section::Section;
use super::yaml::node::{Entry, MergeMode, Node, Value};
use std::collections::BTreeSet;

/// Prepares a service so that `false`, 0 and empty values override those of an earlier file.
pub(super) fn let_empty_values_override(service: &mut [Entry]) {
    for Entry { key, node, .. } in service {
        match (key.as_str(), &node.value) {
            ("environment", Value::List(items)) if items.iter().all(|it| it.text().is_ok()) => {
                node.value = Value::Map(items.iter().map(variable).collect());
            }
            ("command", Value::List(_)) if node.merge == MergeMode::Combine => {
                node.merge = MergeMode::Override
            }
            // Docker's API clears the image's entrypoint with one empty word.
            ("entrypoint", value) if is_blank(value) => node.value = Value::list([Value::text("")]),
            _ => {}
        }
        mark_empty(node);
    }
}

pub(super) fn is_blank(value: &Value) -> bool {
    *value == Value::text("") || *value == Value::List(Vec::new())
}

fn variable(item: &Node) -> Entry {
    let text = item.text().unwrap_or_default();
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Value::text(value)),
        None => (text, Value::Null),
    };
    Entry {
        key: key.to_owned(),
        position: item.position,
        node: Node {
            value,
            ..item.clone()
        },
    }
}

fn mark_empty(node: &mut Node) {
    let is_empty = match &mut node.value {
        Value::Map(entries) => return entries.iter_mut().for_each(|it| mark_empty(&mut it.node)),
        Value::Text(text) => ["", "0", "0s", "false"].contains(&text.as_str()),
        value => matches!(value, Value::Bool(false) | Value::Int(0)),
    };
    if is_empty && node.merge == MergeMode::Combine {
        node.merge = MergeMode::Override;
    }
}

/// Merges a later file's stack into `stack`.
pub(super) fn merge(stack: &mut Stack, over: Stack) {
    stack.merge_own_extensions(&over);
    for (name, mut over) in over.services {
        let service = stack.services.entry(name).or_default();
        // Prepending the earlier items keeps them from being merged by `docker stack`'s keys.
        over.ports.0.splice(0..0, service.ports.0.drain(..));
        over.secrets.0.splice(0..0, service.secrets.0.drain(..));
        over.configs.0.splice(0..0, service.configs.0.drain(..));
        service.merge_from(over);
        for files in [&mut service.secrets.0, &mut service.configs.0] {
            keep_last(files, |it| {
                if it.target.is_empty() {
                    it.source.clone()
                } else {
                    it.target.clone()
                }
            });
        }
        keep_last(&mut service.devices, |it| {
            it.split(':').take(2).last().map(str::to_owned)
        });
        for list in [
            &mut service.dns.0,
            &mut service.dns_search.0,
            &mut service.dns_opt,
        ] {
            keep_last(list, String::clone);
        }
    }
    for (name, over) in over.networks {
        let network = stack.networks.entry(name).or_default();
        network.merge_from(over);
        keep_last(&mut network.ipam.config, |it| it.subnet.clone());
    }
    stack.volumes.merge_from(over.volumes);
    stack.secrets.extend(over.secrets);
    stack.configs.extend(over.configs);
}

/// Of the items with one key, keeps the last.
pub(super) fn keep_last<T, K: Ord>(items: &mut Vec<T>, key: impl Fn(&T) -> K) {
    let mut seen = BTreeSet::new();
    items.reverse();
    items.retain(|item| seen.insert(key(item)));
    items.reverse();
}
