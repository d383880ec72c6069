//! Records which variables a project reads for which of its keys, and whether they were set.

use super::Dialect;
use super::dotenv;
use super::interpolate::{Lookup, substitute};
use super::yaml::node::{Node, Value};
use serde::{Deserialize, Serialize};
use skep_model::variables::{UsePlace, VariableState, VariableUse};
use std::collections::{BTreeMap, BTreeSet};

/// The most records. Anchors can repeat one text very often.
const USES_MAX: usize = 10_000;

/// `path` leads from the top of a file to a text.
fn place_of(path: &[&str], has_own_services: bool) -> UsePlace {
    let service = match path {
        ["services", service, ..] if has_own_services => Some((*service).to_owned()),
        _ => None,
    };
    let rest = match path {
        ["services", _, "deploy", rest @ ..] | ["services", _, rest @ ..] => rest,
        _ => path,
    };
    let key = match rest.first().copied().unwrap_or_default() {
        "env_file" => {
            return UsePlace {
                service,
                ..UsePlace::in_environment("", None)
            };
        }
        key => key,
    };
    let has_entries = ["environment", "labels"].contains(&key) || path.first() == Some(&"configs");
    let entry = rest.get(1).filter(|_| has_entries);
    UsePlace {
        service,
        key: key.to_owned(),
        entry: entry.map(|entry| (*entry).to_owned()),
    }
}

/// One reading of a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Read {
    pub(super) name: String,
    pub(super) state: VariableState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VariableUses {
    uses: BTreeSet<VariableUse>,
}

impl VariableUses {
    pub fn iter(&self) -> impl Iterator<Item = &VariableUse> {
        self.uses.iter()
    }

    pub(super) fn add(&mut self, name: &str, state: VariableState, place: UsePlace) {
        if self.uses.len() < USES_MAX {
            let name = name.to_owned();
            self.uses.insert(VariableUse { name, state, place });
        }
    }

    /// Adds those of a file whose variables are not substituted yet. Without `has_own_services`, other
    /// services may extend its own.
    pub(super) fn add_file(&mut self, root: &Node, lookup: Lookup<'_>, has_own_services: bool) {
        let mut nodes = vec![(Vec::<&str>::new(), root)];
        while let Some((path, node)) = nodes.pop() {
            let below = |key| [&path[..], &[key]].concat();
            match &node.value {
                Value::Text(text) if text.contains('$') => {
                    let mut expanded =
                        substitute(text, Dialect::Compose, lookup).unwrap_or_default();
                    expanded.hide_password(path.last().unwrap_or(&""), text);
                    for read in expanded.reads {
                        self.add(&read.name, read.state, place_of(&path, has_own_services));
                    }
                }
                Value::List(items) => {
                    for item in items {
                        // A list of variables or labels has their names before the `=`.
                        let text = item.text().unwrap_or_default();
                        nodes.push((below(text.split('=').next().unwrap_or_default()), item));
                    }
                }
                Value::Map(entries) => {
                    // What an anchor takes from a top-level extension field is found where it is used.
                    for entry in entries {
                        if !path.is_empty() || !entry.key.starts_with("x-") {
                            nodes.push((below(entry.key.as_str()), &entry.node));
                        }
                    }
                }
                _ => {}
            }
        }
    }

    /// Adds those of an env file of `service`.
    pub(super) fn add_env_file(&mut self, service: &str, text: &str, lookup: Lookup<'_>) {
        let file = dotenv::parse(text, lookup).unwrap_or_default();
        for (entry, read) in file.reads {
            self.add(
                &read.name,
                read.state,
                UsePlace::in_environment(service, Some(&entry)),
            );
        }
    }

    /// Adds the variables of which a `.env` makes those that are used. `shell` has the variables of the
    /// process, and `environment` all of the project.
    pub fn add_dot_env(
        &mut self,
        text: &str,
        shell: &BTreeMap<String, String>,
        environment: &BTreeMap<String, String>,
    ) {
        let whole = dotenv::parse(text, &|name| environment.get(name).cloned());
        let defined = whole.unwrap_or_default().variables;
        let lookup = |name: &str| {
            let of_others = environment
                .get(name)
                .filter(|value| !defined.contains_key(name) || super::is_open(value));
            shell.get(name).or(of_others).cloned()
        };
        let file = dotenv::parse(text, &lookup).unwrap_or_default();
        // A line is made of earlier ones, so the last comes first.
        for (made, read) in file.reads.into_iter().rev() {
            // The shell's own value wins over the line.
            if shell.contains_key(&made) {
                continue;
            }
            let uses = self.iter().filter(|used| used.name == made);
            let places: Vec<_> = uses.map(|used| used.place.clone()).collect();
            for place in places {
                self.add(&read.name, read.state, place);
            }
        }
    }
}
