//! Which restore point belongs to which attempt at a release. A revision's number does not show that,
//! because a release that is tried again has the same one.

use super::{ReleaseStep, RestorePoint, WaysBack, point_of_revision};
use crate::WallTime;
use serde::{Deserialize, Serialize};

/// The attempts that one volume remembers. A stack keeps fewer revisions.
const ATTEMPTS_MAX: usize = 24;
/// After this long, the data that a failed release has left may well have served its owner.
const RETRY_SECONDS_MAX: i64 = 24 * 3_600;
/// A one-off that ran this long before a release may have been its migration.
const ONE_OFF_SECONDS_MAX: i64 = 3_600;

/// A change of what a volume's services run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseAttempt {
    /// The stack's revisions before and after it. They are equal for a change by hand.
    pub from: u64,
    pub to: u64,
    /// The name of the point from just before it.
    pub point: String,
    /// Why it has no point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<String>,
    /// It rolled a failed release back, and left the data as that release had changed it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_failed_data: bool,
    /// It rolled back to an older revision, and no restore has returned the data since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_data: bool,
}

/// A volume's latest attempts, the oldest first. Raft holds it under the volume's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseLog {
    pub attempts: Vec<ReleaseAttempt>,
}

impl ReleaseLog {
    pub fn push(&mut self, attempt: ReleaseAttempt) {
        self.attempts.push(attempt);
        let excess = self.attempts.len().saturating_sub(ATTEMPTS_MAX);
        self.attempts.drain(..excess);
    }

    /// Returns the latest change of the revision, if it has led to this one.
    pub fn attempt_at(&self, revision: u64) -> Option<&ReleaseAttempt> {
        let last = self.attempts.iter().rfind(|step| step.from != step.to);
        last.filter(|last| last.to == revision)
    }

    /// Returns true if `revision` is the last one that a volume has been mounted by. A release that
    /// drops a volume makes no point of it, and is not in its log.
    pub fn ends_at(&self, revision: u64) -> bool {
        self.attempts.last().is_none_or(|last| last.to == revision)
    }

    /// Returns true if a rollback has led to `revision`, and the data is still as the undone release
    /// has left it.
    pub fn awaits_data_of(&self, revision: u64) -> bool {
        self.attempt_at(revision)
            .is_some_and(|last| last.keeps_data)
    }

    /// Returns the attempts that a return to revision `target` must undo, the oldest first. There
    /// are several if a release was undone by a rollback that `left_harm`, and another followed.
    fn to_undo(
        &self,
        target: u64,
        undoes_change_by_hand: bool,
        left_harm: fn(&ReleaseAttempt) -> bool,
    ) -> Vec<&ReleaseAttempt> {
        let latest_first = self.attempts.iter().rev();
        if undoes_change_by_hand {
            // The rollback undoes all changes since the deploy, so the first of them counts.
            let by_hand = latest_first.take_while(|step| step.from == target && step.to == target);
            return by_hand.last().into_iter().collect();
        }
        let mut found = Vec::new();
        for step in latest_first.filter(|step| step.from != step.to) {
            if step.from == target {
                found.insert(0, step);
            } else if step.to == target && !left_harm(step) && !found.is_empty() {
                break;
            }
        }
        found
    }
}

/// One volume's part in a rollback with data.
pub struct Rollback<'a> {
    pub step: &'a ReleaseStep,
    pub ways_back: WaysBack<'a>,
    pub is_by_hand: bool,
    pub volume: &'a str,
    /// It only decides whether the owner must choose.
    pub now: WallTime,
}

#[derive(Debug)]
pub struct PointChoice<'a> {
    pub point: &'a RestorePoint,
    /// What the owner should know about it.
    pub note: Option<String>,
}

impl Rollback<'_> {
    /// Chooses among the volume's `points`, unless the owner has `named` one.
    ///
    /// # Errors
    /// The release has no point, or only the owner can decide which is right. The text has the commands.
    pub fn choose<'a>(
        &self,
        points: &'a [RestorePoint],
        log: &ReleaseLog,
        named: &str,
    ) -> Result<PointChoice<'a>, String> {
        let volume = self.volume;
        let target = self.step.to;
        let plain = |point| PointChoice { point, note: None };
        if !named.is_empty() {
            let unknown = || {
                let remedy = self.ways_back.other_points(volume);
                format!("volume {volume} has no restore point {named:?}: {remedy}")
            };
            let found = points.iter().find(|point| point.label.name == named);
            return found.map(plain).ok_or_else(unknown);
        }
        let attempts = log.to_undo(target, self.is_by_hand, |step| step.keeps_failed_data);
        let Some((last, earlier)) = attempts.split_last() else {
            let found = point_of_revision(points, &self.step.stack, target, self.is_by_hand);
            return found.map(plain).ok_or_else(|| self.lacking(None));
        };
        // A release that ran well and was rolled back may have done its harm all the same.
        let suspects = log.to_undo(target, self.is_by_hand, |step| {
            step.keeps_failed_data || step.keeps_data
        });
        let retry = self.before_retries(points, &suspects);
        if let Some(choice) = retry.or_else(|| self.before_retries(points, &attempts)) {
            return Ok(choice);
        }
        if let Some(first) = earlier.first() {
            return Err(self.ask_to_choose(points, first, &suspects));
        }
        let point = point_of(points, last).ok_or_else(|| self.lacking(last.missed.as_deref()))?;
        let suspect = suspects.first().filter(|_| suspects.len() > 1);
        let of_release = suspect.and_then(|suspect| {
            Some(format!(
                "This keeps what revision {} has written before it was rolled back. For the data from before \
                 that revision, run {}.",
                suspect.to,
                self.command(point_of(points, suspect)?)
            ))
        });
        // A migration by `compose run` precedes its release, and so the release's point.
        let of_one_offs = point_before_one_offs(points, point, target).map(|earlier| {
            format!(
                "This keeps what any `compose run` or restart has written before the release. For the data from \
                 before the one-offs and restarts of revision {target}, at {}, run {}.",
                earlier.created_at,
                self.command(earlier)
            )
        });
        let notes: Vec<String> = of_release.into_iter().chain(of_one_offs).collect();
        let note = (!notes.is_empty()).then(|| notes.join(" "));
        Ok(PointChoice { point, note })
    }

    /// Takes the point before the first of several recent attempts at one revision.
    fn before_retries<'a>(
        &self,
        points: &'a [RestorePoint],
        attempts: &[&ReleaseAttempt],
    ) -> Option<PointChoice<'a>> {
        let (last, earlier) = attempts.split_last()?;
        let point = point_of(points, earlier.first()?)?;
        let is_retry = earlier.iter().all(|attempt| attempt.to == last.to)
            && self.now.seconds() - point.created_at.seconds() < RETRY_SECONDS_MAX;
        let other = point_of(points, last).map(|later| {
            format!(
                " For the data from before the last one, run {}.",
                self.command(later)
            )
        });
        let note = format!(
            "Revision {} was tried {} times, and the first attempt may have changed the data. So this is \
             the data from before that one, and it lacks all later writes.{}",
            last.to,
            attempts.len(),
            other.unwrap_or_default()
        );
        is_retry.then_some(PointChoice {
            point,
            note: Some(note),
        })
    }

    fn ask_to_choose(
        &self,
        points: &[RestorePoint],
        failed: &ReleaseAttempt,
        attempts: &[&ReleaseAttempt],
    ) -> String {
        let options = attempts.iter().filter_map(|attempt| {
            let point = point_of(points, attempt)?;
            Some(format!(
                "\n  before revision {}, at {}: {}",
                attempt.to,
                point.created_at,
                self.command(point)
            ))
        });
        let options: String = options.collect();
        if options.is_empty() {
            return self.lacking(None);
        }
        format!(
            "nothing was changed, because revision {} failed before the latest release, and may have changed \
             volume {} too. An earlier point lacks the later writes. Choose one:{options}",
            failed.to, self.volume
        )
    }

    fn lacking(&self, reason: Option<&str>) -> String {
        format!(
            "volume {} has no restore point from the end of revision {}{}, so nothing was changed: {}, \
             restore a backup, or roll back without --with-data",
            self.volume,
            self.step.to,
            reason
                .map(|reason| format!(" ({reason})"))
                .unwrap_or_default(),
            self.ways_back.other_points(self.volume)
        )
    }

    fn command(&self, point: &RestorePoint) -> String {
        let command = self.ways_back.return_to(&point.label.name, self.step.to);
        format!("`{command}`")
    }
}

fn point_of<'a>(points: &'a [RestorePoint], attempt: &ReleaseAttempt) -> Option<&'a RestorePoint> {
    let found = points
        .iter()
        .find(|point| point.label.name == attempt.point);
    found.filter(|_| attempt.missed.is_none())
}

/// Returns the first point that a one-off or a restart has caused in the hour before `chosen`, while
/// the stack was at this revision.
fn point_before_one_offs<'a>(
    points: &'a [RestorePoint],
    chosen: &RestorePoint,
    revision: u64,
) -> Option<&'a RestorePoint> {
    let is_within_revision = |point: &&RestorePoint| {
        let step = point.label.release.as_ref();
        let age = chosen.created_at.seconds() - point.created_at.seconds();
        step.is_some_and(|step| step.from == revision && step.to == revision)
            && point.label.name != chosen.label.name
            && (0..ONE_OFF_SECONDS_MAX).contains(&age)
    };
    let candidates = points.iter().filter(is_within_revision);
    candidates.min_by_key(|point| point.created_at)
}

#[cfg(test)]
mod tests {
    use super::super::PointLabel;
    use super::*;

    /// Each step is `FROM>TO`, with `!` for a rollback that keeps a failed release's data, `~` for one
    /// that keeps another's, or `?` for one without a point. Its place names its point.
    fn log_of(steps: &str) -> ReleaseLog {
        let mut log = ReleaseLog::default();
        for (place, step) in steps.split(' ').enumerate() {
            let (from, to) = step
                .trim_end_matches(['!', '~', '?'])
                .split_once('>')
                .unwrap();
            log.push(ReleaseAttempt {
                from: from.parse().unwrap(),
                to: to.parse().unwrap(),
                point: place.to_string(),
                missed: step.ends_with('?').then(|| "full".into()),
                keeps_failed_data: step.ends_with('!'),
                keeps_data: step.ends_with(['!', '~']),
            });
        }
        log
    }

    fn points_to_undo(steps: &str, target: u64, is_by_hand: bool) -> Vec<String> {
        let log = log_of(steps);
        let found = log.to_undo(target, is_by_hand, |step| step.keeps_failed_data);
        found
            .into_iter()
            .map(|attempt| attempt.point.clone())
            .collect()
    }

    #[test]
    fn a_rollback_undoes_every_attempt_since_its_revision_had_sound_data() {
        for (steps, target, is_by_hand, expected) in [
            ("1>2", 1, false, &["0"][..]),
            ("1>2 2>1!", 1, false, &["0"]),
            ("1>2 2>1! 1>2 2>1!", 1, false, &["0", "2"]),
            ("1>2 2>1! 1>1 1>3 3>1!", 1, false, &["0", "3"]),
            ("1>2 2>1 1>3", 1, false, &["2"]),
            ("1>2 2>1! 1>3 3>4", 3, false, &["3"]),
            ("1>2 2>3 3>1!", 1, false, &["0"]),
            ("1>2 2>1", 2, false, &["1"]),
            ("1>2 2>2 2>2", 2, true, &["1"]),
            ("1>2", 2, false, &[]),
        ] {
            assert_eq!(
                points_to_undo(steps, target, is_by_hand),
                expected,
                "{steps}"
            );
        }
    }

    #[test]
    fn no_other_attempts_point_stands_in_without_the_owners_choice() {
        let step = ReleaseStep {
            stack: "shop".into(),
            from: 2,
            to: 1,
        };
        let points = ["0", "1", "2"].map(|name| RestorePoint {
            label: PointLabel {
                name: name.into(),
                ..PointLabel::default()
            },
            created_at: WallTime(1),
            ..RestorePoint::default()
        });
        let next_week = WallTime(7 * RETRY_SECONDS_MAX * 1_000_000_000);
        for (steps, now, named, expected) in [
            ("1>2 2>1 1>3", WallTime(2), "", Ok("2")),
            ("1>2 2>1 1>3?", WallTime(2), "", Err("(full)")),
            ("1>2 2>1! 1>2", WallTime(2), "", Ok("0")),
            ("1>2 2>1! 1>2", WallTime(2), "2", Ok("2")),
            ("1>2 2>1! 1>2", next_week, "", Err("--point 0 shop 1")),
            ("1>2? 2>1! 1>2", WallTime(2), "", Err("--point 2 shop 1")),
            ("1>2 2>1! 1>3", WallTime(2), "", Err("--point 2 shop 1")),
            ("1>2 2>1~", next_week, "", Ok("0")),
            ("1>2 2>3 3>1~", WallTime(2), "", Ok("0")),
            ("1>2 2>1~ 1>2", WallTime(2), "", Ok("0")),
            ("1>2 2>1~ 1>2", next_week, "", Ok("2")),
            ("1>2 2>1~ 1>3", WallTime(2), "", Ok("2")),
        ] {
            let rollback = Rollback {
                step: &step,
                ways_back: WaysBack {
                    stack: "shop",
                    is_project: false,
                },
                is_by_hand: false,
                volume: "data",
                now,
            };
            match (rollback.choose(&points, &log_of(steps), named), expected) {
                (Ok(choice), Ok(name)) => assert_eq!(choice.point.label.name, name, "{steps}"),
                (Err(refusal), Err(part)) => assert!(refusal.contains(part), "{steps}: {refusal}"),
                (chosen, _) => panic!("{steps}: {chosen:?}"),
            }
        }
    }

    #[test]
    fn only_a_rollback_without_the_data_leaves_that_to_be_returned() {
        for (steps, revision, expected) in [
            ("1>2 2>1~", 1, true),
            ("1>2 2>1! 1>1", 1, true),
            ("1>2 2>3 3>2~", 2, true),
            ("1>2 2>1", 1, false),
            ("1>2 2>1~ 1>2", 2, false),
            ("1>2 2>1~", 3, false),
        ] {
            assert_eq!(log_of(steps).awaits_data_of(revision), expected, "{steps}");
        }
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = r#"{"attempts":[{"from":2,"to":1,"point":"p","missed":"full","keeps_failed_data":true}]}"#;
        let log: ReleaseLog = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&log).unwrap(), stored);
    }
}
