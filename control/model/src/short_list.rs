//! Lists the names of objects in a message of bounded length.

/// The names in a list, beyond which the rest is only counted.
const NAMES_MAX: usize = 6;
/// The most bytes of each.
const NAME_BYTES_MAX: usize = 48;

/// Returns `a, b and 9 more`.
pub fn short_list(names: impl Iterator<Item = String>) -> String {
    let names: Vec<_> = names.collect();
    let shown = names.iter().take(NAMES_MAX);
    let shown = shown.map(|name| &name[..name.floor_char_boundary(NAME_BYTES_MAX)]);
    let text = shown.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => text,
        more => format!("{text} and {more} more"),
    }
}
