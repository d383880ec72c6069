//! Which sites get a change of values, and what a rollback undoes.

use super::waves_tests::{NOW, SOAK, given, in_first_wave, names, plan_of, say, start};
use super::*;

/// Ten sites run the release `new`, which has replaced `old`, with A=good.
fn rolled_out() -> Roster {
    let mut roster = in_first_wave("0");
    roster.roll_back(false).unwrap();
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
fn set(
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
    let undone = roster.roll_back(false).unwrap();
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
        |roster| start(roster, "third", "ring=true", "0"),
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
        assert!(roster.roll_back(false).is_err());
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
