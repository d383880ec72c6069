//! Formats the states, labels and times of a swarm's objects as Docker's client does.

use skep_console::time::Timestamp;
use skep_model::{Labels, WallTime};

/// Converts the first letter to upper case and the rest to lower case, for displaying states.
pub(crate) fn capitalised(text: &str) -> String {
    let lower = text.to_lowercase();
    let mut chars = lower.chars();
    chars
        .next()
        .map(|first| first.to_uppercase().chain(chars).collect())
        .unwrap_or_default()
}

/// Returns the seconds since `time`, or 0 if it is unset.
pub(crate) fn age_seconds(time: WallTime) -> i64 {
    let timestamp = (!time.is_never()).then(|| Timestamp::from(time));
    timestamp.map_or(0, Timestamp::age_seconds)
}

/// Formats labels for `--pretty`, one per line. Returns an empty string if there are none.
pub(crate) fn labels_text(title: &str, labels: &Labels) -> String {
    let mut text = String::new();
    for (key, value) in labels {
        text += &if value.is_empty() {
            format!(" - {key}\n")
        } else {
            format!(" - {key}={value}\n")
        };
    }
    if text.is_empty() {
        text
    } else {
        format!("{title}\n{text}")
    }
}

/// Formats a time for `--pretty`. Docker's pretty printer lowercases the time zone name.
pub(crate) fn time_text(time: WallTime) -> String {
    Timestamp::from(time).format_go_utc().to_lowercase()
}
