//! Builds nodes from YAML events. Resolves anchors, merge keys and scalar types, and bounds the
//! memory that hostile input can use.
//!
//! The rules follow Docker's client: only the first document is read, duplicate keys are errors,
//! `<<` adds only missing keys, and the first of several merged mappings wins.

use super::node::{Entry, MergeMode, Node, Value};
use super::{CORE_TAG, Event, EventKind, scalar};
use crate::error::{ComposeError, Position};
use crate::{encoding, yaml};
use std::collections::BTreeMap;

/// Maximum size of a stack file. The largest public ones have about 100 kB.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of values in a file after alias expansion, so that a few lines cannot expand to
/// gigabytes.
const WEIGHT_MAX: usize = 200_000;
/// Bytes of text that count as one value.
const TEXT_PER_WEIGHT: usize = 32;

/// Reads the first document of `text`, whose top must be a mapping. Also returns
/// where a second document starts.
pub(crate) fn read_document(text: &str) -> Result<(Vec<Entry>, Option<Position>), ComposeError> {
    let start = Position { line: 1, column: 1 };
    if text.len() > FILE_BYTES_MAX {
        return Err(ComposeError::new(
            start,
            format!(
                "a stack file has at most {FILE_BYTES_MAX} bytes, and this one has {}: \
                 keep data in files that it names under configs or secrets",
                text.len()
            ),
        ));
    }
    encoding::check(text)?;
    let document = yaml::parse(text)?;
    let mut composer = Composer {
        events: document.events.into_iter(),
        anchors: BTreeMap::new(),
        weight: 0,
    };
    let Some(first) = composer.events.next() else {
        return Err(ComposeError::new(start, NOT_A_MAPPING));
    };
    let node = composer.read_node(first)?;
    match node.value {
        Value::Map(entries) => Ok((entries, document.trailing)),
        _ => Err(node.error(NOT_A_MAPPING)),
    }
}

const NOT_A_MAPPING: &str = "top-level object must be a mapping, such as `services:`";

struct Composer {
    events: std::vec::IntoIter<Event>,
    /// Each anchor's node and weight; `None` while the node is being read.
    anchors: BTreeMap<String, Option<(Node, usize)>>,
    /// Total weight of the nodes built so far.
    weight: usize,
}

impl Composer {
    /// Returns the next event inside the current list or mapping, or `None` at its end.
    fn next_event(&mut self) -> Option<Event> {
        self.events
            .next()
            .filter(|event| event.kind != EventKind::End)
    }

    /// Builds the node that starts with `event`. The parser has already bounded the depth.
    fn read_node(&mut self, event: Event) -> Result<Node, ComposeError> {
        let position = event.position;
        let tag = event.tag.as_deref();
        let before = self.weight;
        self.add_weight(1, position)?;
        if let Some(anchor) = &event.anchor {
            self.anchors.insert(anchor.clone(), None);
        }
        reject_binary_tag(tag, position)?;
        let value = match event.kind {
            EventKind::Alias(anchor) => return self.resolve_alias(&anchor, position),
            EventKind::Scalar { text, is_plain } => {
                self.add_weight(text.len() / TEXT_PER_WEIGHT, position)?;
                scalar_value(&text, is_plain, tag, position)?
            }
            EventKind::ListStart => self.read_list()?,
            EventKind::MappingStart => self.read_mapping()?,
            EventKind::End => return Err(ComposeError::new(position, "a value is missing")),
        };
        let node = Node {
            position,
            value,
            merge: tag.map_or(MergeMode::Combine, merge_mode),
        };
        // If the node redefines this anchor inside itself, that later definition wins.
        let is_open = |anchor: &String| self.anchors.get(anchor).is_some_and(Option::is_none);
        if let Some(anchor) = event.anchor.filter(is_open) {
            let weight = self.weight - before;
            self.add_weight(weight, position)?;
            self.anchors.insert(anchor, Some((node.clone(), weight)));
        }
        Ok(node)
    }

    fn resolve_alias(&mut self, anchor: &str, position: Position) -> Result<Node, ComposeError> {
        let weight = match self.anchors.get(anchor) {
            Some(Some((_, weight))) => *weight,
            Some(None) => {
                return Err(ComposeError::new(
                    position,
                    "an anchor's value contains itself",
                ));
            }
            None => {
                let message = format!(
                    "yaml: unknown anchor '{anchor}' referenced: define &{anchor} above, \
                     or put the value in quotes"
                );
                return Err(ComposeError::new(position, message));
            }
        };
        self.add_weight(weight, position)?;
        let anchored = self.anchors.get(anchor).and_then(Option::as_ref);
        Ok(anchored.map(|(node, _)| node.clone()).unwrap_or_default())
    }

    /// Adds `weight` to the weight and fails if it exceeds the limit. Call this before allocating.
    fn add_weight(&mut self, weight: usize, position: Position) -> Result<(), ComposeError> {
        self.weight += weight;
        if self.weight > WEIGHT_MAX {
            let message = "document contains excessive aliasing, or is too large for a stack file";
            return Err(ComposeError::new(position, message));
        }
        Ok(())
    }

    fn read_list(&mut self) -> Result<Value, ComposeError> {
        let mut items = Vec::new();
        while let Some(event) = self.next_event() {
            items.push(self.read_node(event)?);
        }
        Ok(Value::List(items))
    }

    fn read_mapping(&mut self) -> Result<Value, ComposeError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut lines: BTreeMap<String, usize> = BTreeMap::new();
        let mut merged = None;
        while let Some(event) = self.next_event() {
            let position = event.position;
            let is_merge = is_merge_key(&event);
            // A key keeps its spelling: `010` is not 8.
            let raw_key = match &event.kind {
                EventKind::Scalar { text, .. } => Some(text.clone()),
                _ => None,
            };
            let key = self.read_node(event)?;
            let key = raw_key
                .or_else(|| scalar::to_text(&key.value))
                .ok_or_else(|| ComposeError::new(position, "a mapping's key must be a string"))?;
            if let Some(line) = lines.insert(key.clone(), position.line) {
                let message = format!("mapping key {key:?} already defined at line {line}");
                return Err(ComposeError::new(position, message));
            }
            let missing = || ComposeError::new(position, "a value is missing");
            let event = self.next_event().ok_or_else(missing)?;
            let node = self.read_node(event)?;
            if is_merge {
                merged = Some(node);
            } else {
                entries.push(Entry {
                    key,
                    position,
                    node,
                });
            }
        }
        if let Some(node) = merged {
            merge_into(&mut entries, &mut lines, node)?;
        }
        Ok(Value::Map(entries))
    }
}

/// Adds the entries of `merged` whose keys the mapping lacks.
fn merge_into(
    entries: &mut Vec<Entry>,
    lines: &mut BTreeMap<String, usize>,
    merged: Node,
) -> Result<(), ComposeError> {
    let sources = match merged.value {
        Value::List(items) => items,
        _ => vec![merged],
    };
    for source in sources {
        let Value::Map(source_entries) = source.value else {
            return Err(source.error("map merge requires map or sequence of maps as the value"));
        };
        for entry in source_entries {
            if !lines.contains_key(&entry.key) {
                lines.insert(entry.key.clone(), entry.position.line);
                entries.push(entry);
            }
        }
    }
    Ok(())
}

fn is_merge_key(event: &Event) -> bool {
    match (&event.kind, &event.tag) {
        (EventKind::Scalar { text, .. }, _) if text != "<<" => false,
        (EventKind::Scalar { .. }, Some(tag)) => tag.strip_prefix(CORE_TAG) == Some("merge"),
        (EventKind::Scalar { is_plain, .. }, None) => *is_plain,
        _ => false,
    }
}

fn scalar_value(
    text: &str,
    is_plain: bool,
    tag: Option<&str>,
    position: Position,
) -> Result<Value, ComposeError> {
    let Some(tag) = tag.filter(|tag| merge_mode(tag) == MergeMode::Combine) else {
        return Ok(if is_plain {
            scalar::parse_plain(text)
        } else {
            Value::text(text)
        });
    };
    let Some(core) = tag.strip_prefix(CORE_TAG) else {
        return Ok(Value::text(text));
    };
    let value = scalar::parse_plain(text);
    let fits = match (core, &value) {
        ("str" | "merge", _) => return Ok(Value::text(text)),
        ("null", Value::Null) | ("bool", Value::Bool(_)) | ("int", Value::Int(_)) => true,
        ("float", Value::Float(_) | Value::Int(_)) => true,
        ("timestamp", Value::Text(_)) => true,
        _ => false,
    };
    if fits {
        Ok(value)
    } else {
        let message = format!("cannot decode {text:?} as a !!{core}");
        Err(ComposeError::new(position, message))
    }
}

/// Returns the last part of a tag: `reset` for `!reset`.
fn tag_name(tag: &str) -> &str {
    tag.rsplit(['!', ':']).next().unwrap_or(tag)
}

fn merge_mode(tag: &str) -> MergeMode {
    match tag_name(tag) {
        "reset" => MergeMode::Reset,
        "override" => MergeMode::Override,
        _ => MergeMode::Combine,
    }
}

/// Unknown tags are ignored, as by Docker's client. Ignoring `!!binary` would leave
/// the value in base 64.
fn reject_binary_tag(tag: Option<&str>, position: Position) -> Result<(), ComposeError> {
    if tag.map(tag_name) == Some("binary") {
        let message = "the tag \"binary\" has no meaning in a stack file: leave it out";
        return Err(ComposeError::new(position, message));
    }
    Ok(())
}
