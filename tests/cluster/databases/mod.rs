//! PostgreSQL and SQLite commit numbered rows to replicated volumes while nodes fail.
//!
//! Invariants:
//! - At each start, a database passes its own check and has an unbroken prefix of the rows.
//! - Only a promotion loses rows, and none that was acknowledged before the reported lag.
//! - Each restore point passes the databases' own checks.
//! - After an automatic failover, the old primary commits nothing once the new one has started.

mod faults;
mod ledger;
mod swarm;

use faults::Fault;
use ledger::now;
use skep_tests::generated::Random;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use swarm::{Setup, Swarm, VOLUME};

const FAULTS: usize = 200;
/// A lag leaves out the time that its report took to reach the leader. This much is allowed for
/// that, in seconds. It is a quarter of the interval, so a missing round still shows.
const REPORT_DELAY: f64 = 0.25;
/// The swarms run at once, because they mostly wait.
const SETUPS: [Setup; 4] = [
    Setup {
        copies: 2,
        is_auto: false,
        journal: "wal",
    },
    Setup {
        copies: 2,
        is_auto: true,
        journal: "delete",
    },
    Setup {
        copies: 3,
        is_auto: false,
        journal: "delete",
    },
    Setup {
        copies: 3,
        is_auto: true,
        journal: "wal",
    },
];

#[derive(Default)]
struct Summary {
    /// How often each fault was survived, and the rows that it lost.
    faults: BTreeMap<Fault, (usize, usize)>,
    /// For each database, the starts that were checked and the rows that were acknowledged.
    databases: BTreeMap<&'static str, (usize, usize)>,
    /// The most by which a lost row was older than the reported lag, in seconds.
    excess: f64,
    /// The restore points that were checked.
    points: usize,
}

#[test]
#[ignore = "needs an optimised binary: tests/run databases"]
fn every_copy_is_sound_and_within_its_reported_lag() {
    let setting = |name, default| std::env::var(name).map_or(default, |it| it.parse().expect(name));
    let faults = setting("SKEP_FAULTS", FAULTS);
    let seed = setting("SKEP_FAULT_SEED", 0);
    assert!(faults > 0, "SKEP_FAULTS must be at least 1");
    let summary = &Mutex::default();
    let began = now();
    let mut seeds = Random { state: seed as u64 };
    let failed = thread::scope(|scope| {
        let swarms: Vec<_> = (0..faults)
            .zip(SETUPS)
            .map(|(index, setup)| {
                let count = (faults - index).div_ceil(SETUPS.len());
                let random = Random {
                    state: seeds.below(usize::MAX) as u64,
                };
                let thread = thread::Builder::new().name(format!("databases-{index}"));
                thread
                    .spawn_scoped(scope, move || run(setup, count, random, summary))
                    .unwrap()
            })
            .collect();
        swarms.into_iter().filter_map(|it| it.join().err()).count()
    });
    let summary = summary.lock().unwrap();
    println!("\n{:30} times  rows lost", "fault");
    for (fault, (times, lost)) in &summary.faults {
        println!("{:30} {times:5} {lost:10}", format!("{fault:?}"));
    }
    for (name, (checks, rows)) in &summary.databases {
        println!("{name}: {rows} rows acknowledged, {checks} starts checked");
    }
    println!(
        "a loss exceeded the reported lag by at most {:.2} s",
        summary.excess
    );
    println!(
        "{} restore points passed the databases' checks",
        summary.points
    );
    let survived: usize = summary.faults.values().map(|it| it.0).sum();
    println!(
        "{survived} of {faults} faults survived in {:.0} s, with SKEP_FAULT_SEED={seed}",
        now() - began
    );
    assert_eq!(failed, 0, "swarms have failed");
}

fn run(setup: Setup, count: usize, mut random: Random, summary: &Mutex<Summary>) {
    let mut swarm = Swarm::start(setup);
    let (mut status, _) = swarm.settle();
    for number in 1..=count {
        let fault = Fault::choose(setup.is_auto, &mut random);
        let primary = status.copies[0].node;
        let thread = thread::current();
        println!(
            "{:.0} {}: {number} of {count}: {fault:?}, with the primary on n{primary}",
            now(),
            thread.name().unwrap()
        );
        let synced = fault.inject(&mut swarm, &status, &mut random);
        let writers;
        (status, writers) = swarm.settle();
        let (lost, excess) = check_losses(&mut swarm, &writers, primary, synced);
        if matches!(fault, Fault::PrimaryReturns(_) | Fault::ReplicaReturns(_)) {
            swarm.retry(&format!("volume verify {VOLUME}"));
        }
        let mut summary = summary.lock().unwrap();
        summary.excess = summary.excess.max(excess);
        let total = summary.faults.entry(fault).or_default();
        *total = (total.0 + 1, total.1 + lost);
    }
    for node in 0..swarm::NODES {
        // What a move repairs, or `verify` in the other volume, is only logged.
        let log = swarm.cluster[node].log();
        let mut repairs = log.lines().filter(|line| line.contains("differed"));
        let repair = repairs.find(|line| !line.contains(swarm::COLD_FILE));
        assert_eq!(repair, None, "n{node} has repaired a replica");
    }
    let points = swarm.check_points();
    let mut summary = summary.lock().unwrap();
    summary.points += points;
    for ledger in &swarm.ledgers {
        let total = summary.databases.entry(ledger.name).or_default();
        *total = (total.0 + ledger.checks, total.1 + ledger.commits());
    }
}

/// Only rows that the `old` primary acknowledged after `synced` may be gone. Returns their number,
/// and how much of [`REPORT_DELAY`] that took.
fn check_losses(
    swarm: &mut Swarm,
    writers: &[String],
    old: usize,
    synced: Option<f64>,
) -> (usize, f64) {
    let mut lost = 0;
    let mut excess = 0.0_f64;
    for (ledger, writer) in swarm.ledgers.iter_mut().zip(writers) {
        for row in ledger.take_lost(writer) {
            let what = format!(
                "{} has lost row {} of {}",
                ledger.name, row.number, row.node
            );
            let Some(synced) = synced.filter(|_| row.node == swarm.cluster[old].hostname()) else {
                panic!("{what}, which no promotion has replaced");
            };
            lost += 1;
            excess = excess.max(synced - row.acknowledged);
            assert!(
                excess <= REPORT_DELAY,
                "{what}, {excess:.2} s older than the reported lag"
            );
            let overlap = row.acknowledged - ledger.started(writer);
            assert!(
                !swarm.setup.is_auto || overlap <= 0.0,
                "{what}, which was not fenced {overlap:.2} s after its successor's start"
            );
        }
    }
    (lost, excess)
}
