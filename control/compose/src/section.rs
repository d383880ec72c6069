//! The trait for all parts of a stack file: parsing, merging, an emptiness check and printing.
//!
//! A struct lists its fields once in [`record!`], in the order in which Docker's client prints
//! them. Plain values are implemented here; types with their own syntax (ports, mounts, ...) have
//! their own modules.

use super::error::{ComposeError, closest_match};
use super::yaml::node::{Node, Value};
use super::yaml::print::natural_cmp;
use std::collections::{BTreeMap, BTreeSet};

/// A part of a stack file.
pub(super) trait Section: Sized + Default {
    /// Parses the part from any of its syntaxes.
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError>;

    /// Merges a later file's part into this one. An empty value does not override.
    fn merge_from(&mut self, over: Self);
    /// Merges a value that the later file is known to state, so that even an empty one may win.
    fn merge_explicit(&mut self, over: Self) {
        self.merge_from(over);
    }

    /// Resets the value at `path`. Resets the whole part if the path is empty or the part has no
    /// named children.
    fn reset(&mut self, _path: &[String]) {
        *self = Self::default();
    }

    /// Returns true if the part is omitted when printing.
    fn is_empty(&self) -> bool;

    /// Returns the part in long syntax.
    fn print(&self) -> Value;
}

/// The Compose Specification fields that were present but dropped, because a swarm does not use
/// them.
pub(super) type DroppedKeys = BTreeSet<String>;

/// Handles an unknown field: records it as dropped if it is in `ignored`, and otherwise returns an
/// error with a suggestion.
pub(super) fn handle_unknown_key(
    key: &super::yaml::node::Entry,
    known: &[&'static str],
    ignored: &[&'static str],
    dropped: &mut DroppedKeys,
) -> Result<(), ComposeError> {
    if ignored.contains(&key.key.as_str()) {
        dropped.insert(key.key.clone());
        return Ok(());
    }
    let hint = match closest_match(&key.key, known.iter().copied()) {
        Some(name) => format!(": did you mean {name}?"),
        None => String::new(),
    };
    let message = format!("Additional property {} is not allowed{hint}", key.key);
    Err(ComposeError::new(key.position, message))
}

/// Declares a record of a stack file. `"word"` is the field's name in the file;
/// `ignored` names fields that are dropped with a warning.
macro_rules! record {
    (
        $(#[$about:meta])*
        $visibility:vis struct $name:ident {
            $( $(#[$attribute:meta])* $field:ident: $kind:ty = $word:literal, )*
        }
        $( ignored [$( $ignored:literal ),* $(,)?]; )?
    ) => {
        $(#[$about])*
        #[derive(Clone, Debug, Default, PartialEq)]
        $visibility struct $name {
            $( $(#[$attribute])* pub $field: $kind, )*
            /// The `x-` fields, kept for other tools.
            pub extensions: $crate::section::Extensions,
        }

        impl $name {
            /// The names of all known fields.
            const WORDS: &[&str] = &[$( $word ),*];
        }

        impl $crate::section::Section for $name {
            fn read(
                node: &$crate::yaml::node::Node,
                dropped: &mut $crate::section::DroppedKeys,
            ) -> Result<Self, $crate::error::ComposeError> {
                let ignored = &[$( $( $ignored ),* )?];
                let mut record = Self::default();
                for entry in node.entries()? {
                    match entry.key.as_str() {
                        $( $word => {
                            record.$field = $crate::section::Section::read(&entry.node, dropped)
                                .map_err(|problem| problem.within($word))?;
                        } )*
                        key if key.starts_with("x-") => record.extensions.add(entry),
                        _ => $crate::section::handle_unknown_key(entry, Self::WORDS, ignored, dropped)?,
                    }
                }
                Ok(record)
            }

            fn merge_from(&mut self, over: Self) {
                $( self.$field.merge_from(over.$field); )*
                self.extensions.merge_from(over.extensions);
            }

            fn reset(&mut self, path: &[String]) {
                let Some(first) = path.first() else {
                    *self = Self::default();
                    return;
                };
                match first.as_str() {
                    $( $word => self.$field.reset(&path[1..]), )*
                    key if key.starts_with("x-") => self.extensions.reset(path),
                    _ => {}
                }
            }

            fn is_empty(&self) -> bool {
                $( self.$field.is_empty() && )* self.extensions.is_empty()
            }

            fn print(&self) -> $crate::yaml::node::Value {
                let mut entries = Vec::new();
                $( if !self.$field.is_empty() {
                    entries.push(($word.to_owned(), self.$field.print()));
                } )*
                entries.extend(self.extensions.to_entries());
                $crate::yaml::node::Value::map(entries)
            }
        }
    };
}
pub(super) use record;

impl Section for String {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        node.text().map(str::to_owned)
    }
    fn merge_from(&mut self, over: Self) {
        if !over.is_empty() {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
    fn print(&self) -> Value {
        Value::text(self)
    }
}

impl Section for bool {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        node.boolean()
    }
    fn merge_from(&mut self, over: Self) {
        *self |= over;
    }
    fn is_empty(&self) -> bool {
        !self
    }
    fn print(&self) -> Value {
        Value::Bool(*self)
    }
}

impl Section for i64 {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        node.integer()
    }
    fn merge_from(&mut self, over: Self) {
        if over != 0 {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        *self == 0
    }
    fn print(&self) -> Value {
        Value::Int((*self).into())
    }
}

/// A count. In an `Option`, 0 overrides an earlier file's value, because zero replicas is a valid
/// request. Elsewhere 0 means that the file did not set the field.
impl Section for u64 {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        node.count()
    }
    fn merge_from(&mut self, over: Self) {
        if over != 0 {
            *self = over;
        }
    }
    fn merge_explicit(&mut self, over: Self) {
        *self = over;
    }
    fn is_empty(&self) -> bool {
        *self == 0
    }
    fn print(&self) -> Value {
        Value::Int((*self).into())
    }
}

/// An optional part. If present, it is printed even when it is empty.
impl<T: Section> Section for Option<T> {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        match node.value {
            Value::Null => Ok(None),
            _ => T::read(node, dropped).map(Some),
        }
    }
    fn merge_from(&mut self, over: Self) {
        match (self.as_mut(), over) {
            (Some(part), Some(over)) => part.merge_explicit(over),
            (None, over) => *self = over,
            (Some(_), None) => {}
        }
    }
    fn reset(&mut self, path: &[String]) {
        match self {
            Some(part) if !path.is_empty() => part.reset(path),
            _ => *self = None,
        }
    }
    fn is_empty(&self) -> bool {
        self.is_none()
    }
    fn print(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::print)
    }
}

impl<T: Section> Section for Vec<T> {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let items = node.items()?.iter().enumerate();
        items
            .map(|(number, item)| {
                T::read(item, dropped).map_err(|problem| problem.within(number.to_string()))
            })
            .collect()
    }
    fn merge_from(&mut self, over: Self) {
        self.extend(over);
    }
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
    fn print(&self) -> Value {
        Value::list(self.iter().map(T::print))
    }
}

/// A mapping with user-defined keys.
impl<T: Section> Section for BTreeMap<String, T> {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let entries = node.entries()?.iter();
        entries
            .map(|entry| match T::read(&entry.node, dropped) {
                Ok(part) => Ok((entry.key.clone(), part)),
                Err(problem) => Err(problem.within(&entry.key)),
            })
            .collect()
    }
    fn merge_from(&mut self, over: Self) {
        for (name, over) in over {
            self.entry(name).or_default().merge_from(over);
        }
    }
    fn reset(&mut self, path: &[String]) {
        match path {
            [] => self.clear(),
            [name] => drop(self.remove(name)),
            [name, rest @ ..] => {
                if let Some(part) = self.get_mut(name) {
                    part.reset(rest);
                }
            }
        }
    }
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
    fn print(&self) -> Value {
        Value::map(sorted(self).map(|(name, part)| (name, part.print())))
    }
}

/// Returns a mapping's entries in printing order.
pub(super) fn sorted<T>(map: &BTreeMap<String, T>) -> impl Iterator<Item = (&String, &T)> {
    let mut entries: Vec<_> = map.iter().collect();
    entries.sort_by(|(one, _), (other, _)| natural_cmp(one, other));
    entries.into_iter()
}

/// Merges a later file's list into an earlier one, replacing items with the same key. The merged
/// list is sorted by key, as in Docker's client.
pub(super) fn merge_by_key<T, K: Ord>(items: &mut Vec<T>, over: Vec<T>, key: fn(&T) -> K) {
    if items.is_empty() {
        *items = over;
        return;
    }
    let both = std::mem::take(items).into_iter().chain(over);
    let by_key: BTreeMap<K, T> = both.map(|item| (key(&item), item)).collect();
    *items = by_key.into_values().collect();
}

/// The `x-` fields, as written in the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Extensions {
    values: BTreeMap<String, Value>,
}

impl Extensions {
    pub(super) fn add(&mut self, entry: &super::yaml::node::Entry) {
        self.values
            .insert(entry.key.clone(), entry.node.value.clone());
    }
    pub(super) fn set(&mut self, key: &str, value: Value) {
        self.values.insert(key.to_owned(), value);
    }
    pub(super) fn get(&self, key: &str) -> Option<Node> {
        self.values.get(key).cloned().map(Node::from)
    }
    pub(super) fn merge_from(&mut self, over: Self) {
        for (name, over) in over.values {
            merge_values(self.values.entry(name).or_default(), over);
        }
    }
    pub(super) fn reset(&mut self, path: &[String]) {
        match path {
            [name, rest @ ..] if !rest.is_empty() => {
                if let Some(value) = self.values.get_mut(name) {
                    remove_path(value, rest);
                }
            }
            [name, ..] => drop(self.values.remove(name)),
            [] => self.values.clear(),
        }
    }
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }
    pub(super) fn to_entries(&self) -> impl Iterator<Item = (String, Value)> {
        sorted(&self.values).map(|(name, value)| (name.clone(), sorted_value(value)))
    }
}

/// Merges two untyped values: mappings are merged, lists appended and others replaced.
pub(super) fn merge_values(value: &mut Value, over: Value) {
    match (value, over) {
        (Value::Map(entries), Value::Map(over)) => {
            for entry in over {
                match entries.iter_mut().find(|known| known.key == entry.key) {
                    Some(known) => merge_values(&mut known.node.value, entry.node.value),
                    None => entries.push(entry),
                }
            }
        }
        (Value::List(items), Value::List(over)) => items.extend(over),
        (value, over) => *value = over,
    }
}

/// Removes the entry at `path`.
fn remove_path(value: &mut Value, path: &[String]) {
    let Value::Map(entries) = value else {
        return;
    };
    let Some((name, rest)) = path.split_first() else {
        return;
    };
    match entries.iter_mut().find(|entry| entry.key == *name) {
        Some(entry) if !rest.is_empty() => remove_path(&mut entry.node.value, rest),
        _ => entries.retain(|entry| entry.key != *name),
    }
}

/// Returns the value with all its mappings sorted in printing order.
fn sorted_value(value: &Value) -> Value {
    match value {
        Value::Map(entries) => {
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_by(|one, other| natural_cmp(&one.key, &other.key));
            let entry = |entry: &super::yaml::node::Entry| {
                (entry.key.clone(), sorted_value(&entry.node.value))
            };
            Value::map(entries.into_iter().map(entry))
        }
        Value::List(items) => Value::list(items.iter().map(|item| sorted_value(&item.value))),
        leaf => leaf.clone(),
    }
}
