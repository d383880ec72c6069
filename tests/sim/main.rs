//! Seeded simulation of real engines in virtual time.
//!
//! | module | purpose |
//! |---|---|
//! | `replay` | chooses the seeds and replays a failed one |
//! | `alone/` | one node with torn writes, agent crashes and random requests |
//! | `cluster/` | several nodes, network faults and cluster invariants |
//! | `many` | one leader with many nodes |
//! | `executor` | containers that start, fail and exit |
//! | `disk` | loss of unsynced writes |
//! | `chance` | the random number generator |
//!
//! Invariant: the seed determines everything. Nothing here sleeps or reads a real clock.

mod alone;
mod chance;
mod cluster;
mod disk;
mod executor;
mod many;
mod replay;

use alone::Board;
use chance::Chance;

/// Prints the recent trace when a test panics.
struct Told<'a>(&'a std::cell::RefCell<Board>);

impl Drop for Told<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        if let Ok(board) = self.0.try_borrow() {
            for line in board.diary() {
                eprintln!("  {line}");
            }
        }
    }
}

#[test]
fn faults_lose_nothing_and_end_in_what_is_wanted() {
    let test = "faults_lose_nothing_and_end_in_what_is_wanted";
    replay::all(test, 165, |seed| {
        replay::twice(seed, || {
            let board = std::cell::RefCell::new(Board::new(Chance::new(seed)));
            let _told = Told(&board);
            board.borrow_mut().troubled_times();
            board.borrow_mut().quiet_times();
            let end = board.borrow();
            let diary: Vec<String> = end.diary().cloned().collect();
            (end.hash(), end.effort(), diary)
        });
    });
}

#[test]
fn idle_node_writes_nothing_and_runs_no_steps() {
    let mut board = Board::new(Chance::new(7));
    board.calm();
    board.init();
    board.create("web", 3);
    board.run_for_ms(60_000);
    let (writes, steps) = board.effort();
    board.run_for_ms(24 * 3600 * 1000);
    assert_eq!(board.effort(), (writes, steps));
}

#[test]
fn one_change_is_acknowledged_after_one_write() {
    let mut board = Board::new(Chance::new(7));
    board.calm();
    board.init();
    board.run_for_ms(1000);
    let before = board.effort().0;
    board.create("web", 0);
    assert_eq!(board.effort().0, before + 1);
}

#[test]
fn task_restarts_do_not_write_to_the_raft_log() {
    let mut board = Board::new(Chance::new(7));
    board.calm();
    board.init();
    board.create("web", 2);
    board.run_for_ms(60_000);
    let before = board.consensus_writes();
    for _ in 0..20 {
        board.kill_one();
        board.run_for_ms(30_000);
    }
    assert_eq!(board.consensus_writes(), before);
    assert_eq!(board.running("web"), 2);
}
