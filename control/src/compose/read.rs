//! Builds nodes from YAML events. Resolves anchors, merge keys and scalar types, and bounds the
//! memory that hostile input can use.
//!
//! The rules follow Docker's client: only the first document is read, duplicate keys are errors,
//! `<<` adds only missing keys, and the first of several merged mappings wins.

use super::node::{Entry, Merge, Node, Value};
use super::problem::{Place, Problem};
use super::yaml::{self, CORE_TAG, Event, Kind};
use super::{encoding, scalar};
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
pub(super) fn document(text: &str) -> Result<(Vec<Entry>, Option<Place>), Problem> {
    let start = Place { line: 1, column: 1 };
    if text.len() > FILE_BYTES_MAX {
        return Err(Problem::new(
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
        return Err(Problem::new(start, NOT_A_MAPPING));
    };
    let node = composer.node(first)?;
    match node.value {
        Value::Map(entries) => Ok((entries, document.more)),
        _ => Err(node.wrong(NOT_A_MAPPING)),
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
    fn next(&mut self) -> Option<Event> {
        self.events.next().filter(|event| event.kind != Kind::End)
    }

    /// Builds the node that starts with `event`. The parser has already bounded the depth.
    fn node(&mut self, event: Event) -> Result<Node, Problem> {
        let (place, tag) = (event.place, event.tag.as_deref());
        let before = self.weight;
        self.weigh(1, place)?;
        if let Some(anchor) = &event.anchor {
            self.anchors.insert(anchor.clone(), None);
        }
        refuse_binary(tag, place)?;
        let value = match event.kind {
            Kind::Alias(anchor) => return self.alias(&anchor, place),
            Kind::Scalar { text, is_plain } => {
                self.weigh(text.len() / TEXT_PER_WEIGHT, place)?;
                scalar_value(&text, is_plain, tag, place)?
            }
            Kind::ListStart => self.list()?,
            Kind::MappingStart => self.mapping()?,
            Kind::End => return Err(Problem::new(place, "a value is missing")),
        };
        let node = Node {
            place,
            value,
            merge: tag.map_or(Merge::Both, merge_of),
        };
        // If the node redefines this anchor inside itself, that later definition wins.
        let is_open = |anchor: &String| self.anchors.get(anchor).is_some_and(Option::is_none);
        if let Some(anchor) = event.anchor.filter(is_open) {
            let weight = self.weight - before;
            self.weigh(weight, place)?;
            self.anchors.insert(anchor, Some((node.clone(), weight)));
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: &str, place: Place) -> Result<Node, Problem> {
        let weight = match self.anchors.get(anchor) {
            Some(Some((_, weight))) => *weight,
            Some(None) => return Err(Problem::new(place, "an anchor's value contains itself")),
            None => {
                let what = format!(
                    "yaml: unknown anchor '{anchor}' referenced: define &{anchor} above, \
                     or put the value in quotes"
                );
                return Err(Problem::new(place, what));
            }
        };
        self.weigh(weight, place)?;
        let known = self.anchors.get(anchor).and_then(Option::as_ref);
        Ok(known.map(|(node, _)| node.clone()).unwrap_or_default())
    }

    /// Adds `more` to the weight and fails if it exceeds the limit. Call this before allocating.
    fn weigh(&mut self, more: usize, place: Place) -> Result<(), Problem> {
        self.weight += more;
        if self.weight > WEIGHT_MAX {
            let what = "document contains excessive aliasing, or is too large for a stack file";
            return Err(Problem::new(place, what));
        }
        Ok(())
    }

    fn list(&mut self) -> Result<Value, Problem> {
        let mut items = Vec::new();
        while let Some(event) = self.next() {
            items.push(self.node(event)?);
        }
        Ok(Value::List(items))
    }

    fn mapping(&mut self) -> Result<Value, Problem> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut lines: BTreeMap<String, usize> = BTreeMap::new();
        let mut merged = None;
        while let Some(event) = self.next() {
            let place = event.place;
            let merges = is_merge_key(&event);
            // A key keeps its spelling: `010` is not 8.
            let spelled = match &event.kind {
                Kind::Scalar { text, .. } => Some(text.clone()),
                _ => None,
            };
            let key = self.node(event)?;
            let key = spelled
                .or_else(|| scalar::shown(&key.value))
                .ok_or_else(|| Problem::new(place, "a mapping's key must be a string"))?;
            if let Some(line) = lines.insert(key.clone(), place.line) {
                let what = format!("mapping key {key:?} already defined at line {line}");
                return Err(Problem::new(place, what));
            }
            let missing = || Problem::new(place, "a value is missing");
            let event = self.next().ok_or_else(missing)?;
            let node = self.node(event)?;
            if merges {
                merged = Some(node);
            } else {
                entries.push(Entry { key, place, node });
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
) -> Result<(), Problem> {
    let sources = match merged.value {
        Value::List(items) => items,
        _ => vec![merged],
    };
    for source in sources {
        let Value::Map(more) = source.value else {
            return Err(source.wrong("map merge requires map or sequence of maps as the value"));
        };
        for entry in more {
            if !lines.contains_key(&entry.key) {
                lines.insert(entry.key.clone(), entry.place.line);
                entries.push(entry);
            }
        }
    }
    Ok(())
}

fn is_merge_key(event: &Event) -> bool {
    match (&event.kind, &event.tag) {
        (Kind::Scalar { text, .. }, _) if text != "<<" => false,
        (Kind::Scalar { .. }, Some(tag)) => tag.strip_prefix(CORE_TAG) == Some("merge"),
        (Kind::Scalar { is_plain, .. }, None) => *is_plain,
        _ => false,
    }
}

fn scalar_value(
    text: &str,
    is_plain: bool,
    tag: Option<&str>,
    place: Place,
) -> Result<Value, Problem> {
    let Some(tag) = tag.filter(|tag| merge_of(tag) == Merge::Both) else {
        return Ok(if is_plain {
            scalar::typed(text)
        } else {
            Value::text(text)
        });
    };
    let Some(core) = tag.strip_prefix(CORE_TAG) else {
        return Ok(Value::text(text));
    };
    let value = scalar::typed(text);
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
        let what = format!("cannot decode {text:?} as a !!{core}");
        Err(Problem::new(place, what))
    }
}

/// Returns the last part of a tag: `reset` for `!reset`.
fn tag_name(tag: &str) -> &str {
    tag.rsplit(['!', ':']).next().unwrap_or(tag)
}

fn merge_of(tag: &str) -> Merge {
    match tag_name(tag) {
        "reset" => Merge::Neither,
        "override" => Merge::New,
        _ => Merge::Both,
    }
}

/// Unknown tags are ignored, as by Docker's client. Ignoring `!!binary` would leave
/// the value in base 64.
fn refuse_binary(tag: Option<&str>, place: Place) -> Result<(), Problem> {
    if tag.map(tag_name) == Some("binary") {
        let what = "the tag \"binary\" has no meaning in a stack file: leave it out";
        return Err(Problem::new(place, what));
    }
    Ok(())
}
