//! The options of the volume driver `replicated`.

use crate::*;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

pub const DRIVER: &str = "replicated";

/// Each replica costs the primary a pause in each interval.
const COPIES_MAX: usize = 5;
const NANOS_PER_MS: i64 = 1_000_000;
const YEAR_MS: u64 = 365 * 24 * 3_600_000;
/// Leaves room in a file name for `.diverged-N`.
const NAME_BYTES_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// Counts the primary.
    pub copies: usize,
    pub interval_ms: u64,
    pub max_pause_ms: u64,
    pub is_auto_failover: bool,
    pub max_loss_ms: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            copies: 2,
            interval_ms: 60_000,
            max_pause_ms: 1_000,
            is_auto_failover: false,
            max_loss_ms: 300_000,
        }
    }
}

impl Options {
    /// Parses the driver options of the volume `name`.
    ///
    /// # Errors
    /// Names the option and the values that it takes.
    pub fn parse(name: &str, given: &Labels) -> Result<Self, String> {
        let mut options = Self::default();
        for (key, value) in given {
            options.set(key, value).map_err(|remedy| {
                format!("volume {name}: invalid driver option {key}={value:?}: {remedy}")
            })?;
        }
        Ok(options)
    }

    /// Like `parse`, for options that belong to no one volume.
    pub fn check(given: &Labels) -> Result<(), String> {
        given.iter().try_for_each(|(key, value)| {
            let result = Self::default().set(key, value);
            result.map_err(|remedy| format!("invalid option {key}={value:?}: {remedy}"))
        })
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "copies" => {
                let count = value
                    .parse()
                    .ok()
                    .filter(|it| (1..=COPIES_MAX).contains(it));
                self.copies =
                    count.ok_or(format!("use 1 to {COPIES_MAX}, which counts the primary"))?;
            }
            "interval" => self.interval_ms = parse_ms(value, 100..=YEAR_MS)?,
            "max-pause" => self.max_pause_ms = parse_ms(value, 1..=90_000)?,
            "max-loss" => self.max_loss_ms = parse_ms(value, 1..=YEAR_MS)?,
            "failover" if ["manual", "auto"].contains(&value) => {
                self.is_auto_failover = value == "auto"
            }
            "failover" => return Err("use manual or auto".into()),
            // The volume's `PointPolicy` holds it.
            super::KEEP_OPTION => drop(super::parse_keep(value)?),
            _ => {
                return Err(
                    "the options are copies, interval, max-pause, failover, max-loss and keep"
                        .into(),
                );
            }
        }
        Ok(())
    }

    pub fn to_labels(self) -> Labels {
        let failover = if self.is_auto_failover {
            "auto"
        } else {
            "manual"
        };
        let pairs = [
            ("copies", self.copies.to_string()),
            ("interval", duration(self.interval_ms)),
            ("max-pause", duration(self.max_pause_ms)),
            ("failover", failover.to_owned()),
            ("max-loss", duration(self.max_loss_ms)),
        ];
        pairs.map(|(key, value)| (key.to_owned(), value)).into()
    }

    /// Returns the options that keep the promises of all.
    pub fn strictest(all: impl IntoIterator<Item = Self>) -> Option<Self> {
        all.into_iter().reduce(|one, other| Self {
            copies: one.copies.max(other.copies),
            interval_ms: one.interval_ms.min(other.interval_ms),
            max_pause_ms: one.max_pause_ms.min(other.max_pause_ms),
            is_auto_failover: one.is_auto_failover && other.is_auto_failover,
            max_loss_ms: one.max_loss_ms.min(other.max_loss_ms),
        })
    }

    /// Returns the options that are known to be someone's choice, because they are not the defaults.
    pub fn chosen(self) -> Labels {
        let defaults = Self::default().to_labels();
        let mut labels = self.to_labels();
        labels.retain(|key, value| defaults.get(key) != Some(value));
        labels
    }

    /// Returns the options of volumes that share their rounds. One that is `written` wins over a
    /// default, and the strictest of several wins.
    pub fn merged(written: &[Labels]) -> Self {
        let mut merged = Self::default();
        for key in merged.to_labels().into_keys() {
            let values = written.iter().filter_map(|labels| labels.get(&key));
            let each = values.filter_map(|value| {
                let mut options = merged;
                options.set(&key, value).ok().map(|()| options)
            });
            merged = Self::strictest(each).unwrap_or(merged);
        }
        merged
    }

    /// Returns the driver options of a mount that names the driver, as they are written.
    pub fn written(mount: &Mount) -> Option<&Labels> {
        let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
        (driver.name == DRIVER).then_some(&driver.options)
    }

    /// Returns the options of a mount that names the driver.
    pub fn of(mount: &Mount) -> Option<Result<Self, String>> {
        Self::written(mount).map(|written| Self::parse(&mount.source, written))
    }

    /// Returns why an automatic failover could not be relied on.
    pub fn failover_warning(self, managers: usize) -> Option<String> {
        let reason = match () {
            () if !self.is_auto_failover => return None,
            () if self.copies < 2 => "a replica: set copies to 2 or more",
            () if managers < 3 => {
                "three managers, or a manager's failure ends the quorum and stops the tasks: add \
                 managers"
            }
            () if self.max_loss_ms <= self.interval_ms => {
                "a max-loss that is longer than the interval"
            }
            () => return None,
        };
        Some(format!("failover=auto needs {reason}"))
    }
}

fn parse_ms(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let ms = skep_units::parse_duration(text)
        .ok()
        .and_then(|nanos| u64::try_from(nanos / NANOS_PER_MS).ok());
    ms.filter(|it| range.contains(it)).ok_or_else(|| {
        format!(
            "use a duration from {} to {}",
            duration(*range.start()),
            duration(*range.end())
        )
    })
}

/// Prints milliseconds as Go prints a duration.
pub fn duration(ms: u64) -> String {
    skep_units::duration(
        i64::try_from(ms)
            .unwrap_or(i64::MAX)
            .saturating_mul(NANOS_PER_MS),
    )
}

/// Prints a lag, rounded up to seconds.
pub fn lag_text(ms: u64) -> String {
    duration(ms.div_ceil(1_000).saturating_mul(1_000))
}

/// # Errors
/// A replicated volume cannot have this name.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_valid = (2..=NAME_BYTES_MAX).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "invalid name {name:?} for a replicated volume: use 2 to {NAME_BYTES_MAX} characters \
             of [a-zA-Z0-9][a-zA-Z0-9_.-]"
        )
    })
}

pub(super) fn varies_with_task(name: &str) -> bool {
    let mut fields = [".Node", ".Task.ID", ".Task.Name"].into_iter();
    fields.any(|field| name.contains(field))
}

/// Returns the value of `failover` that a service writes for one of its volumes.
pub fn written_failover(spec: &ServiceSpec, mount: Option<&Mount>) -> Option<String> {
    Options::requested(spec, mount)?.remove("failover")
}

pub fn failover_conflict(auto: &str, manual: &str) -> String {
    format!(
        "volume {auto} has failover=auto and volume {manual} has failover=manual, but they fail \
         over together: choose one for both"
    )
}

/// Validates the mounts of a service that name the driver.
pub fn check_mounts(spec: &ServiceSpec) -> Result<(), String> {
    let mounts = &spec.task_template.container_spec.mounts;
    if let Some(written) = super::replicate_options(&spec.labels) {
        let label = super::REPLICATE_LABEL;
        Options::check(&written).map_err(|why| format!("label {label}: {why}"))?;
    }
    let with_failover = |wanted: &str| {
        let mut all = local_mounts(&spec.task_template);
        all.find(|mount| written_failover(spec, Some(mount)).as_deref() == Some(wanted))
    };
    if let Some((auto, manual)) = with_failover("auto").zip(with_failover("manual")) {
        return Err(failover_conflict(&auto.source, &manual.source));
    }
    for mount in mounts {
        let name = &mount.source;
        if Options::of(mount).transpose()?.is_none() {
            continue;
        } else if spec.mode.is_global() {
            return Err(format!(
                "volume {name} is replicated, so all its tasks run on one node: a global service \
                 needs a local volume"
            ));
        } else if !name.contains("{{") {
            check_name(name)?;
        } else if varies_with_task(name) {
            return Err(format!(
                "volume {name} is replicated, so its name must not change with the node or the \
                 task: use .Service or .Task.Slot"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text
            .split_whitespace()
            .filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    #[test]
    fn a_written_option_wins_over_a_default() {
        for (one, other, expected) in [
            ("failover=auto", "", "failover=auto"),
            (
                "interval=1h max-pause=5s",
                "copies=1",
                "interval=1h max-pause=5s copies=1",
            ),
            ("interval=1h max-loss=2h", "interval=1m", "max-loss=2h"),
            ("copies=3", "copies=4", "copies=4"),
            // Only a spec that an older version has stored has both.
            ("failover=auto", "failover=manual", ""),
        ] {
            let expected = Options::parse("data", &labels(expected)).unwrap();
            assert_eq!(
                Options::merged(&[labels(one), labels(other)]),
                expected,
                "{one}"
            );
            assert_eq!(Options::merged(&[expected.chosen()]), expected);
        }
    }

    #[test]
    fn a_service_cannot_have_both_kinds_of_failover() {
        let mount = |options: &str| Mount {
            kind: "volume".into(),
            source: "data".into(),
            volume_options: Some(VolumeOptions {
                driver_config: Some(Driver {
                    name: DRIVER.into(),
                    options: labels(options),
                }),
                ..VolumeOptions::default()
            }),
            ..Mount::default()
        };
        for (other, is_valid) in [
            ("", true),
            ("failover=auto", true),
            ("failover=manual", false),
        ] {
            let mut spec = ServiceSpec::default();
            spec.task_template.container_spec.mounts = vec![mount("failover=auto"), mount(other)];
            assert_eq!(check_mounts(&spec).is_ok(), is_valid, "{other}");
        }
    }

    #[test]
    fn options_round_trip_and_mistakes_are_named() {
        let options = Options {
            copies: 3,
            max_pause_ms: 250,
            is_auto_failover: true,
            ..Options::default()
        };
        assert_eq!(Options::parse("data", &options.to_labels()), Ok(options));
        for (key, value) in [
            ("copies", "0"),
            ("copies", "two"),
            ("interval", "60"),
            ("interval", "-1s"),
            ("max-pause", "0s"),
            ("failover", "yes"),
            ("max_loss", "1m"),
            ("device", "/dev/sda"),
        ] {
            let error = Options::parse("data", &[(key.into(), value.into())].into()).unwrap_err();
            assert!(error.contains(&format!("{key}={value:?}")), "{error}");
        }
    }
}
