//! Takes a project's private values out of the stack of a bundle, which everyone with access to a
//! channel can read. Each becomes an open variable, whose value travels in the sites' sealed orders.
//!
//! Invariant: filling the values in gives the stack that was there before.

use super::site_variables::{END, GUARD_KEY, START, TEXT_KEYS};
use super::yaml;
use super::yaml::node::{Entry, Node, Value};
use skep_model::secrecy;
use std::collections::BTreeMap;

const NAME_PREFIX: &str = "SKEP_SEALED_";
/// A shorter value occurs by chance in other texts, and is no password.
const PRIVATE_BYTES_MIN: usize = 4;

/// A stack without its private values.
pub struct SealedStack {
    pub text: String,
    pub values: BTreeMap<String, String>,
}

struct Sealing<'a> {
    /// The longest first, because one may contain another.
    private: Vec<&'a str>,
    /// The name of each value's variable.
    names: BTreeMap<String, String>,
    /// The values of the variables whose names are those of secrets.
    secrets: Vec<String>,
}

/// Returns whether a stack's text has this value of an env file in the clear.
pub fn shows_value(text: &str, value: &str) -> bool {
    // The stack may have the value with escapes, but its longest plain run stays as it is.
    let runs = value.split(|letter: char| letter.is_control() || "\"'\\".contains(letter));
    let longest = runs.max_by_key(|run| run.len()).unwrap_or_default();
    longest.len() >= PRIVATE_BYTES_MIN && text.contains(longest)
}

/// Seals the whole environment of each service, and in other texts the values of the `private`
/// variables, which are given by their names and values.
///
/// # Errors
/// The text is no stack.
pub fn seal_values(text: &str, private: &[(String, String)]) -> Result<SealedStack, String> {
    let (mut sections, _) =
        yaml::read::read_document(text).map_err(|problem| problem.to_string())?;
    let mut sealing = Sealing {
        private: private.iter().map(|(_, value)| value.as_str()).collect(),
        names: BTreeMap::new(),
        secrets: secret_values(&mut sections),
    };
    let secret = private
        .iter()
        .filter(|(name, value)| secrecy::is_secret(name, value));
    sealing
        .secrets
        .extend(secret.map(|(_, value)| value.clone()));
    sealing
        .private
        .retain(|value| value.len() >= PRIVATE_BYTES_MIN);
    sealing
        .private
        .sort_by_key(|value| std::cmp::Reverse(value.len()));
    // No node reads an extension field of the owner's, whose anchors have been copied already.
    sections.retain(|section| !section.key.starts_with("x-") || section.key.starts_with("x-skep"));
    for section in &mut sections {
        let keys = match section.key.as_str() {
            "services" => TEXT_KEYS,
            "configs" => &["content"],
            _ => continue,
        };
        for object in entries_of(&mut section.node) {
            sealing.keys(&mut object.node, "", keys);
        }
    }
    if !sealing.names.is_empty() && sections.iter().all(|section| section.key != GUARD_KEY) {
        sections.push(Entry {
            key: GUARD_KEY.to_owned(),
            node: Value::Bool(true).into(),
            ..Entry::default()
        });
    }
    Ok(SealedStack {
        text: yaml::print::print_document::<true>(&Value::Map(sections)),
        values: sealing
            .names
            .into_iter()
            .map(|(value, name)| (name, value))
            .collect(),
    })
}

fn secret_values(sections: &mut [Entry]) -> Vec<String> {
    let services = sections
        .iter_mut()
        .filter(|section| section.key == "services");
    services
        .flat_map(|section| entries_of(&mut section.node))
        .flat_map(|service| entries_of(&mut service.node))
        .filter(|entry| entry.key == "environment")
        .flat_map(|environment| entries_of(&mut environment.node))
        .filter_map(|variable| {
            let value = variable.node.text().ok()?;
            secrecy::is_secret(&variable.key, value).then(|| value.to_owned())
        })
        .collect()
}

fn entries_of(node: &mut Node) -> &mut [Entry] {
    match &mut node.value {
        Value::Map(entries) => entries,
        _ => &mut [],
    }
}

/// Applies `change` to each part of a text that lies between its placeholders.
fn change_literals(text: &str, mut change: impl FnMut(&str) -> String) -> String {
    let mut changed = String::new();
    let mut rest = text;
    while let Some((literal, after_start)) = rest.split_once(START)
        && let Some((inner, after_end)) = after_start.split_once(END)
    {
        changed += &format!("{}{START}{inner}{END}", change(literal));
        rest = after_end;
    }
    changed + &change(rest)
}

impl Sealing<'_> {
    /// Seals the texts of the `keys` in a mapping, which is at the path `prefix`.
    fn keys(&mut self, node: &mut Node, prefix: &str, keys: &[&str]) {
        for entry in entries_of(node) {
            let path = format!("{prefix}{}", entry.key);
            if keys.contains(&path.as_str()) {
                self.texts(&mut entry.node, path == "environment");
            } else {
                self.keys(&mut entry.node, &format!("{path}."), keys);
            }
        }
    }

    fn texts(&mut self, node: &mut Node, is_whole: bool) {
        match &mut node.value {
            Value::Text(text) if is_whole => {
                *text = change_literals(text, |literal| self.placeholder(literal));
            }
            Value::Text(text) => {
                for value in self.private.clone() {
                    *text = change_literals(text, |literal| self.replace(literal, value));
                }
            }
            Value::List(items) => items.iter_mut().for_each(|item| self.texts(item, is_whole)),
            Value::Map(entries) => {
                // skep reads its own labels before a site has filled the values in.
                let is_own = |key: &str| key.starts_with("skep.") || key.starts_with("com.docker.");
                for entry in entries.iter_mut().filter(|entry| !is_own(&entry.key)) {
                    // A hook has an environment of its own.
                    self.texts(&mut entry.node, is_whole || entry.key == "environment");
                }
            }
            _ => {}
        }
    }

    fn replace(&mut self, literal: &str, value: &str) -> String {
        if literal.contains(value) {
            literal.replace(value, &self.placeholder(value))
        } else {
            literal.to_owned()
        }
    }

    fn placeholder(&mut self, value: &str) -> String {
        if value.is_empty() {
            return String::new();
        }
        // The new name must say what the old one did, or a site's messages would show the value.
        let is_secret = self.secrets.iter().any(|secret| secret == value);
        let mark = if is_secret { "SECRET_" } else { "" };
        let next = format!("{NAME_PREFIX}{mark}{}", self.names.len() + 1);
        let name = self.names.entry(value.to_owned()).or_insert(next);
        format!("{START}{name}{END}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fill_site_values;

    #[test]
    fn a_site_gets_back_every_text_that_the_bundle_lacks() {
        let stack = format!(
            "services:
  web:
    image: web:1.2.3
    command: [run, --password=hunter2]
    pre_stop: [{{command: [dump, hunter2], environment: {{TOKEN: sesame}}}}]
    environment: {{EMPTY: '', KEY: \"a'b\\nline\", URL: 'db://hunter2@{START}CITY{END}/x'}}
configs:
  settings: {{content: 'password = hunter2'}}"
        );
        let private = [("PW", "hunter2"), ("TAG", "1.2.3"), ("COUNT", "1")];
        let private = private.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let sealed = seal_values(&stack, &private).unwrap();
        for private in ["hunter2", "line", "db://", "sesame"] {
            assert!(!shows_value(&sealed.text, private), "{}", sealed.text);
        }
        assert!(shows_value(&sealed.text, "1.2.3"));
        for (name, value) in &sealed.values {
            assert_eq!(
                secrecy::is_secret(name, value),
                ["a'b\nline", "hunter2"].contains(&value.as_str())
            );
        }
        let mut values = sealed.values;
        values.insert("CITY".to_owned(), "bonn".to_owned());
        assert_eq!(
            fill_site_values(&sealed.text, &values),
            fill_site_values(&stack, &values)
        );
    }
}
