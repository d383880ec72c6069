//! Chooses the seeds of a simulation run, and replays one.
//!
//! By default a scenario runs seed 0, and the seeds that `seeds.txt` has saved for it.
//!
//! | variable | seeds |
//! |---|---|
//! | `SIM_SEED=n` | only `n` |
//! | `SIM_SEEDS=n` | `0..n` |
//! | `SIM_FIXED=numbered` | those from 1 to the scenario's own count, in place of these |
//! | `SIM_FIXED=all` | both kinds |
//! | `SIM_FRESH=n` | also a range of the scenario's count that starts at `n` |
//!
//! A fresh seed that fails is appended to `seeds.txt`, to be committed with
//! the fix.

use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

const SEEDS_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/sim/seeds.txt");

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    let number = text.parse();
    Some(number.unwrap_or_else(|e| panic!("{name}={text} is no number: {e}")))
}

fn saved_seeds(file: &Path, test: &str) -> Vec<u64> {
    let text = fs::read_to_string(file).expect("seeds.txt can be read");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| line.split_once(' ').expect("a seed and its scenario"))
        .filter(|(_, scenario)| *scenario == test)
        .map(|(seed, _)| seed.parse().expect("a seed is a number"))
        .collect()
}

/// Appends `seed` unless the file already has it for `test`.
fn save_seed(file: &Path, test: &str, seed: u64) {
    let mut appended = OpenOptions::new().append(true).open(file).unwrap();
    appended.lock().unwrap();
    if !saved_seeds(file, test).contains(&seed) {
        writeln!(appended, "{seed} {test}").unwrap();
    }
}

fn fixed_seeds(file: &Path, test: &str, count: u64) -> Vec<u64> {
    match std::env::var("SIM_FIXED").as_deref() {
        Err(_) => (0..1).chain(saved_seeds(file, test)).collect(),
        Ok("numbered") => (1..count).collect(),
        Ok("all") => (0..count).chain(saved_seeds(file, test)).collect(),
        Ok(other) => panic!("SIM_FIXED={other} is unknown: use numbered or all"),
    }
}

/// Runs `scenario` for the seeds that the environment selects, and fails with the command
/// that replays each failed seed.
pub(crate) fn run_seeds(test: &str, count: u64, scenario: impl Fn(u64) + Sync) {
    let file = Path::new(SEEDS_FILE);
    let (fixed, fresh) = match (env_number("SIM_SEED"), env_number("SIM_SEEDS")) {
        (Some(seed), _) => (vec![seed], None),
        (None, Some(count)) => ((0..count).collect(), None),
        (None, None) => (
            fixed_seeds(file, test, count),
            env_number("SIM_FRESH").map(|first| first..first.saturating_add(count)),
        ),
    };
    assert!(!fixed.is_empty(), "{test} has no seed to run");
    let failed = run(fixed, fresh.unwrap_or(0..0), file, test, scenario);
    let replay = |seed| format!("SIM_SEED={seed} tests/run sim\n");
    let commands: String = failed.iter().map(replay).collect();
    assert!(failed.is_empty(), "{test} failed; replay with\n{commands}");
}

/// Runs the seeds on all processors and returns those that failed.
fn run(
    fixed: Vec<u64>,
    fresh: Range<u64>,
    file: &Path,
    test: &str,
    scenario: impl Fn(u64) + Sync,
) -> Vec<u64> {
    let seeds: Vec<u64> = fixed.into_iter().chain(fresh.clone()).collect();
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                // Virtual time can wait, and the real agents of other tests cannot.
                rustix::process::nice(19).expect("a thread can lower its priority");
                while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if catch_unwind(AssertUnwindSafe(|| scenario(seed))).is_ok() {
                        continue;
                    }
                    eprintln!("seed {seed} failed");
                    failed.lock().unwrap().push(seed);
                    if fresh.contains(&seed) {
                        save_seed(file, test, seed);
                    }
                }
            });
        }
    });
    failed.into_inner().unwrap()
}

/// Runs a scenario. For one seed in ten, runs it again and asserts an identical result: without
/// determinism, failures could not be replayed.
pub(crate) fn assert_deterministic<T: PartialEq + Debug>(seed: u64, scenario: impl Fn() -> T) -> T {
    let first = scenario();
    if seed.is_multiple_of(10) {
        assert_eq!(first, scenario(), "seed {seed} is not the same twice");
    }
    first
}

#[test]
fn a_fresh_seed_that_fails_joins_the_fixed_set() {
    let file = std::env::temp_dir().join(format!("skep-seeds-{}", std::process::id()));
    fs::write(&file, "# comment\n7 even\n101 other\n").unwrap();
    for _ in 0..2 {
        let mut failed = run(vec![1, 2], 100..103, &file, "even", |seed| {
            assert_eq!(seed % 2, 0);
        });
        failed.sort_unstable();
        assert_eq!(failed, [1, 101]);
        assert_eq!(saved_seeds(&file, "even"), [7, 101]);
    }
    fs::remove_file(file).unwrap();
}
