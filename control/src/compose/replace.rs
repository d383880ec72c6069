//! Implements the `!reset` and `!override` tags.
//!
//! The paths of tagged values are collected when a file is read. Before merging, the values at
//! those paths are removed from earlier files and from extended services, so the merge itself need
//! not handle the tags.

use super::extensions;
use super::node::{Merge, Node, Value};
use super::problem::Problem;

/// The keys from the top of a file to a value.
pub(super) type Path = Vec<String>;

/// Removes `!reset` entries from the tree. Returns the paths to clear in earlier files.
pub(super) fn take(top: &mut Node) -> Result<Vec<Path>, Problem> {
    let mut found = Vec::new();
    walk(top, &mut Path::new(), &mut found)?;
    // The key may have been translated to labels in an earlier file; clear those too.
    let mut labels: Vec<Path> = Vec::new();
    for path in &found {
        let (service, word) = path.split_at(path.len().min(2));
        for label in extensions::labels_of(word) {
            let below = ["deploy", "labels", label].map(str::to_owned);
            labels.push(service.iter().cloned().chain(below).collect());
        }
    }
    found.extend(labels);
    Ok(found)
}

fn walk(node: &mut Node, path: &mut Path, found: &mut Vec<Path>) -> Result<(), Problem> {
    let entries = match &mut node.value {
        Value::Map(entries) => entries,
        Value::List(items) => return items.iter().try_for_each(plain),
        _ => return Ok(()),
    };
    for entry in entries.iter_mut() {
        path.push(entry.key.clone());
        if entry.node.merge != Merge::Both {
            found.push(path.clone());
        }
        walk(&mut entry.node, path, found).map_err(|problem| problem.within(&entry.key))?;
        path.pop();
    }
    entries.retain(|entry| entry.node.merge != Merge::Neither);
    Ok(())
}

/// Rejects the tags inside lists, whose items have no key to match in other files.
fn plain(node: &Node) -> Result<(), Problem> {
    node.merges()?;
    match &node.value {
        Value::List(items) => items.iter().try_for_each(plain),
        Value::Map(entries) => entries.iter().try_for_each(|entry| plain(&entry.node)),
        _ => Ok(()),
    }
}
