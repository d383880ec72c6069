//! The caller on whose behalf a future runs, as a task-local value. The history attributes every
//! change that a request makes to it, so no route can forget to pass it on.
//!
//! Invariant: the value is set only while its future is being polled. A spawned task has none.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

thread_local! {
    static CALLER: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Runs `future` on behalf of the caller `name`.
pub fn scope<F: Future + Unpin>(
    mut name: String,
    mut future: F,
) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        let outer = CALLER.replace(std::mem::take(&mut name));
        let poll = Pin::new(&mut future).poll(context);
        name = CALLER.replace(outer);
        poll
    })
}

/// Returns the caller's name, which is empty in the agent's own work.
pub fn current() -> String {
    CALLER.with_borrow(String::clone)
}
