//! Implements the `!reset` and `!override` tags.
//!
//! The paths of tagged values are collected when a file is read. Before merging, the values at
//! those paths are removed from earlier files and from extended services, so the merge itself need
//! not handle the tags.

use super::error::ComposeError;
use super::extensions;
use super::yaml::node::{MergeMode, Node, Value};

/// The keys from the top of a file to a value.
pub(super) type KeyPath = Vec<String>;

/// Removes `!reset` entries from the tree. Returns the paths to clear in earlier files.
pub(super) fn take_replaced_paths(root: &mut Node) -> Result<Vec<KeyPath>, ComposeError> {
    let mut paths = Vec::new();
    walk(root, &mut KeyPath::new(), &mut paths)?;
    // The key may have been translated to labels in an earlier file; clear those too.
    let mut labels: Vec<KeyPath> = Vec::new();
    for path in &paths {
        let (service, field) = path.split_at(path.len().min(2));
        for label in extensions::labels_of(field) {
            let suffix = ["deploy", "labels", label].map(str::to_owned);
            labels.push(service.iter().cloned().chain(suffix).collect());
        }
    }
    paths.extend(labels);
    Ok(paths)
}

fn walk(node: &mut Node, path: &mut KeyPath, paths: &mut Vec<KeyPath>) -> Result<(), ComposeError> {
    let entries = match &mut node.value {
        Value::Map(entries) => entries,
        Value::List(items) => return items.iter().try_for_each(reject_tags),
        _ => return Ok(()),
    };
    for entry in entries.iter_mut() {
        path.push(entry.key.clone());
        if entry.node.merge != MergeMode::Combine {
            paths.push(path.clone());
        }
        walk(&mut entry.node, path, paths).map_err(|error| error.within(&entry.key))?;
        path.pop();
    }
    entries.retain(|entry| entry.node.merge != MergeMode::Reset);
    Ok(())
}

/// Rejects the tags inside lists, whose items have no key to match in other files.
fn reject_tags(node: &Node) -> Result<(), ComposeError> {
    node.reject_merge_tag()?;
    match &node.value {
        Value::List(items) => items.iter().try_for_each(reject_tags),
        Value::Map(entries) => entries
            .iter()
            .try_for_each(|entry| reject_tags(&entry.node)),
        _ => Ok(()),
    }
}
