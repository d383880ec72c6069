//! Lists a project's operations, except those for which a retained revision has the entry.

use skep_model::project::{Operation, Project, Verb};
use skep_model::short_list;
use skep_model::stack::StackHistory;
use skep_types::timeline::{Entry, EntryKind};
use std::collections::BTreeSet;

pub(super) fn entries(name: &str, project: &Project, history: &StackHistory) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut deployed = BTreeSet::new();
    for operation in &project.operations {
        let revision = operation.revision.filter(|_| operation.verb == Verb::Up);
        let retained = revision.and_then(|number| history.revision(number));
        // The numbers begin again after `down`.
        let retained = retained.filter(|revision| revision.created_at <= operation.time);
        let is_first = revision.is_some_and(|number| deployed.insert(number));
        if operation.verb == Verb::Down {
            deployed.clear();
        }
        if retained.is_some_and(|revision| revision.created_at == operation.time) {
            continue;
        }
        let is_release = is_first && retained.is_none();
        entries.push(Entry {
            name: format!("change-{}", operation.number),
            kind: if is_release {
                EntryKind::Release
            } else {
                EntryKind::Change
            },
            time: operation.time,
            revision: operation.revision,
            description: describe(name, operation, is_release),
            ..Entry::default()
        });
    }
    entries
}

fn describe(project: &str, operation: &Operation, is_release: bool) -> String {
    let prefix = format!("{project}_");
    let keys = operation.changed.iter();
    let keys = keys.map(|name| name.strip_prefix(&prefix).unwrap_or(name).to_owned());
    let mut text = format!("{} {}", operation.verb.past_tense(), short_list(keys));
    text.truncate(text.trim_end().len());
    if is_release {
        text += ", no longer kept";
    } else if operation.verb == Verb::Restore {
        text += " for the restore of a backup";
    }
    if !operation.source.is_empty() {
        text += &format!(" ({})", operation.source);
    }
    if !operation.failure.is_empty() {
        text += &format!(": failed: {}", operation.failure);
    }
    text
}
