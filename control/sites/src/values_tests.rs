//! Which sites get a change of values, and what a rollback undoes.

use super::waves_tests::{NOW, SOAK, given, in_first_wave, names, plan_of, say, start};
use super::*;

/// Ten sites run the release `new`, which has replaced `old`, with A=good.
pub(super) fn rolled_out() -> Roster {
    let mut roster = in_first_wave("0");
    roster.roll_back(Rollback::default()).unwrap();
    roster
        .defaults
        .values
        .insert("A".to_owned(), "good".to_owned());
    start(&mut roster, "new", "100%", "0");
    report_all(&mut roster);
    roster.step(NOW);
    roster
}

fn report_all(roster: &mut Roster) {
    for name in names() {
        say(roster, &name, JobState::Running, SOAK);
    }
}

/// Sets A for a site, or with an empty name for all.
pub(super) fn set(
    roster: &mut Roster,
    site: &str,
    value: &str,
    plan: Option<RolloutPlan>,
) -> Result<(), String> {
    let earlier = roster.earlier_settings();
    let mut named = Named::default();
    let settings = match roster.sites.get_mut(site) {
        Some(member) => {
            named.own.insert(site.to_owned(), ["A".to_owned()].into());
            &mut member.settings
        }
        None => {
            named.defaults.insert("A".to_owned());
            &mut roster.defaults
        }
    };
    settings.values.insert("A".to_owned(), value.to_owned());
    roster.change_values(&earlier, &named, plan, NOW)?;
    roster.settle(NOW)
}

/// Removes the site's own A.
pub(super) fn unset(roster: &mut Roster, site: &str) {
    let earlier = roster.earlier_settings();
    roster.sites.get_mut(site).unwrap().settings.values.clear();
    let mut named = Named::default();
    named.own.insert(site.to_owned(), ["A".to_owned()].into());
    roster.change_values(&earlier, &named, None, NOW).unwrap();
}

fn in_waves() -> Option<RolloutPlan> {
    Some(plan_of("", "ring=true,50%"))
}

/// Returns the sites whose orders have this value of A.
fn having(roster: &Roster, value: &str) -> Vec<String> {
    let sites = roster.sites.iter().filter(|(_, member)| {
        let deployment = roster.order(member).deployment.unwrap();
        deployment.values["A"] == value
    });
    sites.map(|(name, _)| name.clone()).collect()
}

fn undo(roster: &mut Roster) -> Undone {
    let undone = roster.roll_back(Rollback::default()).unwrap();
    roster.settle(NOW).unwrap();
    undone
}

#[test]
fn a_value_goes_wave_by_wave_and_at_last_to_pinned_and_new_sites() {
    let mut roster = rolled_out();
    roster.pin("s9", None, false);
    set(&mut roster, "", "better", in_waves()).unwrap();
    roster.add("late", String::new(), Settings::default());
    for expected in [2, 5, 11] {
        roster.settle(NOW).unwrap();
        assert_eq!(having(&roster, "better").len(), expected);
        // The reports are still those of the values before.
        roster.step(NOW);
        assert_eq!(having(&roster, "better").len(), expected);
        report_all(&mut roster);
        roster.step(NOW);
    }
    assert_eq!(roster.withheld_names(), [""; 0]);
}

#[test]
fn a_bad_value_stays_in_the_first_wave_whatever_comes_next() {
    let sequels: [fn(&mut Roster); 5] = [
        |_| {},
        |roster| roster.add("late", String::new(), Settings::default()),
        |roster| set(roster, "", "bad", in_waves()).unwrap(),
        |roster| set(roster, "", "bad", Some(plan_of("old", "ring=true"))).unwrap(),
        |roster| {
            set(roster, "", "worse", in_waves()).unwrap();
            undo(roster);
        },
    ];
    for (index, sequel) in sequels.into_iter().enumerate() {
        let mut roster = rolled_out();
        set(&mut roster, "", "bad", in_waves()).unwrap();
        say(&mut roster, "s0", JobState::Failed, 0);
        roster.step(NOW);
        assert!(roster.is_halted());
        sequel(&mut roster);
        roster.step(NOW);
        roster.settle(NOW).unwrap();
        assert_eq!(having(&roster, "bad"), ["s0", "s1"], "{index}");
    }
}

#[test]
fn a_site_that_has_not_begun_a_halted_value_gets_its_earlier_one() {
    let mut roster = rolled_out();
    set(&mut roster, "", "bad", in_waves()).unwrap();
    roster.halt("by hand");
    roster.settle(NOW).unwrap();
    say(&mut roster, "s1", JobState::Held, 0);
    roster.settle(NOW).unwrap();
    assert_eq!(having(&roster, "bad"), ["s0"]);
    assert_eq!(given(&roster, "new"), 9);
}

#[test]
fn each_rollback_undoes_one_change_and_no_other() {
    for plan in [None, in_waves()] {
        let mut roster = rolled_out();
        set(&mut roster, "s5", "own", None).unwrap();
        set(&mut roster, "", "bad", plan).unwrap();
        say(&mut roster, "s0", JobState::Failed, 0);
        roster.step(NOW);
        assert_eq!(
            undo(&mut roster),
            Undone::Values("the change of A".to_owned())
        );
        assert_eq!(having(&roster, "good").len(), 9);
        assert_eq!(given(&roster, "new"), 10);
        assert_eq!(
            undo(&mut roster),
            Undone::Values("the change of A at s5".to_owned())
        );
        assert_eq!(having(&roster, "good").len(), 10);
        undo(&mut roster);
        assert_eq!(given(&roster, "old"), 10);
        assert!(roster.roll_back(Rollback::default()).is_err());
    }
}

#[test]
fn a_release_and_its_values_come_and_go_together() {
    let mut roster = rolled_out();
    set(
        &mut roster,
        "",
        "for old",
        Some(plan_of("old", "ring=true")),
    )
    .unwrap();
    assert_eq!(having(&roster, "for old"), ["s0", "s1"]);
    assert_eq!(given(&roster, "old"), 2);
    let refusal = set(&mut roster.clone(), "", "other", in_waves()).unwrap_err();
    assert!(
        refusal.contains("old has not reached all sites"),
        "{refusal}"
    );
    undo(&mut roster);
    assert_eq!(having(&roster, "good").len(), 10);
    assert_eq!(given(&roster, "new"), 10);
}

#[test]
fn the_first_wave_has_a_site_at_which_the_value_changes() {
    let mut roster = rolled_out();
    for name in ["s0", "s1"] {
        set(&mut roster, name, "own", None).unwrap();
    }
    set(&mut roster, "", "bad", in_waves()).unwrap();
    assert_eq!(having(&roster, "bad").len(), 1);
    assert_eq!(roster.rollout.unwrap().opened, 1);
}

/// Gives the first wave this release, with A=bad.
fn release_with_bad_value(roster: &mut Roster, name: &str) {
    let release = roster.releases["new"].clone();
    roster.releases.insert(name.to_owned(), release);
    set(roster, "", "bad", Some(plan_of(name, "ring=true"))).unwrap();
}

#[test]
fn no_other_change_takes_a_halted_value_along_or_hides_its_halt() {
    let upgrade = RolloutPlan {
        kind: Kind::Upgrade,
        ..plan_of("archives", "ring=true")
    };
    for (is_release, next) in [
        (false, plan_of("", "ring=true")),
        (false, plan_of("old", "ring=true")),
        (false, upgrade.clone()),
        (true, plan_of("", "ring=true")),
        (true, upgrade),
    ] {
        let mut roster = rolled_out();
        if is_release {
            release_with_bad_value(&mut roster, "third");
        } else {
            set(&mut roster, "", "bad", in_waves()).unwrap();
        }
        roster.halt("by hand");
        let earlier = roster.earlier_settings();
        let other = Named {
            defaults: ["B".to_owned()].into(),
            ..Named::default()
        };
        let refusal = roster
            .clone()
            .change_values(&earlier, &other, Some(next), NOW);
        assert!(refusal.unwrap_err().contains("is halted"));

        roster.change_values(&earlier, &other, None, NOW).unwrap();
        roster.settle(NOW).unwrap();
        assert!(roster.is_halted());
        assert_eq!(having(&roster, "bad"), ["s0", "s1"]);
    }
}

/// Checks that every site has the release `new` with A=good, and keeps both.
#[track_caller]
fn assert_as_rolled_out(roster: &mut Roster) {
    for _ in 0..4 {
        assert_eq!(having(roster, "good").len(), 10);
        assert_eq!(given(roster, "new"), 10);
        assert_eq!(roster.withheld_names(), [""; 0]);
        assert!(!roster.is_halted());
        report_all(roster);
        roster.step(NOW);
        roster.settle(NOW).unwrap();
    }
}

#[test]
fn one_rollback_undoes_a_change_that_was_hurried_or_retried() {
    for again in [None, in_waves()] {
        for steps in [0, 3] {
            let mut roster = rolled_out();
            set(&mut roster, "", "bad", in_waves()).unwrap();
            set(&mut roster, "", "bad", again.clone()).unwrap();
            for _ in 0..steps {
                report_all(&mut roster);
                roster.step(NOW);
                roster.settle(NOW).unwrap();
            }
            undo(&mut roster);
            assert_as_rolled_out(&mut roster);
        }
    }
}

#[test]
fn a_rollback_passes_over_a_release_that_only_some_sites_have_got() {
    for state in [JobState::Running, JobState::Failed] {
        for correction in ["third", "fourth"] {
            let mut roster = rolled_out();
            release_with_bad_value(&mut roster, "third");
            say(&mut roster, "s0", state, 0);
            roster.halt("by hand");
            start(&mut roster, correction, "ring=true", "0");
            undo(&mut roster);
            assert_as_rolled_out(&mut roster);
        }
    }
}

#[test]
fn a_value_that_an_undone_change_had_overtaken_is_halted_and_can_be_undone() {
    let sequels: [fn(&mut Roster); 2] = [
        |roster| start(roster, "third", "100%", "0"),
        |roster| set(roster, "", "other", None).unwrap(),
    ];
    for sequel in sequels {
        let mut roster = rolled_out();
        set(&mut roster, "", "bad", in_waves()).unwrap();
        sequel(&mut roster);
        undo(&mut roster);
        assert!(roster.is_halted());
        assert_eq!(having(&roster, "bad"), ["s0", "s1"]);
        undo(&mut roster);
        assert_as_rolled_out(&mut roster);
    }
}

#[test]
fn a_correction_for_all_sites_at_once_ends_the_halt_of_a_value() {
    for waves in ["ring=true", "100%"] {
        let mut roster = rolled_out();
        set(&mut roster, "", "bad", Some(plan_of("", waves))).unwrap();
        roster.halt("by hand");
        set(&mut roster, "", "good", None).unwrap();
        assert_as_rolled_out(&mut roster);
    }
}

#[test]
fn a_release_that_was_given_twice_goes_with_its_values() {
    let mut roster = rolled_out();
    release_with_bad_value(&mut roster, "third");
    for _ in 0..2 {
        start(&mut roster, "third", "100%", "0");
    }
    undo(&mut roster);
    assert_as_rolled_out(&mut roster);
}

#[test]
fn a_site_with_a_hotfix_opens_no_wave_for_a_value_that_it_does_not_run() {
    let mut roster = rolled_out();
    set(&mut roster, "", "bad", in_waves()).unwrap();
    for name in ["s0", "s1"] {
        set(&mut roster, name, "hotfix", None).unwrap();
    }
    report_all(&mut roster);
    roster.step(NOW);
    assert_eq!(having(&roster, "bad").len(), 0);
    set(&mut roster, "", "better", in_waves()).unwrap();
    assert_eq!(having(&roster, "better").len(), 1);
}

#[test]
fn a_site_that_returns_to_the_default_gets_no_halted_value() {
    let mut roster = rolled_out();
    set(&mut roster, "s5", "own", None).unwrap();
    set(&mut roster, "", "bad", in_waves()).unwrap();
    roster.halt("by hand");
    unset(&mut roster, "s5");
    assert_eq!(having(&roster, "good").len(), 8);
    undo(&mut roster);
    assert_eq!(having(&roster, "own"), ["s5"]);
}

#[test]
fn a_site_that_is_unpinned_after_a_late_halt_keeps_the_release_of_the_others() {
    let mut roster = rolled_out();
    roster.pin("s5", None, false);
    roster.halt("by hand");
    roster.unpin("s5");
    assert_eq!(given(&roster, "new"), 10);
    undo(&mut roster);
    assert_eq!(given(&roster, "old"), 10);
}

#[test]
fn a_value_that_fails_at_a_pinned_site_halts_or_is_named() {
    for (tolerance, expected) in [
        (0, "is halted in wave 1 of 1: it has failed at s9"),
        (1, "is unconfirmed at s9"),
    ] {
        let mut roster = rolled_out();
        roster.pin("s9", None, false);
        let plan = RolloutPlan {
            tolerance: Tolerance::Count(tolerance),
            ..plan_of("", "100%")
        };
        set(&mut roster, "", "bad", Some(plan)).unwrap();
        report_all(&mut roster);
        say(&mut roster, "s9", JobState::Failed, 0);
        roster.step(NOW);
        let line = roster.describe_rollout(NOW).unwrap();
        assert!(line.contains(expected), "{line}");
    }
}

#[test]
fn a_rollback_undoes_a_resumed_release_and_not_the_value_before_it() {
    let mut roster = rolled_out();
    release_with_bad_value(&mut roster, "third");
    roster.halt("by hand");
    set(&mut roster, "s5", "own", None).unwrap();
    start(&mut roster, "third", "100%", "0");
    undo(&mut roster);
    assert_eq!(given(&roster, "new"), 10);
    assert_eq!(having(&roster, "good").len(), 9);
    assert_eq!(having(&roster, "own"), ["s5"]);
}
