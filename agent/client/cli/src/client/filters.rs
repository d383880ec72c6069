//! Converts `--filter` to the API's format.

use std::collections::BTreeMap;

use crate::output::exit::Exit;

/// Filters by key; the API's document is `{"key":{"value":true}}`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Filters {
    values: BTreeMap<String, Vec<String>>,
}

impl Filters {
    /// Parses `KEY=VALUE` arguments.
    pub(crate) fn parse(args: &[String]) -> Result<Self, Exit> {
        let mut filters = Self::default();
        for arg in args.iter().filter(|w| !w.is_empty()) {
            // Flag validation has already checked for the `=`.
            let (key, value) = arg.split_once('=').ok_or_else(|| {
                Exit::failure(format!("bad format of filter (expected name=value): {arg}"))
            })?;
            filters.add(key.trim().to_lowercase(), value.trim());
        }
        Ok(filters)
    }

    pub(crate) fn add(&mut self, key: impl Into<String>, value: impl Into<String>) {
        self.values
            .entry(key.into())
            .or_default()
            .push(value.into());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(crate) fn get(&self, key: &str) -> &[String] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.values.remove(key);
    }

    pub(super) fn to_json(&self) -> String {
        let document: serde_json::Map<String, serde_json::Value> = self
            .values
            .iter()
            .map(|(key, values)| {
                let set = values.iter().map(|v| (v.clone(), true.into())).collect();
                (key.clone(), serde_json::Value::Object(set))
            })
            .collect();
        serde_json::Value::Object(document).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_serialize_to_the_apis_json_format() {
        let args = [
            "label=a=b".to_owned(),
            "Label = c".to_owned(),
            "name=x".to_owned(),
        ];
        let filters = Filters::parse(&args).unwrap();
        assert_eq!(
            filters.to_json(),
            r#"{"label":{"a=b":true,"c":true},"name":{"x":true}}"#
        );
        assert!(Filters::parse(&["nothing".to_owned()]).is_err());
    }
}
