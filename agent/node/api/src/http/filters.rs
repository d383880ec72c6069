//! The `filters` query parameter of the list, prune and events routes.

use regex::RegexBuilder;
use serde_json::Value;
use skep_base::error::{Error, Result};
use skep_model::Labels;
use std::collections::BTreeMap;

/// Size limit for a compiled name pattern, which is untrusted input.
const PATTERN_BYTES_MAX: usize = 64 << 10;

/// Maps each key to its values. Keys are combined with AND, and the values of one key with OR
/// (labels with AND).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filters {
    values: BTreeMap<String, Vec<String>>,
}

impl Filters {
    /// Parses both of Docker's forms, `{"k":{"v":true}}` and `{"k":["v"]}`. Rejects keys not in
    /// `allowed`.
    pub(crate) fn parse(raw: &str, allowed: &[&str]) -> Result<Self> {
        if raw.is_empty() {
            return Ok(Self::default());
        }
        let bad = || Error::invalid("invalid filter");
        let Ok(Value::Object(keys)) = serde_json::from_str(raw) else {
            return Err(bad());
        };
        let mut filters = BTreeMap::new();
        for (key, values) in keys {
            if !allowed.contains(&key.as_str()) {
                return Err(Error::invalid(format!("invalid filter '{key}'")));
            }
            let values: Option<Vec<String>> = match values {
                Value::Object(values) => Some(values.into_iter().map(|(value, _)| value).collect()),
                Value::Array(values) => values
                    .iter()
                    .map(|value| value.as_str().map(str::to_owned))
                    .collect(),
                _ => None,
            };
            let values = values.ok_or_else(bad)?;
            if !values.is_empty() {
                filters.insert(key, values);
            }
        }
        Ok(Self { values: filters })
    }

    pub(crate) fn values(&self, key: &str) -> &[String] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// Returns true if the key is absent or `value` equals one of its values.
    pub(crate) fn matches_exact(&self, key: &str, value: &str) -> bool {
        self.matches_any(key, |filter| filter == value)
    }

    /// Returns true if the key is absent or `value` starts with one of its values. Used for IDs.
    pub(crate) fn matches_prefix(&self, key: &str, value: &str) -> bool {
        self.matches_any(key, |filter| value.starts_with(filter))
    }

    /// Returns true if the key is absent or one of its values matches `value` as a regular
    /// expression. An invalid expression is matched as a substring. Used for names.
    pub(crate) fn matches_pattern(&self, key: &str, value: &str) -> bool {
        self.matches_any(key, |filter| {
            match RegexBuilder::new(filter)
                .size_limit(PATTERN_BYTES_MAX)
                .build()
            {
                Ok(pattern) => pattern.is_match(value),
                Err(_) => value.contains(filter),
            }
        })
    }

    /// Returns true if the key is absent or `test` accepts one of its values.
    pub(crate) fn matches_any(&self, key: &str, test: impl FnMut(&str) -> bool) -> bool {
        match self.values.get(key) {
            None => true,
            Some(values) => values.iter().map(String::as_str).any(test),
        }
    }

    /// Returns true if the labels match every `k` or `k=v` under the key.
    pub(crate) fn matches_labels(&self, key: &str, labels: &Labels) -> bool {
        self.values(key)
            .iter()
            .all(|filter| has_label(filter, labels))
    }

    /// Returns true if the labels match no `k` or `k=v` under the key (`label!`).
    pub(crate) fn excludes_labels(&self, key: &str, labels: &Labels) -> bool {
        !self
            .values(key)
            .iter()
            .any(|filter| has_label(filter, labels))
    }

    /// Parses a key that takes a single boolean.
    pub(crate) fn flag(&self, key: &str) -> Result<Option<bool>> {
        match self.values(key) {
            [] => Ok(None),
            [one] if matches!(one.as_str(), "1" | "true" | "True" | "TRUE" | "t") => Ok(Some(true)),
            [one] if matches!(one.as_str(), "0" | "false" | "False" | "FALSE" | "f") => {
                Ok(Some(false))
            }
            values => Err(Self::bad_value(key, values)),
        }
    }

    /// Rejects values that are not in `allowed`, ignoring case.
    pub(crate) fn check_values(&self, key: &str, allowed: &[&str]) -> Result<()> {
        let is_allowed = |value: &&String| allowed.iter().any(|k| value.eq_ignore_ascii_case(k));
        match self.values(key).iter().find(|value| !is_allowed(value)) {
            None => Ok(()),
            Some(value) => Err(Error::invalid(format!("Invalid {key} filter: '{value}'"))),
        }
    }

    /// Returns the error for an invalid filter value.
    pub(crate) fn bad_value(key: &str, values: &[String]) -> Error {
        Error::invalid(format!("invalid filter '{key}=[{}]'", values.join(" ")))
    }
}

fn has_label(filter: &str, labels: &Labels) -> bool {
    match filter.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
        None => labels.contains_key(filter),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_both_forms_and_rejects_unknown_keys() {
        let allowed = ["label", "name"];
        let map = Filters::parse(r#"{"label":{"a=b":true,"c":true}}"#, &allowed).unwrap();
        let list = Filters::parse(r#"{"label":["a=b","c"]}"#, &allowed).unwrap();
        assert_eq!(map, list);
        assert_eq!(Filters::parse("", &allowed).unwrap(), Filters::default());
        let unknown = Filters::parse(r#"{"x":["1"]}"#, &allowed).unwrap_err();
        assert_eq!(unknown.message, "invalid filter 'x'");
        for bad in ["{", "[]", r#"{"name":1}"#, r#"{"name":[1]}"#] {
            assert_eq!(
                Filters::parse(bad, &allowed).unwrap_err().message,
                "invalid filter"
            );
        }
    }

    #[test]
    fn matching() {
        let filters = Filters::parse(
            r#"{"name":["^/we","("],"label":["a=b","c"],"all":["true"],"odd":["maybe"]}"#,
            &["name", "label", "all", "odd"],
        )
        .unwrap();
        assert!(
            filters.matches_pattern("name", "/web") && !filters.matches_pattern("name", "/a/we")
        );
        assert!(filters.matches_pattern("name", "a(b") && filters.matches_exact("missing", "x"));
        let labels = |pairs: &[(&str, &str)]| -> Labels {
            pairs
                .iter()
                .map(|(k, v)| (k.to_string(), v.to_string()))
                .collect()
        };
        assert!(filters.matches_labels("label", &labels(&[("a", "b"), ("c", "x")])));
        assert!(!filters.matches_labels("label", &labels(&[("a", "b")])));
        assert!(!filters.excludes_labels("label", &labels(&[("a", "b")])));
        assert_eq!(filters.flag("all").unwrap(), Some(true));
        assert_eq!(
            filters.flag("odd").unwrap_err().message,
            "invalid filter 'odd=[maybe]'"
        );
    }
}
