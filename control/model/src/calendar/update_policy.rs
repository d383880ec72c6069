//! Reads from a service's labels when the leader looks for a newer image, and when it may apply one.

use crate::labels::{
    UPDATE_EVERY_LABEL, UPDATE_LABEL, UPDATE_WINDOW_LABEL, UPDATE_WINDOW_LENGTH_LABEL,
    UPDATE_ZONE_LABEL,
};
use crate::site::Window;
use crate::updates::UpdateMode;
use crate::{Labels, SECOND};

const DAY_MS: u64 = 86_400_000;
const WINDOW_SECONDS_DEFAULT: u64 = 3_600;
/// A shorter window could pass between two looks at the clock.
const WINDOW_SECONDS_MIN: u64 = 60;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdatePolicy {
    pub mode: UpdateMode,
    pub interval_ms: u64,
    pub window: Option<Window>,
}

impl UpdatePolicy {
    /// Returns `None` if the labels ask for no updates.
    ///
    /// # Errors
    /// The message names the invalid label and the expected format.
    pub fn from_labels(labels: &Labels) -> Result<Option<Self>, String> {
        let get = |label| labels.get(label).map(String::as_str);
        let needs = |needed: &str, dependants: &[&str]| {
            let lone = dependants.iter().find(|label| labels.contains_key(**label));
            lone.map_or(Ok(()), |label| {
                Err(format!("label {label} has no effect without {needed}"))
            })
        };
        let mode = match get(UPDATE_LABEL) {
            None => {
                return needs(UPDATE_LABEL, &[UPDATE_EVERY_LABEL, UPDATE_WINDOW_LABEL])
                    .map(|()| None);
            }
            Some("notify") => UpdateMode::Notify,
            Some("apply") => UpdateMode::Apply,
            Some(other) => {
                return Err(format!(
                    "label {UPDATE_LABEL} is notify or apply, and not {other:?}"
                ));
            }
        };
        let interval_ms = get(UPDATE_EVERY_LABEL).map_or(Some(DAY_MS), parse_interval_ms);
        let interval_ms = interval_ms.ok_or_else(|| {
            format!("label {UPDATE_EVERY_LABEL} is an interval such as 12h, 1d or 2w")
        })?;
        let window = match get(UPDATE_WINDOW_LABEL) {
            Some(cron) => Some(parse_window(
                cron,
                get(UPDATE_ZONE_LABEL),
                get(UPDATE_WINDOW_LENGTH_LABEL),
            )?),
            None => {
                let details = [UPDATE_ZONE_LABEL, UPDATE_WINDOW_LENGTH_LABEL];
                needs(UPDATE_WINDOW_LABEL, &details)?;
                None
            }
        };
        Ok(Some(Self {
            mode,
            interval_ms,
            window,
        }))
    }
}

fn parse_window(cron: &str, zone: Option<&str>, length: Option<&str>) -> Result<Window, String> {
    let seconds = length.map_or(Some(WINDOW_SECONDS_DEFAULT), |text| {
        u64::try_from(skep_units::parse_duration(text).ok()? / SECOND).ok()
    });
    let seconds = seconds.filter(|seconds| *seconds >= WINDOW_SECONDS_MIN);
    let window = Window {
        cron: cron.to_owned(),
        zone: zone.unwrap_or("UTC").to_owned(),
        seconds: seconds.ok_or_else(|| {
            format!("label {UPDATE_WINDOW_LENGTH_LABEL} is a duration of 1m or more, such as 2h")
        })?,
    };
    let checked = window.check();
    checked.map_err(|reason| format!("label {UPDATE_WINDOW_LABEL}: {reason}"))?;
    Ok(window)
}

/// Parses the duration of Compose's `every_DURATION`: numbers, each followed by w, d, h, m or s.
pub fn parse_interval_ms(text: &str) -> Option<u64> {
    let mut total_ms = 0_u64;
    for part in text.split_inclusive(|letter: char| !letter.is_ascii_digit()) {
        let (number, unit) = part.split_at_checked(part.len() - 1)?;
        let unit_ms = match unit {
            "w" => 7 * DAY_MS,
            "d" => DAY_MS,
            "h" => 3_600_000,
            "m" => 60_000,
            "s" => 1_000,
            _ => return None,
        };
        total_ms = total_ms.checked_add(number.parse::<u64>().ok()?.checked_mul(unit_ms)?)?;
    }
    (total_ms > 0).then_some(total_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_has_the_units_of_compose() {
        for (text, expected) in [
            ("1w2d", Some(9 * DAY_MS)),
            ("1h30m", Some(5_400_000)),
            ("45s", Some(45_000)),
            ("", None),
            ("0s", None),
            ("12", None),
            ("h", None),
            ("1.5h", None),
            ("-1h", None),
            ("1é", None),
            ("99999999999999999w", None),
        ] {
            assert_eq!(parse_interval_ms(text), expected, "{text}");
        }
    }

    #[test]
    fn a_label_that_would_have_no_effect_is_refused_by_name() {
        for (labels, refusal) in [
            ("=always", "notify or apply"),
            (".every=1d", "without skep.update"),
            ("=apply,.every=soon", "skep.update.every"),
            ("=apply,.zone=UTC", "without skep.update.window"),
            ("=apply,.window=at night", "skep.update.window:"),
            ("=apply,.window=@daily,.window-length=5s", "1m or more"),
        ] {
            let pairs = labels.split(',').map(|pair| pair.split_once('=').unwrap());
            let labels = pairs
                .map(|(name, value)| (format!("{UPDATE_LABEL}{name}"), value.to_owned()))
                .collect();
            let error = UpdatePolicy::from_labels(&labels).unwrap_err();
            assert!(error.contains(refusal), "{error}");
        }
    }
}
