//! Converts `--filter` to the API's format.

use std::collections::BTreeMap;

use skep_compose::NAMESPACE_LABEL;
use skep_console::exit::Exit;

/// Filters by key; the API's document is `{"key":{"value":true}}`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    values: BTreeMap<String, Vec<String>>,
}

impl Filters {
    /// Selects every object.
    pub fn none() -> Self {
        Self::default()
    }

    pub fn of(key: &str, value: &str) -> Self {
        let mut filters = Self::default();
        filters.add(key, value);
        filters
    }

    /// Selects the objects of a stack.
    pub fn of_stack(stack: &str) -> Self {
        Self::of("label", &format!("{NAMESPACE_LABEL}={stack}"))
    }

    /// Parses `KEY=VALUE` arguments.
    pub fn parse(args: &[String]) -> Result<Self, Exit> {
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

    pub fn add(&mut self, key: impl Into<String>, value: impl Into<String>) {
        self.values
            .entry(key.into())
            .or_default()
            .push(value.into());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub fn get(&self, key: &str) -> &[String] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn contains(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    pub fn remove(&mut self, key: &str) {
        self.values.remove(key);
    }

    pub(crate) fn to_json(&self) -> String {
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
