//! Seeded simulation: real engines under virtual time.
//!
//! | read | for |
//! |---|---|
//! | `replay` | which worlds are tried, and how one is tried again |
//! | `alone/` | one node: its disk tears, its agent dies, users change their minds |
//! | `cluster/` | several nodes, what goes wrong between them, and what must hold |
//! | `many` | a leader of many nodes |
//! | `executor` | containers that start, fail and die |
//! | `disk` | writes that nobody waited for |
//! | `chance` | the one source of it |
//!
//! One seed decides everything. Invariant: nothing here sleeps or reads a
//! clock.

mod alone;
mod chance;
mod cluster;
mod disk;
mod executor;
mod many;
mod replay;

use alone::Board;
use chance::Chance;

/// Tells of what happened when the story ends badly.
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
fn an_idle_node_writes_nothing_and_wakes_for_nothing() {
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
fn nothing_of_a_tasks_running_goes_into_the_replicated_log() {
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
