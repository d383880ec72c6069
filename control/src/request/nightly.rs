//! Changes the schedule of the nightly backup, and records how each attempt has ended.
//!
//! Invariant: a schedule is replaced only by one that has stored a backup, or by a site's order.

use super::*;
use skep_model::nightly::{Night, NightlyBackup, NightlyRequest, Schedule, Settings, is_url};

/// The most risks that the record keeps. The oldest go first.
const RISKS_MAX: usize = 32;
const PAUSE_MS_MAX: u32 = 3_600_000;

pub(super) fn evaluate(context: &Context<'_>, request: NightlyRequest) -> Outcome {
    let state = context.state;
    let moment = Moment::of(context);
    let own_id = state.cluster().map(|cluster| cluster.id.as_str());
    // The owner of this very fleet has ended the schedule since that backup.
    let is_own =
        matches!(&request, NightlyRequest::Adopt { fleet, .. } if Some(fleet.as_str()) == own_id);
    let change = if is_own {
        None
    } else {
        store(state, after(state.record(""), request, moment)?)?
    };
    Ok(Accepted {
        changes: change.into_iter().collect(),
        reply: RequestReply::Done,
    })
}

/// Returns the change that gives a site the destination in its order. An empty one stands for none.
pub(super) fn follow_order(
    context: &Context<'_>,
    destination: &str,
    has_new_passphrase: bool,
) -> Result<Option<Change>, ApiError> {
    let state = context.state;
    // A night that has begun would put this order into a backup that a former colleague can open.
    // A new record calls that night off, and starts another.
    let is_outdated =
        |record: &NightlyBackup| has_new_passphrase && is_ordered(record) && !record.is_waiting;
    let stored = state
        .record::<NightlyBackup>("")
        .filter(|record| !is_outdated(record));
    let record = ordered(stored, destination, Moment::of(context));
    store(state, record)
}

/// Returns the change that makes the schedule in a restored state wait for the owner.
pub(super) fn suspend(state: &State) -> Result<Option<Change>, ApiError> {
    let record: NightlyBackup = state.record("").unwrap_or_default();
    store(
        state,
        record
            .next()
            .map(|schedule| NightlyBackup::restored(schedule.clone(), String::new())),
    )
}

fn store(state: &State, record: Option<NightlyBackup>) -> Result<Option<Change>, ApiError> {
    match record {
        Some(record) => state.put_record("", &record),
        None => Ok(state.remove_record::<NightlyBackup>("")),
    }
}

#[derive(Clone, Copy)]
struct Moment {
    /// Differs for each change of the state.
    id: u64,
    wall: WallTime,
}

impl Moment {
    fn of(context: &Context<'_>) -> Self {
        Self {
            id: context.state.version() + 1,
            wall: context.wall,
        }
    }
}

fn is_ordered(record: &NightlyBackup) -> bool {
    record.next().is_some_and(|schedule| schedule.is_ordered)
}

fn ordered(
    stored: Option<NightlyBackup>,
    destination: &str,
    moment: Moment,
) -> Option<NightlyBackup> {
    if destination.is_empty() {
        return stored.filter(|record| !is_ordered(record));
    }
    let is_same = |record: &NightlyBackup| {
        let present = record.next().filter(|schedule| schedule.is_ordered);
        present.is_some_and(|schedule| schedule.destination == destination)
    };
    let new = || NightlyBackup {
        schedule: Some(Schedule {
            destination: destination.to_owned(),
            is_ordered: true,
            ..Schedule::default()
        }),
        asked: moment.id,
        current_at: moment.wall,
        ..NightlyBackup::default()
    };
    Some(stored.filter(is_same).unwrap_or_else(new))
}

fn after(
    stored: Option<NightlyBackup>,
    request: NightlyRequest,
    moment: Moment,
) -> Result<Option<NightlyBackup>, ApiError> {
    let ask = |record: NightlyBackup| record.ask(moment.id);
    Ok(match (request, stored) {
        (
            NightlyRequest::Set(_) | NightlyRequest::Off | NightlyRequest::Adjust(_),
            Some(record),
        ) if is_ordered(&record) => {
            return Err(ApiError::conflict(
                "this site's order has its nightly backup: change it with `skep sites set --backup`",
            ));
        }
        (NightlyRequest::Set(mut schedule), stored) => {
            check(&schedule)?;
            if let Some(earlier) = stored.as_ref().and_then(|record| record.schedule.as_ref()) {
                // After a slip, the passphrase that the owner has saved would open no later backup.
                if earlier.passphrase != schedule.passphrase {
                    return Err(ApiError::conflict(
                        "this passphrase differs from that of the fleet's nightly backup: give that one, or run \
                         `skep backup schedule --off` first to begin anew with another",
                    ));
                }
                schedule.settings = schedule.settings.or(earlier.settings);
                // Like `--now`, this says that the fleet out of whose backup the schedule came is gone.
                schedule.former_fleet.clone_from(&earlier.former_fleet);
            }
            Some(ask(NightlyBackup {
                candidate: Some(schedule),
                ..stored.unwrap_or_default()
            }))
        }
        (NightlyRequest::Now, Some(mut record)) if record.schedule.is_some() => {
            if std::mem::take(&mut record.is_waiting) {
                record.current_at = moment.wall;
            }
            record.candidate = None;
            Some(ask(record))
        }
        (NightlyRequest::Adjust(settings), Some(mut record)) if record.schedule.is_some() => {
            check_settings(settings)?;
            for schedule in record.schedule.iter_mut().chain(&mut record.candidate) {
                schedule.settings = settings.or(schedule.settings);
            }
            Some(record)
        }
        (NightlyRequest::Accept, Some(mut record)) if record.schedule.is_some() => {
            record.risks.clear();
            record.accepted.clone_from(&record.newest);
            Some(record)
        }
        (NightlyRequest::Now | NightlyRequest::Adjust(_) | NightlyRequest::Accept, _) => {
            return Err(ApiError::conflict(
                "this fleet has no nightly backup: `skep backup schedule DEST` sets one",
            ));
        }
        (NightlyRequest::Off, _) => None,
        (NightlyRequest::Adopt { schedule, fleet }, stored) => {
            check(&schedule)?;
            // One that still waits came out of an earlier restore, which the owner has now corrected.
            let is_own = |record: &NightlyBackup| record.candidate.is_some() || record.is_active();
            let own = stored.filter(is_own);
            Some(own.unwrap_or_else(|| NightlyBackup::restored(schedule, fleet)))
        }
        (NightlyRequest::End { asked, night }, Some(record)) if record.asked == asked => {
            Some(ended(record, night, moment.wall))
        }
        (NightlyRequest::End { .. }, stored) => stored,
    })
}

fn ended(mut record: NightlyBackup, mut night: Night, wall: WallTime) -> NightlyBackup {
    let risks = std::mem::take(&mut night.risks);
    record.answer.get_or_insert_with(|| night.clone());
    record.has_filled_card |= night.has_filled_card;
    if let Some(candidate) = record.candidate.take() {
        // A mistyped destination must not end the backups that work.
        if night.stored.is_none() {
            return record;
        }
        // The names of backups mean nothing at another destination.
        if record.schedule.as_ref().map(Schedule::location) != Some(candidate.location()) {
            record.accepted.clear();
            record.risks.clear();
        }
        record.schedule = Some(candidate);
        record.is_waiting = false;
        record.current_at = wall;
    }
    if night.failure.is_none() {
        record.current_at = wall;
    }
    // Only a night that has stored a backup has looked for all risks.
    if let Some(name) = &night.stored {
        record.newest.clone_from(name);
        record.risks.retain(|risk| risk.lasts);
    }
    record.risks.retain(|risk| !risks.contains(risk));
    record.risks.extend(risks);
    record
        .risks
        .drain(..record.risks.len().saturating_sub(RISKS_MAX));
    record.last = Some(night);
    record
}

fn check_settings(settings: Settings) -> Result<(), ApiError> {
    let is_valid = settings.minute_of_day() < 24 * 60
        && settings.keep().is_valid()
        && (1..=PAUSE_MS_MAX).contains(&settings.max_pause_ms());
    is_valid.then_some(()).ok_or_else(|| {
        ApiError::invalid(
            "the hour, the retention or the pause of the nightly backup is out of range",
        )
    })
}

fn check(schedule: &Schedule) -> Result<(), ApiError> {
    if !is_url(&schedule.destination) && !schedule.destination.starts_with('/') {
        return Err(ApiError::invalid(
            "the destination of a backup is a URL, or the absolute path of a directory",
        ));
    }
    if schedule.passphrase.is_empty() || schedule.is_ordered {
        return Err(ApiError::invalid("a nightly backup needs a passphrase"));
    }
    check_settings(schedule.settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(destination: &str) -> Schedule {
        Schedule {
            destination: destination.to_owned(),
            passphrase: "secret".to_owned(),
            ..Schedule::default()
        }
    }

    /// Applies the steps, and returns the destination of the schedule with its state.
    fn play(steps: &str) -> String {
        let mut record: Option<NightlyBackup> = None;
        for (id, step) in (1..).zip(steps.split(", ")) {
            let wall = WallTime(1);
            let moment = Moment { id, wall };
            let asked = record.as_ref().map_or(0, |record| record.asked);
            let end = |asked, is_stored: bool, has_failed: bool| NightlyRequest::End {
                asked,
                night: Night {
                    stored: is_stored.then(String::new),
                    failure: has_failed.then(String::new),
                    ..Night::default()
                },
            };
            let request = match step.split_once(' ').unwrap_or((step, "")) {
                ("order", destination) => {
                    record = ordered(record, destination, moment);
                    continue;
                }
                ("set", destination) => NightlyRequest::Set(schedule(destination)),
                ("adopt", destination) => NightlyRequest::Adopt {
                    schedule: schedule(destination),
                    fleet: String::new(),
                },
                ("slip", destination) => NightlyRequest::Set(Schedule {
                    passphrase: "secre".to_owned(),
                    ..schedule(destination)
                }),
                ("now", _) => NightlyRequest::Now,
                ("off", _) => NightlyRequest::Off,
                ("complete", _) => end(asked, true, false),
                ("incomplete", _) => end(asked, true, true),
                ("failed", _) => end(asked, false, true),
                ("late", _) => end(asked - 1, true, false),
                _ => unreachable!("{step}"),
            };
            match after(record, request, moment) {
                Ok(next) => record = next,
                Err(_) => return "refused".to_owned(),
            }
        }
        let record = record.unwrap_or_default();
        let state = match &record.last {
            _ if record.is_waiting => " waits",
            Some(night) if night.failure.is_some() => " fails",
            _ => "",
        };
        record.schedule.unwrap_or_default().destination + state
    }

    #[test]
    fn a_risk_stays_while_it_holds_or_until_it_is_accepted() {
        use skep_model::nightly::Risk;
        let moment = Moment {
            id: 1,
            wall: WallTime(1),
        };
        let night = |record, stored: Option<&str>, risks| {
            ended(
                record,
                Night {
                    stored: stored.map(str::to_owned),
                    risks,
                    ..Night::default()
                },
                moment.wall,
            )
        };
        let lost = Risk::until_accepted("lost".into());
        let both = vec![lost.clone(), Risk::while_it_holds("full".into())];
        let record = NightlyBackup {
            schedule: Some(schedule("/a")),
            ..NightlyBackup::default()
        };
        let record = night(
            night(record, Some("1.1"), both.clone()),
            Some("1.2"),
            both.clone(),
        );
        let record = night(record, None, Vec::new());
        assert_eq!(record.risks, both);
        let record = night(record, Some("1.3"), Vec::new());
        assert_eq!(record.risks, [lost]);
        let record = after(Some(record), NightlyRequest::Accept, moment)
            .unwrap()
            .unwrap();
        assert_eq!((record.risks.len(), record.accepted.as_str()), (0, "1.3"));
    }

    #[test]
    fn a_schedule_holds_once_it_has_stored_a_backup() {
        for (steps, expected) in [
            ("set /a", ""),
            ("set a", "refused"),
            ("set /a, complete", "/a"),
            ("set /a, failed", ""),
            ("set /a, incomplete", "/a fails"),
            ("set /a, complete, failed", "/a fails"),
            ("set /a, complete, failed, complete", "/a"),
            ("set /a, complete, set /b, failed", "/a"),
            ("set /a, complete, set /b, complete", "/b"),
            ("set /a, set /b, late", ""),
            ("set /a, off, complete", ""),
            ("now", "refused"),
            ("set /a, complete, slip /a", "refused"),
            ("adopt /a, slip /b", "refused"),
            ("set /a, failed, slip /a, complete", "/a"),
            ("set /a, complete, off, slip /a, complete", "/a"),
            ("adopt /a", "/a waits"),
            ("adopt /a, now", "/a"),
            ("adopt /a, adopt /b", "/b waits"),
            ("adopt /a, now, adopt /b", "/a"),
            ("adopt /a, set /b, failed", "/a waits"),
            ("adopt /a, set /b, complete", "/b"),
            ("set /a, complete, adopt /b", "/a"),
            ("set /a, failed, adopt /b", "/b waits"),
            ("order /a, failed, order /a", "/a fails"),
            ("order /a, failed, order /b", "/b"),
            ("order /a, order", ""),
            ("order /a, off", "refused"),
            ("order /a, set /b", "refused"),
            ("set /a, complete, order", "/a"),
        ] {
            assert_eq!(play(steps), expected, "{steps}");
        }
    }
}
