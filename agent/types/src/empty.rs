//! Serde helpers that encode empty values as Go does.

use serde::{Serialize, Serializer};
use skep_control::model::Labels;

/// Returns true for a value that Go's `omitempty` omits.
pub(crate) fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes an empty list or map as `null`, like Go's nil slices and maps.
pub(crate) fn null_if_empty<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Default + PartialEq + Serialize,
    S: Serializer,
{
    match is_empty(value) {
        true => serializer.serialize_none(),
        false => value.serialize(serializer),
    }
}

/// Returns the entries whose value is not empty.
pub(crate) fn non_empty_entries(map: &Labels) -> Labels {
    let mut map = map.clone();
    map.retain(|_, value| !value.is_empty());
    map
}
