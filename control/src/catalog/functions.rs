//! What all template functions share: their names, their arguments and their work limit.

use skep_templates::golang::{STEP_BYTES, kind, value_size};
use skep_templates::json::Value;
use std::cell::Cell;
use std::ops::RangeInclusive;

/// The functions, by their number of arguments.
#[rustfmt::skip]
pub(super) const FUNCTIONS: &[(RangeInclusive<usize>, &[&str])] = &[
    (0..=0, &["routes", "scratch"]),
    (0..=1, &["node", "nodes", "nomadServices", "services"]),
    (1..=2, &["executeTemplate", "loop", "nomadService", "service"]),
    (1..=1, &[
        "base64Decode", "base64Encode", "base64URLDecode", "base64URLEncode", "byKey", "byTag",
        "env", "explode", "key", "keyExists", "ls", "mustEnv", "parseBool", "parseFloat",
        "parseInt", "parseJSON", "parseUint", "safeLs", "safeTree", "toJSON", "toJSONPretty",
        "toLower", "toTitle", "toUnescapedJSON", "toUnescapedJSONPretty", "toUpper", "tree",
        "trimSpace",
    ]),
    (2..=2, &[
        "add", "byMeta", "contains", "containsAll", "containsAny", "containsNone",
        "containsNotAll", "divide", "envOrDefault", "in", "indent", "join", "keyOrDefault",
        "maximum", "minimum", "modulo", "multiply", "regexMatch", "split", "subtract", "trim",
        "trimPrefix", "trimSuffix",
    ]),
    (3..=3, &["regexReplaceAll", "replaceAll", "splitToMap"]),
];

pub(super) type Outcome = Result<Value, String>;

/// The arguments of a call.
#[derive(Clone, Copy)]
pub(super) struct Arguments<'a> {
    pub(super) values: &'a [Value],
}

impl<'a> Arguments<'a> {
    /// Returns an argument, or null if it was left out.
    pub(super) fn get(self, index: usize) -> &'a Value {
        static ABSENT: Value = Value::Null;
        self.values.get(index).unwrap_or(&ABSENT)
    }

    pub(super) fn text(self, index: usize) -> Result<&'a str, String> {
        match self.values.get(index) {
            None => Ok(""),
            Some(Value::String(text)) => Ok(text),
            Some(other) => Err(wrong_type("string", other)),
        }
    }

    pub(super) fn list(self, index: usize) -> Result<&'a [Value], String> {
        match self.get(index) {
            Value::List(items) => Ok(items),
            // A missing key of a map reads as one of these.
            Value::Null => Ok(&[]),
            Value::String(text) if text.is_empty() => Ok(&[]),
            other => Err(wrong_type("list", other)),
        }
    }
}

pub(super) fn wrong_type(expected: &str, value: &Value) -> String {
    let kind = kind(value);
    format!("wrong type for value; expected {expected}; got {kind}")
}

/// What is left of the work that functions may do in one rendering, in bytes.
///
/// The evaluator counts arguments and results. A function charges here, in advance, whatever can be
/// larger than its arguments.
pub(super) struct Work {
    bytes_left: Cell<usize>,
}

impl Work {
    pub(super) fn new(bytes: usize) -> Self {
        Self {
            bytes_left: Cell::new(bytes),
        }
    }

    /// Charges for `count` things of `bytes` each.
    pub(super) fn spend(&self, count: usize, bytes: usize) -> Result<(), String> {
        let left = self
            .bytes_left
            .get()
            .checked_sub(count.saturating_mul(bytes));
        self.bytes_left.set(left.unwrap_or(0));
        left.map(drop)
            .ok_or_else(|| "it becomes too long (limit \"template work\")".to_owned())
    }

    /// Charges for a value that is about to join a list or a map.
    pub(super) fn keep(&self, value: Value) -> Outcome {
        self.spend(1, STEP_BYTES + value_size(&value))?;
        Ok(value)
    }

    pub(super) fn list(&self, values: impl Iterator<Item = Value>) -> Outcome {
        let kept: Result<_, _> = values.map(|value| self.keep(value)).collect();
        kept.map(Value::List)
    }
}

/// Builds a map.
pub(super) fn map<K: Into<String>, V: Into<Value>>(
    entries: impl IntoIterator<Item = (K, V)>,
) -> Value {
    let entries = entries.into_iter().map(|(k, v)| (k.into(), v.into()));
    Value::Map(entries.collect())
}
