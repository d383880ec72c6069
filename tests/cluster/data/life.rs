//! The oracle: a seeded life of an owner, in which any step may meet a fault.
//!
//! Invariant: whenever the till is open, it has every sale, or skep has named the data that is not
//! there. The command that skep printed then brings the sales back up to the last copy.

use super::*;
use skep_tests::generated::Random;
use skep_tests::shop::{BACKUP, Project, RESTORE, mount_disks};
use skep_tests::{CmdOutput, run_with_timeout};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;
use std::time::{Duration, Instant};

const PLACES: [Place; 4] = [
    Place::BoundPath,
    Place::ProjectDirectory,
    Place::AnonymousVolume,
    Place::NamedVolume,
];
const BOARDS_MAX: usize = 3;
/// Prints what an owner would look at after a bad step.
const STATE_SCRIPT: &str = "exec 2>&1; set +e; skep status; skep stack history shop; \
    skep stack ps --no-trunc shop; skep volume ps; skep volume ls; cat compose.yaml";
/// How long a fault lasts, unless the step ends first.
const FAULT_DURATION: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
enum Step {
    Deploy,
    DeployAndRollBack,
    RenameService,
    RenameDirectory,
    Adopt,
    Down,
    MigrateBadly,
    BackUp,
    Restore,
    AddBoard,
    ReplaceBoard,
}

const STEPS: [Step; 11] = [
    Step::Deploy,
    Step::DeployAndRollBack,
    Step::RenameService,
    Step::RenameDirectory,
    Step::Adopt,
    Step::Down,
    Step::MigrateBadly,
    Step::BackUp,
    Step::Restore,
    Step::AddBoard,
    Step::ReplaceBoard,
];

#[derive(Clone, Copy, Debug)]
enum Fault {
    FullDisk,
    MissingDisk,
    BoardOff,
    PowerCut,
}

const FAULTS: [Fault; 4] = [
    Fault::FullDisk,
    Fault::MissingDisk,
    Fault::BoardOff,
    Fault::PowerCut,
];

/// What `site.backup` holds.
#[derive(Clone)]
struct Saved {
    project: Project,
    sales: Vec<usize>,
}

struct Life {
    shop: Shop,
    random: Random,
    saved: Saved,
    /// The fault that the step's next command meets.
    fault: Option<Fault>,
    /// The names that the owner has used up.
    names: usize,
}

impl Life {
    fn begin(seed: usize) -> Self {
        let mut shop = Shop::prepare(PLACES[seed % PLACES.len()], false);
        shop.has_ssd = true;
        shop.start(1 + seed % BOARDS_MAX);
        let mut life = Self {
            saved: Saved {
                project: shop.project.clone(),
                sales: Vec::new(),
            },
            shop,
            random: Random { state: seed as u64 },
            fault: None,
            names: 0,
        };
        life.back_up();
        life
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
            Step::Adopt => self.adopt(),
            Step::Down => {
                self.insist("compose down");
                self.deploy();
            }
            Step::MigrateBadly => self.migrate_badly(),
            Step::BackUp => self.back_up(),
            Step::Restore => self.restore(&format!("{RESTORE} --force")),
            Step::AddBoard if self.shop.boards.len() < BOARDS_MAX => self.shop.add_board(),
            Step::AddBoard | Step::ReplaceBoard => self.replace_board(),
        }
    }

    fn new_name(&mut self, stem: &str) -> String {
        self.names += 1;
        format!("{stem}{}", self.names)
    }

    /// Runs a command under the step's fault. Meanwhile, an open till must have every sale if
    /// the command `keeps_sales`.
    fn attempt(&mut self, line: &str, keeps_sales: bool) -> CmdOutput {
        let Some(fault) = self.fault.take() else {
            return self.shop.skep(line);
        };
        let any_board = self.random.below(self.shop.boards.len());
        let is_elsewhere = self.random.below(3) == 0;
        // After the loss of its board, no till may run until the restore is done.
        let till_board = self.shop.try_till_board().filter(|_| !is_elsewhere);
        let board = till_board.unwrap_or(any_board);
        println!("  {fault:?} on {}", self.shop.boards[board].hostname());
        self.begin_fault(fault, board);
        let mut command = self.shop.shell(&format!("exec skep {line}"));
        let running = thread::spawn(move || run_with_timeout(PATIENCE * 3, &mut command));
        let duration = match fault {
            Fault::PowerCut => Duration::from_millis(self.random.below(2_000) as u64),
            _ => FAULT_DURATION,
        };
        let began = Instant::now();
        while began.elapsed() < duration && !running.is_finished() {
            if let Some(sales) = self.shop.try_sales().filter(|_| keeps_sales) {
                assert_eq!(sales, self.shop.ledger, "during {fault:?}");
            }
            thread::sleep(Duration::from_millis(200));
        }
        self.end_fault(fault, board);
        running.join().unwrap()
    }

    fn begin_fault(&mut self, fault: Fault, board: usize) {
        match fault {
            Fault::FullDisk => self.shop.boards[board].fill_disk(),
            Fault::MissingDisk => {
                mount_disks(&mut self.shop.boards[board], false);
                self.shop.cut_power(board);
            }
            Fault::BoardOff => self.shop.boards[board].pull_plug(),
            Fault::PowerCut => {}
        }
    }

    fn end_fault(&mut self, fault: Fault, board: usize) {
        match fault {
            Fault::FullDisk => self.shop.boards[board].free_disk(),
            Fault::MissingDisk | Fault::PowerCut => {
                mount_disks(&mut self.shop.boards[board], true);
                self.shop.cut_power(board);
            }
            Fault::BoardOff => self.shop.boards[board].power_on(),
        }
        self.shop.wait_for_boards();
    }

    /// Runs a command that must lose no sale. After a fault, the owner tries it again.
    fn insist(&mut self, line: &str) {
        let had_fault = self.fault.is_some();
        let output = self.attempt(line, true);
        if had_fault && output.code != 0 {
            self.shop.retry(line);
        } else {
            output.ok();
        }
    }

    fn deploy_release(&mut self) {
        self.shop.project.release += 1;
        self.deploy();
    }

    /// Deploys the project, and follows the advice of a refusal.
    fn deploy(&mut self) {
        let line = self.shop.edit();
        let may_fail = self.fault.is_some();
        let mut output = self.attempt(line, true);
        within(PATIENCE, "the deploy succeeds", || {
            if output.code == 0 {
                return Some(());
            }
            if output.err.contains("would start on") {
                self.follow_advice(&output.err);
            } else {
                assert!(may_fail, "{output}");
            }
            output = self.shop.skep(line);
            None
        });
    }

    fn follow_advice(&mut self, refusal: &str) {
        if let Some((_, rest)) = refusal.split_once("first stop service ") {
            let service = rest.split(' ').next().unwrap();
            self.shop.retry(&format!("service scale {service}=0"));
        }
        let verb = if refusal.contains("older data") {
            "volume rm"
        } else {
            "volume import"
        };
        let command = printed_command(refusal, verb);
        println!("  {command}");
        self.shop.run(&command).ok();
    }

    fn deploy_and_roll_back(&mut self) {
        let fault = self.fault.take();
        // A rollback of a rename is a rename too, which the other steps cover.
        self.deploy_release();
        let before = self.shop.project.clone();
        // A release that equals an earlier one takes that number, so the highest may be another.
        let listed = self
            .shop
            .retry("stack history shop --format {{.Revision}}:{{.Current}}");
        let mut lines = listed.lines().into_iter();
        let revision = lines.find_map(|line| line.strip_suffix(":*")).unwrap();
        self.deploy_release();
        self.fault = fault;
        self.insist(&format!("stack rollback shop {revision}"));
        self.shop.project = before;
    }

    fn rename_directory(&mut self) {
        // The owner moves a directory of the board by hand, and an anonymous volume has no name.
        if matches!(
            self.shop.project.place,
            Place::NamedVolume | Place::ProjectDirectory
        ) {
            self.shop.project.directory = self.new_name("data");
        }
        self.deploy_release();
    }

    fn adopt(&mut self) {
        let project = &mut self.shop.project;
        project.is_replicated = true;
        if project.place == Place::BoundPath {
            project.place = Place::ProjectDirectory;
        }
        self.deploy();
    }

    fn migrate_badly(&mut self) {
        // Each attempt changes the data, so the fault meets the way back.
        let fault = self.fault.take();
        let mut printed = String::new();
        for _ in 0..=self.random.below(2) {
            printed = self.shop.release(Migration::Crashing).fails().to_owned();
        }
        assert!(printed.contains("may have changed the data"), "{printed}");
        self.fault = fault;
        // A volume stays replicated after the restore of a backup from before its adoption.
        if !self.shop.project.is_replicated && printed.contains("backup restore") {
            let command = printed_command(&printed, "backup restore");
            let file = "--passphrase-file ../passphrase ../site.backup";
            return self.restore(&command["skep ".len()..].replace("FILE", file));
        }
        let command = printed_command(&printed, "--with-data");
        let line = format!("{} --force", &command["skep ".len()..]);
        if self.attempt(&line, false).code != 0 {
            assert!(fault.is_some(), "{line} failed");
            self.shop.retry(&line);
        }
    }

    fn back_up(&mut self) {
        let had_fault = self.fault.is_some();
        // A replica stands in for a primary that is down, and the backup then warns of its age.
        let output = self.attempt(BACKUP, true);
        assert!(had_fault || output.code == 0, "{output}");
        let extracted = self.shop.run(
            "rm -rf ../files; skep backup extract --passphrase-file ../passphrase -o ../files ../site.backup",
        );
        let copies = self
            .shop
            .run("find ../files -name sales -exec cat {} \\; -exec echo \\;");
        let parse = |copy: &str| copy.lines().map(|line| line.parse().unwrap()).collect();
        let copies: Vec<Vec<usize>> = copies.out.split("\n\n").map(parse).collect();
        extracted.ok();
        if output.code != 0 {
            assert!(
                copies.contains(&self.saved.sales),
                "the backup was replaced"
            );
        } else if copies.contains(&self.shop.ledger) {
            self.saved = Saved {
                project: self.shop.project.clone(),
                sales: self.shop.ledger.clone(),
            };
        } else {
            assert!(had_fault && output.err.contains("replica"), "{output}");
            self.back_up();
        }
    }

    fn restore(&mut self, line: &str) {
        let had_fault = self.fault.is_some();
        let output = self.attempt(line, false);
        println!("{}", text(&output));
        if had_fault && output.code != 0 {
            self.shop.retry(&format!("{RESTORE} --force"));
        } else {
            output.ok();
        }
        self.shop.project = self.saved.project.clone();
        self.shop.ledger = self.saved.sales.clone();
        self.shop.edit();
    }

    /// A board's card dies, and a new board takes its place.
    fn replace_board(&mut self) {
        let number = self.random.below(self.shop.boards.len());
        let had_till = number == self.shop.till_board();
        let volume = self.shop.volume();
        // A volume stays replicated after the restore of a backup from before its adoption.
        let replicated = self.shop.retry("volume ps --format {{.Name}}");
        let has_replica = replicated.lines().contains(&&*volume) && self.shop.boards.len() > 1;
        if has_replica {
            self.shop.sync();
        }
        let hostname = self.shop.lose_board(number);
        if self.shop.boards.is_empty() {
            self.shop.add_board();
            return self.restore(RESTORE);
        }
        if had_till && has_replica {
            self.shop.retry(&format!("volume promote --force {volume}"));
        }
        let removed = self.shop.remove_node(&hostname);
        self.shop.add_board();
        if had_till && !has_replica {
            let command = printed_command(&removed, "backup restore");
            let file = "--passphrase-file ../passphrase ../site.backup shop";
            self.restore(&command["skep ".len()..].replace("FILE STACK", file));
        }
    }
}

fn live(seed: usize, steps: usize) {
    let mut life = Life::begin(seed);
    for number in 1..=steps {
        let step = life.random.pick(&STEPS);
        life.fault = Some(life.random.pick(&FAULTS)).filter(|_| life.random.below(3) == 0);
        println!("seed {seed}, step {number}: {step:?}");
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            life.take(step);
            life.shop.assert_every_sale();
            life.shop.sell(2);
        }));
        if let Err(panic) = outcome {
            let state = life.shop.run(STATE_SCRIPT);
            println!(
                "seed {seed} has failed, and the fleet shows:\n{}",
                state.out
            );
            resume_unwind(panic);
        }
    }
}

#[test]
fn with_one_board_and_a_bound_path() {
    live(0, 8);
}

#[test]
fn with_two_boards_and_a_project_directory() {
    live(1, 8);
}

#[test]
fn with_three_boards_and_an_anonymous_volume() {
    live(2, 8);
}

/// Twenty lives, four at a time. `SKEP_FAULT_SEED` is the first one's seed, and `SKEP_LIVES` sets
/// another number of them.
#[test]
fn five_hundred_steps() {
    const LANES: usize = 4;
    let first = std::env::var("SKEP_FAULT_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = std::env::var("SKEP_LIVES").map_or(20, |count| count.parse().unwrap());
    let seeds = first..first + count;
    let failed: Vec<usize> = thread::scope(|scope| {
        let start_lane = |lane| {
            let own = seeds.clone().skip(lane).step_by(LANES);
            let fails = |seed: &usize| catch_unwind(|| live(*seed, 25)).is_err();
            scope.spawn(move || own.filter(fails).collect::<Vec<_>>())
        };
        let lanes: Vec<_> = (0..LANES).map(start_lane).collect();
        lanes
            .into_iter()
            .flat_map(|lane| lane.join().unwrap())
            .collect()
    });
    assert!(
        failed.is_empty(),
        "the lives with the seeds {failed:?} failed"
    );
}
