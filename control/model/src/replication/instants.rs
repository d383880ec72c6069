//! Finds the revision that a stack ran at the instant of a restore point.

use super::{ReleaseLog, ReleaseStep, RestorePoint};
use crate::stack::StackHistory;

/// One volume's points, the oldest first, with the records that relate them to a stack's revisions.
pub struct Instants<'a> {
    pub stack: &'a str,
    pub history: &'a StackHistory,
    pub log: &'a ReleaseLog,
    pub points: &'a [RestorePoint],
}

impl<'a> Instants<'a> {
    /// Returns the revision that ran at the point with this name. Returns `None` if the history no
    /// longer has it, or if it is in doubt.
    pub fn revision_at(&self, name: &str) -> Option<u64> {
        let mut all = self.points.iter();
        let place = all.position(|point| point.label.name == name)?;
        let (earlier, from_here) = self.points.split_at(place);
        let point = from_here.first()?;
        let later_steps = || from_here.iter().filter_map(|later| self.step(later));
        // After `down`, the numbers start again, and so mean other revisions than they did before.
        if later_steps().any(|step| step.from == 0) {
            return None;
        }
        let next = later_steps().next();
        let number = next.map_or(self.history.rollout.revision, |step| step.from);
        let previous = earlier.iter().rev().find_map(|earlier| self.step(earlier));
        // A release without a point lies between the two, on either side of this point.
        if self.step(point).is_none() && previous.is_some_and(|step| step.to != number) {
            return None;
        }
        let revision = self.history.revision(number)?;
        // The log is of this history alone. Without it, the clocks can only refute the number.
        let mut attempts = self.log.attempts.iter();
        let is_logged = attempts.any(|attempt| attempt.point == name);
        (is_logged || revision.created_at <= point.created_at).then_some(number)
    }

    fn step(&self, point: &'a RestorePoint) -> Option<&'a ReleaseStep> {
        let step = point.label.release.as_ref();
        step.filter(|step| step.stack == self.stack)
    }
}

#[cfg(test)]
mod tests {
    use super::super::PointLabel;
    use super::*;
    use crate::WallTime;
    use crate::stack::StackRevision;

    /// Each point is `FROM>TO`, or `-` for an hourly one. Its place is its name and its time.
    fn points_of(text: &str) -> Vec<RestorePoint> {
        let point = |(word, place): (&str, i64)| RestorePoint {
            label: PointLabel {
                name: place.to_string(),
                release: word.split_once('>').map(|(from, to)| ReleaseStep {
                    stack: "shop".into(),
                    from: from.parse().unwrap(),
                    to: to.parse().unwrap(),
                }),
                ..PointLabel::default()
            },
            created_at: WallTime(place),
            ..RestorePoint::default()
        };
        text.split(' ').zip(0..).map(point).collect()
    }

    #[test]
    fn a_point_has_the_revision_that_ran_then_or_none() {
        // The kept revisions, each with its time. The last is the current one.
        for (points, revisions, expected) in [
            ("- 1>2 - 2>2 -", &[(1, 0), (2, 1)][..], "1 1 2 2 2"),
            ("1>2 - 2>1 -", &[(2, 0), (1, 0)], "1 2 2 1"),
            ("1>2 2>3 3>4", &[(2, 0), (3, 1), (4, 2)], "? 2 3"),
            ("- 1>2 0>1 - 1>2", &[(1, 0), (2, 4)], "? ? ? 1 1"),
            ("1>2 - 3>4", &[(2, 0), (3, 0), (4, 2)], "? ? 3"),
            ("- -", &[(1, 0), (2, 1)], "? 2"),
            ("- 1>2", &[], "? ?"),
        ] {
            let mut history = StackHistory::default();
            for (number, time) in revisions {
                history.rollout.revision = *number;
                history.revisions.push(StackRevision {
                    number: *number,
                    created_at: WallTime(*time),
                    ..StackRevision::default()
                });
            }
            let instants = Instants {
                stack: "shop",
                history: &history,
                log: &ReleaseLog::default(),
                points: &points_of(points),
            };
            let found = instants.points.iter().map(|point| {
                let revision = instants.revision_at(&point.label.name);
                revision.map_or("?".to_owned(), |number| number.to_string())
            });
            assert_eq!(found.collect::<Vec<_>>().join(" "), expected, "{points}");
        }
    }
}
