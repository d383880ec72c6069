//! Seeded simulation of real engines in virtual time.
//!
//! | module | purpose |
//! |---|---|
//! | `replay` | chooses the seeds and replays a failed one |
//! | `single_node/` | one node with torn writes, agent crashes and random requests |
//! | `cluster/` | several nodes, network faults and cluster invariants |
//! | `scale` | one leader with many nodes |
//! | `sites/` | 200 sites with dead links and power cuts, their owner, and a server that lies |
//! | `executor` | containers that start, fail and exit |
//! | `disk` | loss of unsynced writes |
//! | `rng` | the random number generator |
//!
//! Invariant: the seed determines everything. Nothing here sleeps or reads a real clock.

mod cluster;
mod disk;
mod executor;
mod replay;
mod rng;
mod scale;
mod single_node;
mod sites;

use rng::Rng;
use single_node::SimNode;

/// Prints the recent trace when a test panics.
struct TraceOnPanic<'a> {
    node: &'a std::cell::RefCell<SimNode>,
}

impl Drop for TraceOnPanic<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        if let Ok(node) = self.node.try_borrow() {
            for line in node.trace() {
                eprintln!("  {line}");
            }
        }
    }
}

#[test]
fn faults_lose_nothing_and_end_in_what_is_wanted() {
    let test = "faults_lose_nothing_and_end_in_what_is_wanted";
    replay::run_seeds(test, 165, |seed| {
        replay::assert_deterministic(seed, || {
            let node = std::cell::RefCell::new(SimNode::new(Rng::new(seed)));
            let _trace = TraceOnPanic { node: &node };
            node.borrow_mut().run_fault_phase();
            node.borrow_mut().run_recovery_phase();
            let end = node.borrow();
            let trace: Vec<String> = end.trace().cloned().collect();
            (end.hash(), end.work_done(), trace)
        });
    });
}

#[test]
fn idle_node_writes_nothing_and_runs_no_steps() {
    let mut node = SimNode::new(Rng::new(7));
    node.disable_faults();
    node.init();
    node.create_service("web", 3);
    node.run_for_ms(60_000);
    let (writes, steps) = node.work_done();
    node.run_for_ms(24 * 3600 * 1000);
    assert_eq!(node.work_done(), (writes, steps));
}

#[test]
fn one_change_is_acknowledged_after_one_write() {
    let mut node = SimNode::new(Rng::new(7));
    node.disable_faults();
    node.init();
    node.run_for_ms(1000);
    let before = node.work_done().0;
    node.create_service("web", 0);
    assert_eq!(node.work_done().0, before + 1);
}

#[test]
fn task_restarts_do_not_write_to_the_raft_log() {
    let mut node = SimNode::new(Rng::new(7));
    node.disable_faults();
    node.init();
    node.create_service("web", 2);
    node.run_for_ms(60_000);
    let before = node.consensus_writes();
    for _ in 0..20 {
        node.kill_random_container();
        node.run_for_ms(30_000);
    }
    assert_eq!(node.consensus_writes(), before);
    assert_eq!(node.running_count("web"), 2);
}
