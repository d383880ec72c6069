//! Tests that memory levels off under each kind of work, and that a hundred nodes work together.

use skep_tests::LargeSwarm;
use skep_tests::soak::{Round, Soak};
use std::time::{Duration, Instant};

/// Rounds between two readings of the heap.
const ROUNDS: usize = 50;
/// Bounded buffers, such as the event log, are full after half this many readings.
const READINGS_MAX: usize = 16;
/// Covers the streams and threads that outlast a round.
const READING_TIME: Duration = Duration::from_secs(3);

/// Returns the least that the manager and the worker have allocated in a few seconds.
fn read_heaps(soak: &Soak) -> [usize; 2] {
    let start = Instant::now();
    let mut least = [usize::MAX; 2];
    while start.elapsed() < READING_TIME {
        std::thread::sleep(READING_TIME / 6);
        least = [0, 1].map(|number| least[number].min(soak.heap_bytes(number)));
    }
    least
}

/// Repeats the work until each heap has grown by at most `bytes` a round while the rounds have
/// doubled. A shorter span could lie between two reallocations of a vector that keeps growing.
fn assert_levels_off(round: Round, bytes: usize) {
    let mut soak = Soak::start();
    let mut readings = Vec::new();
    // The manager holds the Raft log since its last snapshot, which is otherwise up to 4 MiB.
    soak.cluster[0]
        .skep(&["swarm", "update", "--snapshot-interval", "10"])
        .ok();
    let is_level = |readings: &[[usize; 2]], node: usize| {
        (2..=readings.len() / 2).any(|half| {
            readings[2 * half - 1][node] <= readings[half - 1][node] + half * ROUNDS * bytes
        })
    };
    while !(is_level(&readings, 0) && is_level(&readings, 1)) {
        assert!(
            readings.len() < READINGS_MAX,
            "a heap keeps growing: {readings:?}"
        );
        soak.repeat(round, ROUNDS);
        readings.push(read_heaps(&soak));
    }
}

/// The noise between readings, in bytes for each round.
const NOISE: usize = 100;

#[test]
fn memory_levels_off_under_deploys() {
    assert_levels_off(Soak::deploy, NOISE);
}

#[test]
fn memory_levels_off_under_scheduled_jobs() {
    assert_levels_off(Soak::scheduled_job, NOISE);
}

#[test]
fn memory_levels_off_under_health_checks() {
    assert_levels_off(Soak::health_checks, NOISE);
}

#[test]
fn memory_levels_off_under_execs() {
    assert_levels_off(Soak::execs, NOISE);
}

#[test]
fn memory_levels_off_under_reads() {
    assert_levels_off(Soak::reads, NOISE);
}

#[test]
fn memory_levels_off_under_dropped_streams() {
    assert_levels_off(Soak::dropped_streams, NOISE);
}

#[test]
fn memory_levels_off_under_reconnections() {
    assert_levels_off(Soak::reconnection, NOISE);
}

#[test]
fn memory_levels_off_under_nodes_that_leave_and_join() {
    /// Each node remembers the last 4,096 removed ones, in order to refuse them.
    const REMOVED_NODE_BYTES: usize = 600;
    assert_levels_off(Soak::leave_and_join, NOISE + REMOVED_NODE_BYTES);
}

#[test]
fn a_hundred_nodes_restart_no_task_needlessly() {
    for access in ["full", "none"] {
        let mut swarm = LargeSwarm::boot(100);
        swarm.form(access);
        swarm.start_services();
        swarm.roll_out();
        swarm.overload();
        swarm.power_off();
        swarm.power_on();
    }
}
