//! consul-template's functions for lists, maps and JSON, and its `scratch`.

use super::functions::{Arguments, Outcome, Work, map, wrong_type};
use super::lookup::struct_fields;
use skep_templates::golang::{STEP_BYTES, check_arity, value_size};
use skep_templates::json::Value;
use std::collections::BTreeMap;

/// Maximum nesting of a value that a template builds. Copying a value uses stack for each level.
const NESTING_MAX: usize = 32;

/// Calls a function. Returns `Ok(None)` if it is not one of this module's.
pub(super) fn call(name: &str, given: Arguments<'_>, work: &Work) -> Result<Option<Value>, String> {
    Ok(Some(match name {
        "in" => has(given.get(0), given.get(1)).into(),
        "contains" => has(given.get(1), given.get(0)).into(),
        "containsAll" | "containsAny" | "containsNone" | "containsNotAll" => {
            let wanted = given.list(0)?;
            let within = given.get(1);
            work.spend(wanted.len(), value_size(within))?;
            let found = wanted.iter().filter(|it| has(within, it)).count();
            Value::Bool(match name {
                "containsAll" => found == wanted.len(),
                "containsNotAll" => found != wanted.len(),
                "containsAny" => found != 0,
                _ => found == 0,
            })
        }
        "byTag" => group(given.list(0)?, work, |item| {
            let tags = item.get("Tags").ok_or("expected services or instances")?;
            Ok(tags
                .elements()
                .iter()
                .map(|it| it.str().to_owned())
                .collect())
        })?,
        "byMeta" => {
            let names = given.text(0)?;
            group(given.list(1)?, work, |item| {
                let meta = item.get("ServiceMeta").ok_or("expected instances")?;
                work.spend(names.split(',').count(), STEP_BYTES + value_size(meta))?;
                work.spend(1, names.len())?;
                let parts: Result<Vec<_>, _> =
                    names.split(',').map(|it| meta_key(meta, it)).collect();
                Ok(vec![parts?.join("_")])
            })?
        }
        "byKey" => by_key(given.list(0)?),
        "explode" => {
            let pairs = given.list(0)?.iter();
            explode(
                pairs.map(|it| (it.text("Key"), it.text("Value"))).collect(),
                0,
            )?
        }
        "parseJSON" => match given.text(0)? {
            "" => Value::Map(Vec::new()),
            text => {
                work.spend(text.len(), STEP_BYTES / 2)?;
                let parsed = Value::parse(text.as_bytes()).map_err(|_| "invalid JSON")?;
                check_nesting(&parsed, 0)?;
                as_go(&parsed, false)
            }
        },
        "toJSON" | "toJSONPretty" | "toUnescapedJSON" | "toUnescapedJSONPretty" => {
            // An escape has at most six bytes.
            work.spend(6, value_size(given.get(0)))?;
            to_json(name, given.get(0))?.into()
        }
        _ => return Ok(None),
    }))
}

/// Returns true if a list has an item, or a string has a part.
pub(super) fn has(within: &Value, wanted: &Value) -> bool {
    match (within, wanted) {
        (Value::List(_), Value::List(_) | Value::Map(_)) => false,
        (Value::List(items), _) => items.contains(wanted),
        (Value::String(text), Value::String(part)) => text.contains(part),
        _ => false,
    }
}

/// Files each item under each of its keys.
fn group(
    items: &[Value],
    work: &Work,
    keys: impl Fn(&Value) -> Result<Vec<String>, String>,
) -> Outcome {
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for item in items {
        for key in keys(item)? {
            groups
                .entry(key)
                .or_default()
                .push(work.keep(item.clone())?);
        }
    }
    Ok(map(groups.into_iter().map(|(k, v)| (k, Value::List(v)))))
}

/// Returns the part of a `byMeta` key for `NAME` or `NAME|int`.
fn meta_key(meta: &Value, name: &str) -> Result<String, String> {
    let value = |name| meta.get(name).map(Value::str).filter(|it| !it.is_empty());
    let key = match name.strip_suffix("|int") {
        Some(name) => {
            let number = value(name).unwrap_or("0").parse::<i64>();
            format!(
                "{:05}",
                number.map_err(|_| "cannot parse a value as a number")?
            )
        }
        None => value(name).map_or_else(|| format!("_no_{name}_"), str::to_owned),
    };
    Ok(key.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_"))
}

fn by_key(pairs: &[Value]) -> Value {
    let mut directories: BTreeMap<&str, BTreeMap<&str, Value>> = BTreeMap::new();
    for pair in pairs {
        if let Some((directory, key)) = pair.text("Key").split_once('/') {
            let mut pair = pair.clone();
            pair.set("Key", key);
            directories.entry(directory).or_default().insert(key, pair);
        }
    }
    map(directories.into_iter().map(|(k, v)| (k, map(v))))
}

fn explode(pairs: Vec<(&str, &str)>, depth: usize) -> Outcome {
    check_nesting(&Value::Null, depth)?;
    let mut entries = BTreeMap::new();
    let mut directories = BTreeMap::<_, Vec<_>>::new();
    for (key, value) in pairs {
        match key.split_once('/') {
            Some((directory, rest)) => directories
                .entry(directory)
                .or_default()
                .push((rest, value)),
            None => drop(entries.insert(key, Value::from(value))),
        }
    }
    for (directory, pairs) in directories {
        entries.insert(directory, explode(pairs, depth + 1)?);
    }
    Ok(map(entries))
}

fn check_nesting(value: &Value, depth: usize) -> Result<(), String> {
    match value {
        _ if depth > NESTING_MAX => Err(format!("a value has more than {NESTING_MAX} levels")),
        Value::List(items) => items.iter().try_for_each(|it| check_nesting(it, depth + 1)),
        Value::Map(all) => all
            .iter()
            .try_for_each(|it| check_nesting(&it.1, depth + 1)),
        _ => Ok(()),
    }
}

/// Converts a value as Go's JSON package does: maps are sorted, every number that it reads is a
/// float, and it writes a whole float without a fraction.
fn as_go(value: &Value, is_written: bool) -> Value {
    let convert = |value| as_go(value, is_written);
    match value {
        Value::Int(number) if !is_written => Value::Float(*number as f64),
        Value::Float(number) if is_written && value.as_int() as f64 == *number => {
            Value::Int(value.as_int())
        }
        Value::List(items) => Value::List(items.iter().map(convert).collect()),
        Value::Map(entries) => {
            let entries = entries.iter().map(|(k, v)| (k.as_str(), convert(v)));
            match struct_fields(value) {
                Some(_) => map(entries),
                None => map(entries.collect::<BTreeMap<_, _>>()),
            }
        }
        other => other.clone(),
    }
}

fn to_json(function: &str, value: &Value) -> Result<String, String> {
    let value = as_go(value, true);
    let mut text = if function.ends_with("Pretty") {
        serde_json::to_string_pretty(&value).map_err(|error| error.to_string())?
    } else {
        value.to_json()
    };
    if !function.contains("Unescaped") {
        for (mark, escape) in [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026")] {
            text = text.replace(mark, escape);
        }
    }
    Ok(text)
}

/// What a template has stored with `scratch.Set` and its kin, during one rendering.
#[derive(Default)]
pub(super) struct Scratch {
    values: BTreeMap<String, Value>,
    maps: BTreeMap<String, BTreeMap<String, Value>>,
}

impl Scratch {
    /// Returns what the function `scratch` returns. Its methods are those of [`Scratch::call`].
    pub(super) fn handle() -> Value {
        map([("scratch", Value::Null)])
    }

    pub(super) fn call(&mut self, method: &str, given: Arguments<'_>) -> Outcome {
        let arity = match method {
            "Key" | "Get" | "MapValues" => 1,
            "Set" | "SetX" => 2,
            "MapSet" | "MapSetX" => 3,
            _ => return Err("scratch has no such method".to_owned()),
        };
        check_arity(method, arity, given.values)?;
        let key = given.text(0)?;
        let value = given.get(arity - 1);
        check_nesting(value, 0)?;
        let exists = self.values.contains_key(key) || self.maps.contains_key(key);
        match (method, self.maps.get(key)) {
            ("Key", _) => return Ok(exists.into()),
            ("Get", Some(entries)) => return Ok(map(entries.clone())),
            ("Get", None) => return Ok(self.values.get(key).cloned().unwrap_or_default()),
            ("MapValues", entries) => {
                let values = entries.into_iter().flat_map(BTreeMap::values);
                return Ok(Value::List(values.cloned().collect()));
            }
            ("SetX", _) if exists => {}
            ("Set" | "SetX", _) => {
                self.maps.remove(key);
                self.values.remove(key);
                if let Value::Map(entries) = value
                    && struct_fields(value).is_none()
                {
                    self.maps
                        .insert(key.to_owned(), entries.iter().cloned().collect());
                } else {
                    self.values.insert(key.to_owned(), value.clone());
                }
            }
            _ => {
                if let Some(other) = self.values.get(key) {
                    return Err(wrong_type("map", other));
                }
                let entries = self.maps.entry(key.to_owned()).or_default();
                let name = given.text(1)?;
                if method == "MapSet" || !entries.contains_key(name) {
                    entries.insert(name.to_owned(), value.clone());
                }
            }
        }
        Ok("".into())
    }
}
