//! Serializes values as Docker's Go structs do: with `omitempty`, and with `null` for nil slices
//! and maps.
//!
//! The types of `skep_model` cannot have such serde attributes, because they are also
//! stored with postcard, which needs every field. [`Object`] applies the rules to their JSON.

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

/// For `skip_serializing_if`: Go's `omitempty`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// For `serialize_with`: writes an empty list or map as `null`.
pub(crate) fn null_if_empty<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Default + PartialEq + Serialize,
    S: Serializer,
{
    (!is_default(value)).then_some(value).serialize(serializer)
}

/// For `serialize_with`: sorts the members of a type from another crate by name.
pub(crate) fn sorted<S: Serializer>(
    value: &impl Serialize,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let value = serde_json::to_value(value).map_err(serde::ser::Error::custom)?;
    value.serialize(serializer)
}

/// The JSON members of a struct, sorted by name.
#[derive(Serialize)]
#[serde(transparent)]
pub(crate) struct Object {
    members: Map<String, Value>,
}

impl Object {
    /// Serializes a struct. That fails only for maps with non-string keys, and the API has none.
    pub(crate) fn of(value: &impl Serialize) -> Self {
        match serde_json::to_value(value) {
            Ok(Value::Object(members)) => Self { members },
            _ => Self {
                members: Map::new(),
            },
        }
    }

    /// Adds or replaces a member.
    pub(crate) fn with(mut self, name: &str, value: impl Serialize) -> Self {
        let value = serde_json::to_value(value).unwrap_or_default();
        self.members.insert(name.to_owned(), value);
        self
    }

    /// Adds the members of `other` that this object lacks.
    pub(crate) fn or(self, mut other: Self) -> Self {
        other.members.extend(self.members);
        other
    }

    /// Removes all but the named members.
    pub(crate) fn only(mut self, names: &[&str]) -> Self {
        self.members
            .retain(|name, _| names.contains(&name.as_str()));
        self
    }

    /// Removes the named members if they are empty: `omitempty` on a value.
    pub(crate) fn omit_empty(mut self, names: &[&str]) -> Self {
        self.members
            .retain(|name, value| !is_empty(value) || !names.contains(&name.as_str()));
        self
    }

    /// Removes every empty member. Nested objects are not changed.
    pub(crate) fn omit_all_empty(mut self) -> Self {
        self.members.retain(|_, value| !is_empty(value));
        self
    }

    /// Removes the named members if they are null: `omitempty` on a pointer, which keeps `false`,
    /// 0 and `{}`.
    pub(crate) fn omit_null(mut self, names: &[&str]) -> Self {
        self.members
            .retain(|name, value| !value.is_null() || !names.contains(&name.as_str()));
        self
    }

    /// Sets the named members to null if they are empty: a nil slice or map.
    pub(crate) fn null_empty(mut self, names: &[&str]) -> Self {
        for (name, value) in &mut self.members {
            if is_empty(value) && names.contains(&name.as_str()) {
                *value = Value::Null;
            }
        }
        self
    }
}

/// Returns true for values that Go's `omitempty` omits.
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(on) => !on,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_named_members_are_omitted_or_nulled() {
        let object = json!({"A": "", "B": 0, "C": null, "D": [], "E": [], "F": null});
        let object = Object::of(&object)
            .omit_empty(&["A"])
            .omit_null(&["B", "C"])
            .null_empty(&["D"]);
        assert_eq!(
            json!(object),
            json!({"B": 0, "D": null, "E": [], "F": null})
        );
    }
}
