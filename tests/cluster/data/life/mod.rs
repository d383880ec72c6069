//! A seeded life of an owner, in which any step may meet a fault.
//!
//! Two laws judge it, which know no list of faults: `same_view` and `kept_files`.
//!
//! Invariant: whenever the till is open, it has every sale, or skep has named the data that is not
//! there. The command that skep printed then brings the sales back up to the last copy.

mod backups;
mod cards;
mod faults;
mod kept_files;
mod naming;
mod observe;
mod owner;
mod plan;
mod releases;
mod same_view;
mod survey;

use super::*;
use faults::{FAULTS, Fault};
use plan::Plan;
use skep_tests::generated::Random;
use skep_tests::shop::mount_disks;
use skep_tests::{CmdOutput, run_with_timeout};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, thread};
use survey::{Extracted, Fingerprint};

const PASSPHRASE: &str = "--passphrase-file ../passphrase";
/// Prints what an owner would look at after a bad step.
const STATE_SCRIPT: &str = "exec 2>&1; set +e; skep status; skep stack history shop; \
    skep stack ps --no-trunc shop; skep volume ps; skep volume ls; cat compose.yaml";

#[derive(Clone, Copy, Debug)]
enum Step {
    Deploy,
    DeployAndRollBack,
    RenameService,
    RenameDirectory,
    MoveDirectoryAway,
    SecondCheckout,
    Adopt,
    Down,
    Prune,
    PruneWhileDown,
    MigrateBadly,
    ReleaseCrashingImage,
    ReleaseMigratingImage,
    Reboot,
    BackUp,
    Restore,
    AddBoard,
    ReplaceBoard,
    ReplaceCard,
    ReplaceCardOfFullDisk,
    RestoreBeforeMounting,
    DeployBeforeRestoring,
    BootOldClone,
}

/// A backup is listed three times, since most losses show only once it has replaced the last one.
const STEPS: [Step; 25] = [
    Step::Deploy,
    Step::DeployAndRollBack,
    Step::RenameService,
    Step::RenameDirectory,
    Step::MoveDirectoryAway,
    Step::SecondCheckout,
    Step::Adopt,
    Step::Down,
    Step::Prune,
    Step::PruneWhileDown,
    Step::MigrateBadly,
    Step::ReleaseCrashingImage,
    Step::ReleaseMigratingImage,
    Step::Reboot,
    Step::BackUp,
    Step::BackUp,
    Step::BackUp,
    Step::Restore,
    Step::AddBoard,
    Step::ReplaceBoard,
    Step::ReplaceCard,
    Step::ReplaceCardOfFullDisk,
    Step::RestoreBeforeMounting,
    Step::DeployBeforeRestoring,
    Step::BootOldClone,
];

/// A step, and the fault that it meets.
struct Event {
    step: Step,
    fault: Option<Fault>,
}

struct Life {
    _receiver: Background,
    shop: Shop,
    plan: Plan,
    random: Random,
    /// The board on which the till ran after the last step.
    home: usize,
    /// The last backup that has every sale of its time.
    saved: Option<backups::Saved>,
    /// What the containers saw after each step.
    seen: Vec<same_view::View>,
    extracted: BTreeMap<Fingerprint, Extracted>,
    files: kept_files::Files,
    /// The content of each read-only mount, of which the owner has a copy.
    originals: BTreeMap<&'static str, String>,
    /// The fault that the step's next command meets.
    fault: Option<Fault>,
    /// The names that the owner has used up.
    names: usize,
}

impl Life {
    fn prepare(seed: usize) -> Self {
        let mut random = Random { state: seed as u64 };
        let plan = Plan::generate(seed, &mut random);
        println!("seed {seed}: {plan:?}");
        let mut shop = Shop::prepare(plan.place, false);
        shop.has_ssd = plan.has_disk;
        (0..plan.boards).for_each(|_| shop.add_board());
        Self {
            _receiver: owner::start_receiver(&shop.laptop),
            shop,
            plan,
            random,
            home: 0,
            saved: None,
            seen: Vec::new(),
            extracted: BTreeMap::new(),
            files: kept_files::Files::default(),
            originals: BTreeMap::new(),
            fault: None,
            names: 0,
        }
    }

    fn begin(&mut self) {
        self.load_image();
        if self.plan.has_settings {
            self.configure_fleet();
        }
        if self.plan.has_blog {
            self.deploy_blog();
        }
        self.furnish();
        self.deploy();
        self.shop.sell(2);
        self.end_step();
        self.back_up();
        self.do_business();
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Deploy => self.deploy_release(),
            Step::DeployAndRollBack => self.deploy_and_roll_back(),
            Step::RenameService => {
                self.shop.project.service = self.new_name("till");
                self.deploy();
            }
            Step::RenameDirectory => self.rename_directory(),
            Step::MoveDirectoryAway => self.move_directory_away(),
            Step::SecondCheckout => self.deploy_second_checkout(),
            Step::Adopt => self.adopt(),
            Step::Down => {
                self.take_down();
                self.deploy();
            }
            Step::Prune => drop(self.prune()),
            Step::PruneWhileDown => self.prune_while_down(),
            Step::MigrateBadly => self.migrate_badly(),
            Step::ReleaseCrashingImage => self.release_crashing_image(),
            Step::ReleaseMigratingImage => self.release_migrating_image(),
            Step::Reboot => {
                self.shop.cut_power(self.home);
                self.shop.wait_for_boards();
            }
            Step::BackUp => self.back_up(),
            Step::Restore => self.restore("skep backup restore --force FILE"),
            Step::AddBoard if self.shop.boards.len() < self.plan.boards_max => {
                self.shop.add_board();
            }
            Step::AddBoard => self.deploy_release(),
            Step::ReplaceBoard => self.replace_board(),
            Step::ReplaceCard => self.replace_card(),
            Step::ReplaceCardOfFullDisk => self.replace_card_of_full_disk(),
            Step::RestoreBeforeMounting => self.restore_before_mounting(),
            Step::DeployBeforeRestoring => self.deploy_before_restoring(),
            Step::BootOldClone => self.boot_old_clone(),
        }
    }

    fn end_step(&mut self) {
        self.home = self.shop.till_board();
        self.assert_nothing_destroyed();
        self.shop.assert_every_sale();
        self.do_business();
    }
}

/// Returns the steps that a seed stands for. A third of them meet a fault.
fn generate(seed: usize, count: usize) -> Vec<Event> {
    let mut random = Random {
        state: !(seed as u64),
    };
    let event = |_| {
        let step = random.pick(&STEPS);
        let fault = random.pick(&FAULTS);
        Event {
            step,
            fault: (random.below(3) == 0).then_some(fault),
        }
    };
    (0..count).map(event).collect()
}

/// Reads steps such as `Reboot BackUp+PowerCut`.
fn parse(steps: &str) -> Vec<Event> {
    fn find<T: Copy + Debug>(choices: &[T], name: &str) -> T {
        let found = choices.iter().find(|choice| format!("{choice:?}") == name);
        *found.unwrap_or_else(|| panic!("{name} is none of {choices:?}"))
    }
    let event = |word: &str| {
        let mut names = word.split('+');
        Event {
            step: find(&STEPS, names.next().unwrap()),
            fault: names.next().map(|name| find(&FAULTS, name)),
        }
    };
    steps.split_whitespace().map(event).collect()
}

fn live(seed: usize, events: &[Event]) {
    let mut life = Life::prepare(seed);
    let mut taken = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        life.begin();
        for Event { step, fault } in events {
            let suffix = fault.map(|fault| format!("+{fault:?}"));
            taken.push(format!("{step:?}{}", suffix.unwrap_or_default()));
            println!("seed {seed}, step {}: {step:?}", taken.len());
            life.fault = *fault;
            life.take(*step);
            life.fault = None;
            life.end_step();
        }
    }));
    if let Err(panic) = outcome {
        println!(
            "SKEP_FAULT_SEED={seed} SKEP_STEPS='{}' has failed, and the fleet shows:\n{}",
            taken.join(" "),
            life.shop.run(STATE_SCRIPT).out
        );
        resume_unwind(panic);
    }
}

#[test]
fn with_one_board_a_disk_and_a_laptop() {
    let steps =
        "SecondCheckout BackUp+PowerCut RestoreBeforeMounting PruneWhileDown DeployBeforeRestoring";
    live(63, &parse(steps));
}

#[test]
fn with_one_board_and_the_project_on_it() {
    let steps = "Reboot Prune ReplaceCardOfFullDisk BootOldClone Down+MissingDisk ReplaceBoard";
    live(42, &parse(steps));
}

#[test]
fn with_two_boards_and_replicas() {
    let steps = "Adopt+FullDisk MigrateBadly RenameService Restore+BoardOff ReplaceBoard";
    live(7, &parse(steps));
}

/// Twenty lives, five at a time. `SKEP_FAULT_SEED` is the first one's seed, and `SKEP_LIVES` sets
/// another number of them. With `SKEP_STEPS`, one life takes those steps.
#[test]
fn five_hundred_steps() {
    const LANES: usize = 5;
    let first = env::var("SKEP_FAULT_SEED").map_or(0, |seed| seed.parse().unwrap());
    if let Ok(steps) = env::var("SKEP_STEPS") {
        return live(first, &parse(&steps));
    }
    let count = env::var("SKEP_LIVES").map_or(20, |count| count.parse().unwrap());
    let next = AtomicUsize::new(first);
    let run_lane = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let own = seeds.take_while(|seed| *seed < first + count);
        let fails = |seed: &usize| catch_unwind(|| live(*seed, &generate(*seed, 25))).is_err();
        own.filter(fails).collect::<Vec<_>>()
    };
    let failed: Vec<usize> = thread::scope(|scope| {
        let lanes: Vec<_> = (0..LANES).map(|_| scope.spawn(run_lane)).collect();
        let results = lanes.into_iter().map(|lane| lane.join().unwrap());
        results.flatten().collect()
    });
    assert!(
        failed.is_empty(),
        "the lives with the seeds {failed:?} failed"
    );
}
