//! Reads the labels that switch something on or off.

use crate::Labels;

/// Parses the spellings of a boolean that Go, YAML 1.1 and shells use, in any case.
pub fn parse_bool(text: &str) -> Option<bool> {
    let is_any = |words: [&str; 6]| words.iter().any(|it| it.eq_ignore_ascii_case(text.trim()));
    if is_any(["true", "t", "yes", "y", "on", "1"]) {
        return Some(true);
    }
    is_any(["false", "f", "no", "n", "off", "0"]).then_some(false)
}

/// Returns the value of a boolean label, or `None` if it is absent or invalid.
pub fn label_bool(labels: &Labels, name: &str) -> Option<bool> {
    parse_bool(labels.get(name)?)
}
