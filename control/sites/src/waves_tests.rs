//! Which reports open a wave, and what halts, pins and rollbacks do to orders.

use super::*;

pub(super) const NOW: i64 = 1_800_000_000;
pub(super) const SOAK: u64 = 600;

pub(super) fn names() -> Vec<String> {
    (0..10).map(|number| format!("s{number}")).collect()
}

/// Ten sites run the release `old`. `s0` and `s1` have been given `new`.
pub(super) fn in_first_wave(tolerance: &str) -> Roster {
    let mut roster = Roster {
        url: "http://server".to_owned(),
        ..Roster::default()
    };
    for (number, name) in names().iter().enumerate() {
        let mut settings = Settings::default();
        settings
            .labels
            .insert("ring".to_owned(), (number < 2).to_string());
        roster.add(name, String::new(), settings);
    }
    start(&mut roster, "old", "100%", "0");
    for name in names() {
        say(&mut roster, &name, JobState::Running, SOAK);
    }
    start(&mut roster, "new", "ring=true,50%", tolerance);
    roster
}

pub(super) fn plan_of(target: &str, waves: &str) -> RolloutPlan {
    RolloutPlan {
        target: target.to_owned(),
        waves: waves.split(',').map(|wave| wave.parse().unwrap()).collect(),
        soak_seconds: SOAK,
        ..RolloutPlan::default()
    }
}

pub(super) fn start(roster: &mut Roster, target: &str, waves: &str, tolerance: &str) {
    let release = Release {
        name: target.to_owned(),
        variables: ["A".to_owned()].into(),
        ..Release::default()
    };
    roster.releases.insert(target.to_owned(), release);
    let plan = RolloutPlan {
        tolerance: tolerance.parse().unwrap(),
        ..plan_of(target, waves)
    };
    roster.start(plan, NOW).unwrap();
    roster.settle(NOW).unwrap();
}

/// Returns the site's next report of its order.
pub(super) fn report(member: &Member, state: JobState, working_seconds: u64) -> Report {
    let last = member.heard.clone().unwrap_or_default().report;
    let job = member.release.clone().unwrap();
    let running = DeployedRelease {
        digest: job.target,
        ..DeployedRelease::default()
    };
    Report {
        serial: member.serial,
        sequence: last.sequence + 1,
        running: (state == JobState::Running)
            .then_some(running)
            .or(last.running.clone()),
        deployment: JobStatus {
            id: job.id,
            state,
            working_seconds,
            ..JobStatus::default()
        },
        ..last
    }
}

pub(super) fn say(roster: &mut Roster, name: &str, state: JobState, working_seconds: u64) {
    let member = roster.sites.get_mut(name).unwrap();
    member.hear(report(member, state, working_seconds), NOW);
}

pub(super) fn given(roster: &Roster, target: &str) -> usize {
    let jobs = roster.sites.values().flat_map(|member| &member.release);
    jobs.filter(|job| job.target == target && !job.is_held)
        .count()
}

fn stepped(mut roster: Roster, now: i64) -> (usize, bool) {
    roster.step(now);
    (roster.rollout.as_ref().unwrap().opened, roster.is_halted())
}

#[test]
fn only_enough_success_opens_a_wave() {
    use JobState::{Changed, Degraded, Deploying, Failed, Running, Waiting};
    let good = Some((Running, SOAK));
    let bad = Some((Failed, 0));
    for (tolerance, first, second, expected) in [
        ("0", good, good, (2, false)),
        ("0", good, Some((Running, SOAK - 1)), (1, false)),
        ("0", good, Some((Deploying, 0)), (1, false)),
        ("0", good, Some((Degraded, 0)), (1, false)),
        ("0", good, Some((Changed, 0)), (1, false)),
        // Its last report is a success, but of the release before.
        ("0", good, None, (1, false)),
        ("0", good, bad, (1, true)),
        ("1", good, bad, (2, false)),
        ("50%", good, bad, (2, false)),
        ("49%", good, bad, (1, true)),
        ("1", good, Some((Degraded, 0)), (2, false)),
        ("1", good, Some((Waiting, 0)), (1, false)),
        ("5", bad, bad, (1, true)),
        ("5", Some((Degraded, 0)), Some((Degraded, 0)), (1, false)),
    ] {
        let mut roster = in_first_wave(tolerance);
        for (name, said) in [("s0", first), ("s1", second)] {
            if let Some((state, seconds)) = said {
                say(&mut roster, name, state, seconds);
            }
        }
        assert_eq!(
            stepped(roster, NOW),
            expected,
            "{tolerance} {first:?} {second:?}"
        );
    }
}

#[test]
fn success_that_is_followed_by_silence_opens_no_wave() {
    let mut roster = in_first_wave("5");
    say(&mut roster, "s0", JobState::Running, SOAK);
    say(&mut roster, "s1", JobState::Running, SOAK);
    let later = NOW + 3600;
    // The server offers the same reports as new files, and one that it has held back.
    let member = roster.sites.get_mut("s0").unwrap();
    member.hear(member.heard.clone().unwrap().report, later);
    let member = roster.sites.get_mut("s1").unwrap();
    let held_back = Report {
        time: Some(NOW),
        ..report(member, JobState::Running, SOAK)
    };
    member.hear(held_back, later);
    assert_eq!(stepped(roster.clone(), later), (1, false));
    assert_eq!(
        roster.standing(&roster.sites["s1"], later).state,
        SiteState::Silent
    );
}

#[test]
fn working_time_adds_up_over_restarts_but_not_over_crashes() {
    let mut roster = in_first_wave("0");
    let member = roster.sites.get_mut("s0").unwrap();
    for (term, seconds, total) in [(1, 400, 400), (2, 0, 400), (2, 300, 700), (2, 10, 10)] {
        let next = Report {
            term,
            ..report(member, JobState::Running, seconds)
        };
        member.hear(next, NOW);
        assert_eq!(member.working_seconds(Kind::Release), total);
    }
}

#[test]
fn a_halt_holds_a_rollback_returns_and_a_pin_stays() {
    let mut roster = in_first_wave("0");
    roster.pin("s9", None, false);
    say(&mut roster, "s0", JobState::Running, SOAK);
    roster.halt("by hand");
    assert_eq!(given(&roster, "new"), 1);
    assert_eq!(
        roster.roll_back(Rollback::default()),
        Ok(Undone::Release {
            returning: vec!["s0".to_owned(), "s1".to_owned()],
            staying: 0
        })
    );
    assert_eq!(given(&roster, "old"), 10);
    assert!(roster.roll_back(Rollback::default()).is_err());
    start(&mut roster, "third", "100%", "0");
    assert_eq!(given(&roster, "third"), 9);
    roster.unpin("s9");
    roster.add("late", String::new(), Settings::default());
    assert_eq!(given(&roster, "third"), 11);
}

#[test]
fn a_site_that_is_added_during_a_rollout_waits_for_its_last_wave() {
    let mut roster = in_first_wave("0");
    roster.add("late", String::new(), Settings::default());
    let late = &roster.sites["late"];
    assert_eq!(late.release.as_ref().unwrap().target, "old");
    assert_eq!(late.wave, Some(2));
}

#[test]
fn only_a_change_gives_a_new_serial_and_only_a_used_value_a_new_job() {
    let mut roster = in_first_wave("0");
    for (name, is_new) in [(None, false), (Some("UNUSED"), false), (Some("A"), true)] {
        let before = roster.sites["s5"].clone();
        roster
            .defaults
            .values
            .extend(name.map(|name| (name.to_owned(), "1".to_owned())));
        roster.settle(NOW).unwrap();
        let after = &roster.sites["s5"];
        assert_eq!(after.serial > before.serial, is_new);
        assert_eq!(after.release != before.release, is_new);
    }
}

/// Returns the roster of `in_first_wave`, after a newer copy has given `s0` and `s5` other orders.
fn old_copy() -> Roster {
    let mut roster = in_first_wave("0");
    for name in ["s0", "s1", "s5"] {
        say(&mut roster, name, JobState::Running, SOAK);
    }
    for name in ["s0", "s5"] {
        let member = roster.sites.get_mut(name).unwrap();
        let ahead = Report {
            serial: member.serial + 50,
            ..report(member, JobState::Running, SOAK)
        };
        member.hear(ahead, NOW);
    }
    // The next command reads the roster from its file.
    serde_json::from_value(serde_json::to_value(roster).unwrap()).unwrap()
}

#[test]
fn an_old_copy_of_the_roster_replaces_no_newer_order_unasked() {
    let changes: [fn(&mut Roster); 8] = [
        |roster| roster.pin("s5", Some("new"), false),
        |roster| roster.start(plan_of("old", "100%"), NOW).unwrap(),
        |roster| drop(roster.defaults.values.insert("A".into(), "1".into())),
        |roster| roster.defaults.poll_seconds = Some(5),
        |roster| roster.request_diagnosis("s5", NOW),
        |roster| roster.unpin("s5"),
        |roster| drop(roster.roll_back(Rollback::default()).unwrap()),
        |roster| {
            roster.halt("by hand");
            start_upgrade(roster);
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut roster = old_copy();
        change(&mut roster);
        let refusal = roster.settle(NOW).expect_err(&index.to_string());
        assert!(
            refusal.contains("is older than the orders of s"),
            "{refusal}"
        );
    }
    assert_eq!(stepped(old_copy(), NOW), (1, false));
}

#[test]
fn an_old_copy_of_the_roster_catches_up_only_where_it_is_forced() {
    let mut roster = old_copy();
    let before = roster.order(&roster.sites["s5"]);
    let forced = RolloutPlan {
        is_forced: true,
        ..plan_of("old", "ring=true")
    };
    roster.start(forced, NOW).unwrap();
    roster.settle(NOW).unwrap();
    assert!(!roster.sites["s0"].is_ahead());
    assert!(roster.order(&roster.sites["s5"]) == before);
    roster.pin("s5", Some("old"), false);
    roster.sites.get_mut("s5").unwrap().may_overtake = true;
    roster.settle(NOW).unwrap();
    assert_eq!(roster.check_current(|_| true), Ok(()));
}

fn start_upgrade(roster: &mut Roster) {
    roster
        .upgrades
        .insert("next".to_owned(), Default::default());
    let plan = RolloutPlan {
        kind: Kind::Upgrade,
        target: "next".to_owned(),
        ..RolloutPlan::default()
    };
    roster.start(plan, NOW).unwrap();
}

#[test]
fn a_rollback_or_a_release_withdraws_a_failed_upgrade() {
    let cures: [fn(&mut Roster); 2] = [
        |roster| {
            assert!(
                matches!(roster.roll_back(Rollback::default()), Ok(Undone::Upgrade(names)) if names.len() == 9)
            )
        },
        |roster| start(roster, "third", "100%", "0"),
    ];
    for cure in cures {
        let mut roster = in_first_wave("0");
        roster.roll_back(Rollback::default()).unwrap();
        start_upgrade(&mut roster);
        roster.settle(NOW).unwrap();
        for (name, state) in [("s0", JobState::Failed), ("s1", JobState::Running)] {
            let member = roster.sites.get_mut(name).unwrap();
            let mut said = report(member, JobState::Running, SOAK);
            said.upgrade.id = member.upgrade.as_ref().unwrap().id;
            said.upgrade.state = state;
            member.hear(said, NOW);
        }
        roster.step(NOW);
        let failed = &roster.sites["s0"];
        assert!(failed.upgrade.as_ref().unwrap().is_held);
        let later = roster.standing(failed, NOW + 3600);
        assert_eq!(later.state, SiteState::Failed);
        assert!(later.message.starts_with("no report for"), "{later:?}");

        cure(&mut roster);
        assert!(!roster.standing(&roster.sites["s0"], NOW).state.is_trouble());
        assert!(roster.sites["s1"].upgrade.is_some());
        assert_eq!(roster.common_upgrade, None);
    }
}

#[test]
fn a_correction_in_waves_holds_what_it_corrects_at_the_other_sites() {
    for correction in ["wrong", "right"] {
        let mut roster = in_first_wave("0");
        start(&mut roster, "wrong", "100%", "0");
        start(&mut roster, correction, "ring=true", "0");
        assert_eq!(given(&roster, correction), 2);
        assert_eq!(given(&roster, "wrong") + given(&roster, "right"), 2);
        assert_eq!(roster.common_release.as_deref(), Some("old"));
    }
}

#[test]
fn a_site_gets_its_earlier_release_again_once_it_has_confirmed_a_halt() {
    let mut roster = in_first_wave("0");
    roster.halt("by hand");
    roster.settle(NOW).unwrap();
    assert_eq!(given(&roster, "old"), 8);
    say(&mut roster, "s0", JobState::Held, 0);
    // This one had begun before the halt reached it.
    say(&mut roster, "s1", JobState::Deploying, 0);
    roster.settle(NOW).unwrap();
    assert_eq!(given(&roster, "old"), 9);
    assert_eq!(roster.sites["s1"].release.as_ref().unwrap().target, "new");
}

#[test]
fn no_rollback_leads_to_a_release_that_has_only_failed() {
    let mut roster = Roster::default();
    for name in ["heard", "unheard"] {
        roster.add(name, String::new(), Settings::default());
    }
    start(&mut roster, "bad", "100%", "0");
    say(&mut roster, "heard", JobState::Failed, 0);
    start(&mut roster, "good", "100%", "0");
    assert_eq!(
        roster.roll_back(Rollback::default()),
        Ok(Undone::Release {
            returning: Vec::new(),
            staying: 2
        })
    );
}

#[test]
fn a_site_with_a_critical_condition_counts_against_the_tolerance() {
    for (tolerance, opened) in [("0", 1), ("1", 2)] {
        let mut roster = in_first_wave(tolerance);
        say(&mut roster, "s0", JobState::Running, SOAK);
        let member = roster.sites.get_mut("s1").unwrap();
        let mut stuck = report(member, JobState::Deploying, 0);
        stuck.conditions.push(skep_model::health::Condition {
            severity: skep_model::health::Severity::Critical,
            ..Default::default()
        });
        member.hear(stuck, NOW);
        assert_eq!(stepped(roster, NOW), (opened, false));
    }
}

#[test]
fn a_site_that_was_off_ends_with_the_release_of_the_others() {
    // `s1` is in the first wave, and `s9` is not.
    for (off, is_rolled_back) in [("s1", true), ("s9", true), ("s1", false), ("s9", false)] {
        let mut roster = in_first_wave("0");
        start(&mut roster, "second", "100%", "0");
        for name in names().iter().filter(|name| *name != off) {
            say(&mut roster, name, JobState::Running, SOAK);
        }
        start(&mut roster, "third", "ring=true", "0");
        if is_rolled_back {
            roster.roll_back(Rollback::default()).unwrap();
        } else {
            roster.halt("by hand");
            roster.settle(NOW).unwrap();
            for name in ["s0", "s1", off] {
                say(&mut roster, name, JobState::Held, 0);
            }
        }
        roster.settle(NOW).unwrap();
        assert_eq!(given(&roster, "second"), 10, "{off} {is_rolled_back}");
    }
}
