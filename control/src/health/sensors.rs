//! Turns a node's measurements into its faults. Each fault ends later than it begins, so that a
//! value near its threshold sends one alert.

use super::*;
use skep_model::health::MachineFaults;

/// A Raspberry Pi throttles its CPUs from this temperature on, in degrees Celsius.
pub(super) const HOT_CELSIUS: f64 = 80.0;
const COOL_CELSIUS: f64 = 75.0;
/// How long a dip of the voltage is reported, in minutes.
pub(super) const UNDERVOLTAGE_MINUTES: u64 = 10;

/// Returns the free space below which a disk of `size` bytes is nearly full.
pub fn low_space_bytes(size: u64) -> u64 {
    (size / 10).min(1_000_000_000)
}

#[derive(Debug, Default)]
pub struct Sensors {
    faults: MachineFaults,
    is_voltage_low: bool,
    last_dip: Option<Millis>,
    dips: u64,
}

impl Sensors {
    pub fn note_voltage(&mut self, now: Millis, is_low: bool) {
        self.dips += u64::from(is_low && !self.is_voltage_low);
        self.is_voltage_low = is_low;
        self.last_dip = is_low.then_some(now).or(self.last_dip);
    }

    /// Returns how often the voltage has become too low.
    pub fn dips(&self) -> u64 {
        self.dips
    }

    /// Returns the faults if they have changed.
    pub fn update(&mut self, now: Millis, reading: Reading) -> Option<MachineFaults> {
        let before = self.faults;
        let low = low_space_bytes(reading.disk_bytes);
        let is_below = |bytes: u64, was_below: bool| {
            reading.free_bytes < bytes + u64::from(was_below) * bytes / 4
        };
        let limit = if before.is_hot {
            COOL_CELSIUS
        } else {
            HOT_CELSIUS
        };
        self.faults = MachineFaults {
            is_disk_low: is_below(low, before.is_disk_low),
            is_disk_full: reading.refuses_writes || is_below(low / 20, before.is_disk_full),
            is_disk_read_only: reading.is_read_only,
            has_undervoltage: self
                .last_dip
                .is_some_and(|at| now.since(at) < UNDERVOLTAGE_MINUTES * 60_000),
            is_hot: reading.celsius.is_some_and(|it| it >= limit),
        };
        (self.faults != before).then_some(self.faults)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_near_its_threshold_changes_the_faults_once() {
        let mut sensors = Sensors::default();
        for (celsius, free_bytes, change) in [
            (79.0, 101, None),
            (80.0, 99, Some(true)),
            (79.0, 101, None),
            (81.0, 99, None),
            (74.0, 126, Some(false)),
        ] {
            let reading = Reading {
                celsius: Some(celsius),
                disk_bytes: 1_000,
                free_bytes,
                ..Reading::default()
            };
            let faults = sensors.update(Millis(0), reading);
            assert_eq!(
                faults.map(|it| [it.is_hot, it.is_disk_low]),
                change.map(|it| [it; 2])
            );
        }
    }

    #[test]
    fn a_dip_between_two_readings_is_counted_and_reported_for_a_while() {
        let mut sensors = Sensors::default();
        for is_low in [true, true, false, true, false] {
            sensors.note_voltage(Millis(0), is_low);
        }
        let changes = [9_000, 599_000, 600_000].map(|ms| {
            sensors
                .update(Millis(ms), Reading::default())
                .map(|it| it.has_undervoltage)
        });
        assert_eq!(
            (changes, sensors.dips()),
            ([Some(true), None, Some(false)], 2)
        );
    }
}
