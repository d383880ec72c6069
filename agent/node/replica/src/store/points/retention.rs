//! Decides which points are kept. A board's wall clock may be years off and may step, so ages are
//! measured on a clock of the chain's own, which counts this node's uptime.

use crate::blocks::digest;
use crate::disk;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The most points of releases, restores and new epochs in one chain.
const ORDERED_MAX: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Hourly,
    /// It precedes an event that may damage the data.
    Ordered,
    /// It only holds a replica still for an export.
    Reading,
}

/// When a point was made.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) clock_ms: u64,
    pub(super) wall_nanos: i64,
    boot: [u8; 8],
    uptime_ms: u64,
}

impl Moment {
    /// Returns the present on the clock on which `earlier` lies.
    pub(super) fn now(earlier: Option<Self>) -> Self {
        let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let uptime = clock_gettime(ClockId::Boottime);
        let now = Self {
            clock_ms: 0,
            wall_nanos: disk::wall_nanos(),
            boot: digest(&[&boot]),
            uptime_ms: (uptime.tv_sec * 1_000 + uptime.tv_nsec / 1_000_000).cast_unsigned(),
        };
        earlier.map_or(now, |earlier| now.after(earlier))
    }

    /// Returns another node's moment as if this node had noted it just now. Otherwise this node's
    /// whole uptime would count as the point's age.
    pub(super) fn on_this_node(self) -> Self {
        Self {
            clock_ms: self.clock_ms,
            wall_nanos: self.wall_nanos,
            ..Self::now(None)
        }
    }

    fn after(self, earlier: Self) -> Self {
        let elapsed_ms = if self.boot == earlier.boot {
            self.uptime_ms.saturating_sub(earlier.uptime_ms)
        } else {
            // Only the wall clock knows the time across a reboot, and a wrong one costs one day.
            let wall_ms = self.wall_nanos.saturating_sub(earlier.wall_nanos) / 1_000_000;
            let wall_ms = u64::try_from(wall_ms).unwrap_or(0);
            wall_ms.min(DAY_MS).max(self.uptime_ms)
        };
        Self {
            clock_ms: earlier.clock_ms.saturating_add(elapsed_ms),
            ..self
        }
    }
}

/// Returns the time between two points of a volume that keeps changing.
pub(super) fn interval_ms(keep_ms: u64) -> u64 {
    keep_ms.min(HOUR_MS)
}

#[derive(Clone, Copy)]
pub(super) struct Age {
    pub(super) kind: Kind,
    pub(super) made_ms: u64,
    /// An export or a restore is reading it.
    pub(super) is_open: bool,
}

/// Returns the place of a point that is not to be kept. `points` has the oldest first.
pub(super) fn surplus(
    points: &[Age],
    now_ms: u64,
    keep_ms: u64,
    is_retired: bool,
) -> Option<usize> {
    let mut excess = points
        .iter()
        .filter(|point| point.kind == Kind::Ordered)
        .count();
    excess = excess.saturating_sub(ORDERED_MAX);
    (0..points.len()).find(|place| {
        let point = points[*place];
        if point.is_open {
            return false;
        }
        if point.kind == Kind::Reading || keep_ms == 0 || point.kind == Kind::Ordered && excess > 0
        {
            return true;
        }
        // A point's content may have been current until the next was made. So that of a volume which
        // was idle for a month is kept for as long as any other.
        let later = &points[place + 1..];
        let next = later.iter().find(|next| next.kind != Kind::Reading);
        let Some(next) = next.or(is_retired.then_some(&point)) else {
            return false;
        };
        let age_ms = now_ms.saturating_sub(next.made_ms);
        let is_last_of_day = later.is_empty() || next.made_ms / DAY_MS != point.made_ms / DAY_MS;
        age_ms >= keep_ms || point.kind == Kind::Hourly && age_ms >= DAY_MS && !is_last_of_day
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(kind: Kind, hour: u64) -> Age {
        Age {
            kind,
            made_ms: hour * HOUR_MS,
            is_open: false,
        }
    }

    /// Returns the hours of the points that are kept.
    fn kept(mut points: Vec<Age>, hour: u64, keep_ms: u64, is_retired: bool) -> Vec<u64> {
        while let Some(place) = surplus(&points, hour * HOUR_MS, keep_ms, is_retired) {
            points.remove(place);
        }
        points.iter().map(|point| point.made_ms / HOUR_MS).collect()
    }

    #[test]
    fn a_busy_volume_has_a_point_for_each_hour_each_day_and_each_release() {
        let mut points = Vec::new();
        for hour in 0..=240 {
            let kind = if hour == 100 {
                Kind::Ordered
            } else {
                Kind::Hourly
            };
            points.push(point(kind, hour));
            while let Some(place) = surplus(&points, hour * HOUR_MS, 7 * DAY_MS, false) {
                points.remove(place);
            }
        }
        let expected = [71, 95, 100, 119, 143, 167, 191]
            .into_iter()
            .chain(215..=240);
        assert_eq!(
            kept(points, 240, 7 * DAY_MS, false),
            expected.collect::<Vec<_>>()
        );
    }

    #[test]
    fn an_idle_volumes_point_ages_from_its_next_change() {
        let points = vec![point(Kind::Hourly, 0), point(Kind::Hourly, 1_000)];
        assert_eq!(kept(points[..1].to_vec(), 999, DAY_MS, false), [0]);
        assert_eq!(kept(points.clone(), 1_023, DAY_MS, false), [0, 1_000]);
        assert_eq!(kept(points.clone(), 1_024, DAY_MS, false), [1_000]);
        assert_eq!(kept(points.clone(), 1_024, DAY_MS, true), [0; 0]);
        assert_eq!(kept(points, 1_000, 0, false), [0; 0]);
    }

    #[test]
    fn releases_are_bounded_and_a_point_that_is_read_stays() {
        let mut points: Vec<_> = (0..60).map(|hour| point(Kind::Ordered, hour)).collect();
        points[0].is_open = true;
        points.push(point(Kind::Reading, 60));
        let expected = [0].into_iter().chain(11..60);
        assert_eq!(
            kept(points, 60, 7 * DAY_MS, false),
            expected.collect::<Vec<_>>()
        );
    }

    #[test]
    fn a_wrong_wall_clock_costs_at_most_a_day() {
        let earlier = Moment {
            wall_nanos: 1 << 60,
            uptime_ms: 500,
            ..Moment::default()
        };
        let hour = 3_600_000_000_000;
        for (boot, wall_nanos, expected_ms) in [
            (0, i64::MAX, 400),
            (1, 0, 900),
            (1, earlier.wall_nanos + hour, HOUR_MS),
            (1, i64::MAX, DAY_MS),
        ] {
            let now = Moment {
                clock_ms: 0,
                wall_nanos,
                boot: [boot; 8],
                uptime_ms: 900,
            };
            assert_eq!(now.after(earlier).clock_ms, expected_ms);
        }
    }
}
