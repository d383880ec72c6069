//! The executor thread for the agent's futures, and a thread pool for blocking work.
//!
//! Invariants:
//! - The executor thread waits only for the timers and sockets of [`reactor`]. smol's reactor thread
//!   waits for all others, and wakes it. If the two took turns at smol's reactor, that thread would
//!   poll up to ten more times after each event.
//! - The executor thread never waits for the OS to create a thread; the work stays queued instead.
//!   smol's own pool would retry in a busy loop, blocking all futures, and then lower its thread
//!   limit permanently.

use crate::mutex::lock;
use crate::reactor;
pub use crate::task::Task;
use smol::Executor;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Maximum number of pool threads.
const THREADS_MAX: usize = 500;
const EXECUTOR_THREAD: &str = "futures";
/// Queued jobs per idle thread before another thread is started. Most jobs take less time than
/// starting a thread.
const QUEUED_PER_IDLE: usize = 5;
/// An idle pool thread exits after this time.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay between attempts to create a thread after the OS refused one.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval between warnings about failed thread creation.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

static EXECUTOR: Executor<'_> = Executor::new();
static BLOCKING_JOBS: Executor<'_> = Executor::new();
static POOL: Mutex<Pool> = Mutex::new(Pool::new());
static MORE_WORK: Condvar = Condvar::new();

/// Spawns a future on the executor thread. Dropping the returned task cancels it.
///
/// # Panics
/// If the first call cannot create the executor thread.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    start_executor();
    Task::spawn(&EXECUTOR, Box::pin(future))
}

/// Returns whether the caller runs on the executor thread, which must not block.
pub(crate) fn is_executor() -> bool {
    thread::current().name() == Some(EXECUTOR_THREAD)
}

pub(crate) fn start_executor() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let thread = thread::Builder::new().name(EXECUTOR_THREAD.into());
        thread
            .spawn(run_executor)
            .expect("failed to start the executor thread");
    });
}

fn run_executor() {
    loop {
        // In tests, a panicking future must not stop the others.
        let _ = catch_unwind(AssertUnwindSafe(|| reactor::run(&EXECUTOR)));
    }
}

/// Runs blocking work, mostly disk I/O, on a pool thread. Dropping the returned task cancels the
/// work if it has not started.
pub fn unblock<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    let task = Task::spawn(&BLOCKING_JOBS, Box::pin(async move { work() }));
    announce_job();
    task
}

fn announce_job() {
    let mut pool = pool();
    pool.queued += 1;
    MORE_WORK.notify_one();
    pool.grow();
}

/// State of the blocking thread pool.
struct Pool {
    threads: usize,
    /// Threads that are idle or still starting.
    idle: usize,
    /// Jobs that no thread has taken yet.
    queued: usize,
    /// The last thread creation failed, and [`retry_spawn`] is retrying.
    spawn_failed: bool,
    /// When that failure was last logged.
    last_warning: Option<Instant>,
}

impl Pool {
    const fn new() -> Self {
        Self {
            threads: 0,
            idle: 0,
            queued: 0,
            spawn_failed: false,
            last_warning: None,
        }
    }

    /// Starts another thread if the queue is too long for the idle ones.
    fn grow(&mut self) {
        let is_enough = self.queued <= self.idle * QUEUED_PER_IDLE;
        if is_enough || self.spawn_failed || self.threads >= THREADS_MAX {
            return;
        }
        if let Err(error) = self.spawn_thread() {
            self.spawn_failed = true;
            let should_warn = self
                .last_warning
                .is_none_or(|last| last.elapsed() > WARN_INTERVAL);
            if should_warn {
                log::warn!("the system refuses threads, and some work waits: {error}");
                self.last_warning = Some(Instant::now());
            }
            spawn(retry_spawn()).detach();
        }
    }

    fn spawn_thread(&mut self) -> io::Result<()> {
        let thread = thread::Builder::new().name("waiting".into());
        thread.spawn(run_worker)?;
        self.threads += 1;
        self.idle += 1;
        Ok(())
    }
}

fn pool() -> MutexGuard<'static, Pool> {
    lock(&POOL)
}

/// Main loop of a pool thread.
fn run_worker() {
    let mut pool = pool();
    loop {
        if pool.queued > 0 {
            pool.queued -= 1;
            pool.idle -= 1;
            pool.grow();
            drop(pool);
            // A panic propagates to the job's caller.
            BLOCKING_JOBS.try_tick();
            pool = self::pool();
            pool.idle += 1;
            continue;
        }
        let waited = MORE_WORK.wait_timeout(pool, IDLE_TIMEOUT);
        let (after, time) = waited.unwrap_or_else(PoisonError::into_inner);
        pool = after;
        if time.timed_out() && pool.queued == 0 {
            pool.idle -= 1;
            pool.threads -= 1;
            return;
        }
    }
}

/// Retries thread creation until it succeeds, because all running jobs may be waiting for a queued
/// one.
async fn retry_spawn() {
    loop {
        smol::Timer::after(RETRY_DELAY).await;
        if try_spawn() {
            return;
        }
    }
}

fn try_spawn() -> bool {
    let mut pool = pool();
    pool.spawn_failed = pool.spawn_thread().is_err();
    !pool.spawn_failed
}

/// Drops its value on a pool thread. For values that a future owns and whose destructor blocks on
/// the disk.
pub struct BackgroundDrop<T: Send + 'static> {
    value: Option<T>,
}

impl<T: Send + 'static> BackgroundDrop<T> {
    pub fn new(owned: T) -> Self {
        Self { value: Some(owned) }
    }
}

impl<T: Send + 'static> Drop for BackgroundDrop<T> {
    fn drop(&mut self) {
        let owned = self.value.take();
        unblock(move || drop(owned)).detach();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_elsewhere_drops_its_value_on_another_thread() {
        struct DropProbe {
            sender: std::sync::mpsc::Sender<thread::ThreadId>,
        }
        impl Drop for DropProbe {
            fn drop(&mut self) {
                let _ = self.sender.send(thread::current().id());
            }
        }
        let (to, ended) = std::sync::mpsc::channel();
        drop(BackgroundDrop::new(DropProbe { sender: to }));
        assert_ne!(ended.recv().unwrap(), thread::current().id());
    }

    #[test]
    fn a_panicking_future_does_not_stop_the_executor() {
        let broken = spawn(async { panic!("on purpose") });
        let ends = AssertUnwindSafe(|| smol::future::block_on(broken));
        assert!(catch_unwind(ends).is_err());
        let timer = spawn(async {
            smol::Timer::after(Duration::from_millis(1)).await;
            7
        });
        assert_eq!(smol::future::block_on(timer), 7);
    }
    #[test]
    fn jobs_that_wait_for_later_jobs_do_not_deadlock() {
        // Queue more jobs than the idle threads accept. Each but the last waits for the next.
        let (mut to, from) = smol::channel::bounded(1);
        for _ in 0..4 * QUEUED_PER_IDLE {
            let (next, pending) = smol::channel::bounded(1);
            let to = std::mem::replace(&mut to, next);
            unblock(move || {
                let received = pending.recv_blocking();
                let _ = received.map(|value: u8| to.send_blocking(value));
            })
            .detach();
        }
        unblock(move || to.send_blocking(7)).detach();
        assert_eq!(from.recv_blocking(), Ok(7));
    }

    #[test]
    fn queued_work_runs_after_a_failed_thread_creation() {
        pool().spawn_failed = true;
        let pending = unblock(|| 7);
        spawn(retry_spawn()).detach();
        assert_eq!(smol::future::block_on(pending), 7);
    }
}
