//! Adapts Docker's template functions to table rows and headers.

use skep_templates::golang::{Context, Docker};
use skep_templates::json::Value;

/// Returns whether the function `name` leaves a table header unchanged.
pub(super) fn preserves_headers(name: &str) -> bool {
    matches!(
        name,
        "json" | "split" | "join" | "title" | "lower" | "upper" | "truncate"
    )
}

/// Calls one of Docker's template functions. Returns `None` for Go's built-in functions.
pub(super) fn call(name: &str, arguments: &[Value]) -> Option<Result<Value, String>> {
    match (name, arguments) {
        ("json", [value]) => Some(Ok(without_internal_fields(value).to_json().into())),
        _ => Docker.call(name, arguments),
    }
}

/// Serializes a row as JSON, escaping `<`, `>` and `&` as Go does.
pub(super) fn row_json(row: &Value) -> String {
    let json = without_internal_fields(row).to_json();
    json.replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

/// Returns a row without its internal lookup fields, whose keys start with NUL.
fn without_internal_fields(value: &Value) -> Value {
    match value {
        Value::Map(entries) => Value::Map(
            entries
                .iter()
                .filter(|(k, _)| !k.starts_with('\0'))
                .cloned()
                .collect(),
        ),
        other => other.clone(),
    }
}
