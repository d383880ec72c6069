//! Timers and sockets for which the executor thread waits itself.
//!
//! smol's timers and sockets are watched by smol's reactor thread, which then has to wake the
//! executor thread. Those of this module cost one wake-up and one system call for each event. They
//! serve what an idle node does all day: QUIC and the periodic checks.
//!
//! Invariants:
//! - A timer never fires early. The kernel rounds a wait up to whole milliseconds.
//! - A busy executor still looks for events between two tasks, once per [`BUSY_POLL_INTERVAL`].

use crate::mutex::lock;
use crate::threads;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use smol::Executor;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// How often the executor thread looks for events while it has tasks to run.
const BUSY_POLL_INTERVAL: Duration = Duration::from_micros(250);
/// The longest wait. Old kernels take no timeout above 24 days.
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// Events per system call. Further events are reported by the next one.
const EVENTS_MAX: usize = 16;
/// The kernel reports a descriptor once for each arrival, so it needs no rearming.
const INTEREST: EventFlags = EventFlags::IN.union(EventFlags::ET);
/// The key of [`Reactor::interrupt`].
const INTERRUPT_KEY: u64 = 0;

// The states of the executor thread.
const RUNNING: u8 = 0;
/// It must look for tasks and timers again before it sleeps.
const NOTIFIED: u8 = 1;
const SLEEPING: u8 = 2;

static REACTOR: LazyLock<Arc<Reactor>> =
    LazyLock::new(|| Arc::new(Reactor::new().expect("failed to create an epoll instance")));

struct Reactor {
    epoll: OwnedFd,
    /// An eventfd that ends the executor thread's sleep.
    interrupt: OwnedFd,
    state: AtomicU8,
    next_key: AtomicU64,
    /// The timers that a task waits for, by deadline and key.
    timers: Mutex<BTreeMap<(Instant, u64), Waker>>,
    sources: Mutex<BTreeMap<u64, Readiness>>,
    /// The origin of all ticks.
    started: Instant,
}

struct Readiness {
    /// Data may have arrived since a read last found none.
    is_ready: bool,
    waker: Option<Waker>,
}

impl Reactor {
    fn new() -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let interrupt = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let key = EventData::new_u64(INTERRUPT_KEY);
        epoll::add(&epoll, &interrupt, key, INTEREST)?;
        Ok(Self {
            epoll,
            interrupt,
            state: AtomicU8::new(RUNNING),
            next_key: AtomicU64::new(INTERRUPT_KEY + 1),
            timers: Mutex::default(),
            sources: Mutex::default(),
            started: Instant::now(),
        })
    }

    /// Returns the key for a new timer or source, and starts the thread that serves it.
    fn new_key(&self) -> u64 {
        threads::start_executor();
        self.next_key.fetch_add(1, Ordering::Relaxed)
    }

    fn until_next_timer(&self) -> Duration {
        let next = lock(&self.timers).keys().next().map(|(at, _)| *at);
        let left = next.map(|at| at.saturating_duration_since(Instant::now()));
        left.unwrap_or(WAIT_MAX).min(WAIT_MAX)
    }

    /// Waits for events for at most `timeout`, and wakes the tasks of the ready sources and of the
    /// expired timers. Returns when the wait ended.
    fn react(&self, events: &mut Vec<Event>, timeout: Duration) -> Instant {
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        // Only a signal makes this fail.
        let _ = epoll::wait(&self.epoll, spare_capacity(events), Some(&timeout));
        self.state.swap(RUNNING, Ordering::SeqCst);
        let now = Instant::now();
        let mut wakers = Vec::new();
        for event in events.drain(..) {
            if let Some(source) = lock(&self.sources).get_mut(&event.data.u64()) {
                source.is_ready = true;
                wakers.extend(source.waker.take());
            }
        }
        let mut timers = lock(&self.timers);
        while let Some(timer) = timers.first_entry().filter(|it| it.key().0 <= now) {
            wakers.push(timer.remove());
        }
        drop(timers);
        wakers.into_iter().for_each(Waker::wake);
        now
    }
}

impl Wake for Reactor {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(NOTIFIED, Ordering::SeqCst) == SLEEPING {
            // Each write is an event, so nothing reads the counter. Its 64 bits cannot fill up.
            let _ = rustix::io::write(&self.interrupt, &1_u64.to_ne_bytes());
        }
    }
}

/// Runs the executor's tasks, and sleeps when there are none. Only the executor thread may call
/// this.
pub(crate) fn run(executor: &Executor<'_>) {
    let reactor = &*REACTOR;
    let waker = Waker::from(reactor.clone());
    let mut context = Context::from_waker(&waker);
    let mut events = Vec::with_capacity(EVENTS_MAX);
    let mut reacted = Instant::now();
    loop {
        let mut next_task = pin!(executor.tick());
        while next_task.as_mut().poll(&mut context).is_pending() {
            if reactor.state.swap(SLEEPING, Ordering::SeqCst) == NOTIFIED {
                reactor.state.swap(RUNNING, Ordering::SeqCst);
            } else {
                // From here on, a thread that adds a task or an earlier timer interrupts the wait.
                reacted = reactor.react(&mut events, reactor.until_next_timer());
            }
        }
        if reacted.elapsed() >= BUSY_POLL_INTERVAL {
            reacted = reactor.react(&mut events, Duration::ZERO);
        }
    }
}

/// A future that completes at a deadline. Moving the deadline takes no system call.
#[derive(Debug)]
pub struct Timer {
    at: Instant,
    key: u64,
}

impl Timer {
    pub fn at(at: Instant) -> Self {
        let key = REACTOR.new_key();
        Self { at, key }
    }

    /// Returns a timer for the next multiple of `period` that is over half a period away. All
    /// ticks count from the same instant, so periodic checks share their wake-ups.
    pub fn next_tick(period: Duration) -> Self {
        let earliest = Instant::now() + period / 2;
        Self::at(tick_after(earliest, REACTOR.started, period))
    }

    /// Moves the deadline. A task that waits for the timer keeps waiting for it.
    pub fn reset(&mut self, at: Instant) {
        let waker = self.cancel();
        self.at = at;
        if let Some(waker) = waker {
            self.register(waker);
        }
    }

    fn register(&self, waker: Waker) {
        let mut timers = lock(&REACTOR.timers);
        let entry = (self.at, self.key);
        let is_earliest = timers.keys().next().is_none_or(|first| entry < *first);
        // Dropping a waker can drop a task with timers of its own, so that needs the lock free.
        let _replaced = timers.insert(entry, waker);
        drop(timers);
        if is_earliest {
            REACTOR.wake_by_ref();
        }
    }

    fn cancel(&self) -> Option<Waker> {
        lock(&REACTOR.timers).remove(&(self.at, self.key))
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.at {
            return Poll::Ready(());
        }
        self.register(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.cancel();
    }
}

/// Returns the first instant after `now` that is a multiple of `period` after `origin`.
fn tick_after(now: Instant, origin: Instant, period: Duration) -> Instant {
    let passed = (now - origin).as_nanos().checked_rem(period.as_nanos());
    let passed = u64::try_from(passed.unwrap_or(0)).unwrap_or(0);
    now + (period - Duration::from_nanos(passed))
}

/// A non-blocking descriptor that one task reads.
#[derive(Debug)]
pub struct Source<T: AsFd> {
    descriptor: T,
    key: u64,
}

impl<T: AsFd> Source<T> {
    /// # Errors
    /// The kernel cannot watch the descriptor.
    pub fn new(descriptor: T) -> io::Result<Self> {
        let key = REACTOR.new_key();
        let is_ready = true;
        let waker = None;
        lock(&REACTOR.sources).insert(key, Readiness { is_ready, waker });
        let source = Self { descriptor, key };
        let key = EventData::new_u64(key);
        epoll::add(&REACTOR.epoll, &source.descriptor, key, INTEREST)?;
        Ok(source)
    }

    pub fn get_ref(&self) -> &T {
        &self.descriptor
    }

    /// Calls `read` whenever there may be data, until it succeeds. Its errors are dropped.
    pub fn poll_read<R>(
        &self,
        context: &mut Context<'_>,
        mut read: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<R> {
        while self.take_ready(context.waker()) {
            match read(&self.descriptor) {
                Ok(value) => {
                    self.update(|it| it.is_ready = true);
                    return Poll::Ready(value);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Data may be left. If so, this makes the kernel report it again.
                Err(_) => {
                    let key = EventData::new_u64(self.key);
                    let _ = epoll::modify(&REACTOR.epoll, &self.descriptor, key, INTEREST);
                }
            }
        }
        Poll::Pending
    }

    /// Clears the readiness and returns it. If there is none, the next event wakes `waker`.
    fn take_ready(&self, waker: &Waker) -> bool {
        let taken = self.update(|it| {
            if std::mem::take(&mut it.is_ready) {
                (true, None)
            } else {
                (false, it.waker.replace(waker.clone()))
            }
        });
        taken.is_some_and(|(was_ready, _replaced)| was_ready)
    }

    fn update<R>(&self, change: impl FnOnce(&mut Readiness) -> R) -> Option<R> {
        lock(&REACTOR.sources).get_mut(&self.key).map(change)
    }
}

impl<T: AsFd> Drop for Source<T> {
    fn drop(&mut self) {
        // Closing is not enough if the descriptor has a duplicate.
        let _ = epoll::delete(&REACTOR.epoll, &self.descriptor);
        let _removed = lock(&REACTOR.sources).remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::with_timeout;
    use smol::future::{poll_fn, yield_now};
    use std::os::unix::net::UnixDatagram;

    /// Runs `future` on this thread. Fails if it is not woken.
    fn finish<T>(future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let patience = Duration::from_secs(60);
        let started = Instant::now();
        let woken = poll_fn(|context| {
            if started.elapsed() < patience {
                future.as_mut().poll(context)
            } else {
                Poll::Pending
            }
        });
        smol::future::block_on(with_timeout(patience, woken)).expect("no wake-up came")
    }

    fn after_ms(ms: u64) -> Instant {
        Instant::now() + Duration::from_millis(ms)
    }

    fn pair() -> (UnixDatagram, Source<UnixDatagram>) {
        let (sender, receiver) = UnixDatagram::pair().unwrap();
        receiver.set_nonblocking(true).unwrap();
        (sender, Source::new(receiver).unwrap())
    }

    fn poll_length(source: &Source<UnixDatagram>, context: &mut Context<'_>) -> Poll<usize> {
        source.poll_read(context, |socket| socket.recv(&mut [0; 8]))
    }

    #[test]
    fn a_timer_fires_at_its_latest_deadline_and_not_before() {
        let mut timer = Timer::at(after_ms(600_000));
        for ms in [30, 60, 0, 20] {
            let at = after_ms(ms);
            timer.reset(at);
            finish(&mut timer);
            assert!(Instant::now() >= at);
        }
    }

    #[test]
    fn resetting_a_timer_to_an_earlier_time_wakes_its_task() {
        let mut timer = Timer::at(after_ms(600_000));
        let mut earlier = Some(after_ms(30));
        finish(poll_fn(|context| {
            let poll = Pin::new(&mut timer).poll(context);
            if let Some(at) = earlier.take() {
                timer.reset(at);
            }
            poll
        }));
    }

    #[test]
    fn dropped_timers_and_sources_leave_nothing_behind() {
        let mut timer = Timer::at(after_ms(600_000));
        let (_sender, source) = pair();
        let mut context = Context::from_waker(Waker::noop());
        assert!(Pin::new(&mut timer).poll(&mut context).is_pending());
        timer.reset(after_ms(700_000));
        let keys = (timer.key, source.key);
        let entries = || {
            let timers = lock(&REACTOR.timers)
                .keys()
                .filter(|it| it.1 == keys.0)
                .count();
            (timers, lock(&REACTOR.sources).contains_key(&keys.1))
        };
        assert_eq!(entries(), (1, true));
        drop((timer, source));
        assert_eq!(entries(), (0, false));
    }

    #[test]
    fn ticks_of_different_periods_coincide() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let next = |now, period| tick_after(at(now), origin, Duration::from_secs(period));
        assert_eq!([2, 5, 10].map(|it| next(8_300, it)), [at(10_000); 3]);
        assert_eq!(next(10_000, 2), at(12_000));
        assert_eq!(next(10_001, 0), at(10_001));
    }

    #[test]
    fn a_source_yields_every_datagram_also_after_a_failed_read() {
        let (sender, source) = pair();
        for _ in 0..3 {
            let mut unsent = vec![&b"cc"[..], &b"a"[..]];
            let mut errors = vec![io::Error::from(io::ErrorKind::OutOfMemory)];
            let first = finish(poll_fn(|context| {
                let poll = poll_length(&source, context);
                while let Some(bytes) = unsent.pop() {
                    sender.send(bytes).unwrap();
                }
                poll
            }));
            let mut read =
                |it: &UnixDatagram| errors.pop().map_or_else(|| it.recv(&mut [0; 8]), Err);
            let second = finish(poll_fn(|context| source.poll_read(context, &mut read)));
            assert_eq!((first, second), (1, 2));
        }
    }

    #[test]
    fn a_busy_executor_still_serves_timers_and_sources() {
        let (sender, source) = pair();
        let _busy = threads::spawn(async {
            loop {
                yield_now().await;
            }
        });
        let received = threads::spawn(async move {
            assert!(poll_length(&source, &mut Context::from_waker(Waker::noop())).is_pending());
            sender.send(b"abc").unwrap();
            poll_fn(|context| poll_length(&source, context)).await
        });
        assert_eq!(finish(received), 3);
        finish(Timer::at(after_ms(5)));
    }
}
