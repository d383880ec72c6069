//! `x-skep-replicate`, which has all that a project writes replicated. It becomes a label of each
//! service, and the leader does the rest.

use super::error::ComposeError;
use super::model::Stack;
use super::section::{DroppedKeys, Section, merge_values};
use super::value::Pairs;
use super::yaml::node::Value;
use skep_model::replication::Options;

const REPLICATE_KEY: &str = "x-skep-replicate";

impl Stack {
    /// Takes over the replication and the updates that a later file states. Like Docker, the merge of
    /// two files keeps no other top-level extension of the later one.
    pub(super) fn merge_own_extensions(&mut self, over: &Self) {
        for key in [REPLICATE_KEY, super::update::UPDATE_KEY] {
            if let Some(later) = over.extensions.get(key) {
                let mut merged = self.extensions.get(key).unwrap_or_default().value;
                merge_values(&mut merged, later.value);
                self.extensions.set(key, merged);
            }
        }
    }

    /// Returns the value of the services' label, if the stack asks for replication.
    pub fn replicate_label(&self) -> Result<Option<String>, ComposeError> {
        let Some(node) = self.extensions.get(REPLICATE_KEY) else {
            return Ok(None);
        };
        let within = |problem: ComposeError| problem.within(REPLICATE_KEY);
        if !matches!(node.value, Value::Map(_)) {
            return Ok(node.boolean().map_err(within)?.then(|| true.to_string()));
        }
        let Pairs(options) = Pairs::read(&node, &mut DroppedKeys::default()).map_err(within)?;
        Options::check(&options).map_err(|why| within(ComposeError::new(node.position, why)))?;
        let pairs: Vec<_> = options
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        Ok(Some(if pairs.is_empty() {
            true.to_string()
        } else {
            pairs.join(",")
        }))
    }
}

#[cfg(test)]
mod tests {
    use crate::{File, Surroundings, read};
    use std::collections::BTreeMap;

    #[test]
    fn a_later_file_switches_replication_on_changes_it_or_switches_it_off() {
        for is_compose in [true, false] {
            for (first, later, expected) in [
                ("", "x-skep-replicate: true", Some("true")),
                ("x-skep-replicate: true", "services: {}", Some("true")),
                ("x-skep-replicate: true", "x-skep-replicate: false", None),
                (
                    "x-skep-replicate: {keep: 1d}",
                    "x-skep-replicate: {copies: 3}",
                    Some("copies=3,keep=1d"),
                ),
            ] {
                let first = format!(
                    "x-skep-compose: {is_compose}\nservices: {{web: {{image: web}}}}\n{first}"
                );
                let files = [first, later.to_owned()].map(|text| File {
                    text,
                    ..File::default()
                });
                let draft = read(&files, Surroundings::default()).unwrap();
                let stack = draft.finish(&BTreeMap::new()).unwrap().stack;
                assert_eq!(
                    stack.replicate_label().unwrap().as_deref(),
                    expected,
                    "{later}"
                );
            }
        }
    }
}
