//! The async runtime for quinn: smol, with timerfd timers.
//!
//! Every packet that is sent or acknowledged resets its connection's timer. Setting a smol timer
//! wakes the reactor thread, whereas a timerfd wakes it only on expiry.

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, SmolRuntime};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use smol::Async;
use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

#[derive(Debug)]
pub(super) struct TimerRuntime;

impl Runtime for TimerRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        match Timer::at(at) {
            Ok(timer) => Box::pin(timer),
            Err(e) => {
                log::debug!("failed to create the kernel's timerfd: {e}");
                SmolRuntime.new_timer(at)
            }
        }
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        skep_base::threads::spawn(future).detach();
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        SmolRuntime.wrap_udp_socket(socket)
    }
}

/// A timerfd, which becomes readable when it expires.
#[derive(Debug)]
struct Timer {
    descriptor: Async<OwnedFd>,
    at: Instant,
}

impl Timer {
    fn at(at: Instant) -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let descriptor = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let descriptor = Async::new_nonblocking(descriptor)?;
        let timer = Self { descriptor, at };
        timer.arm()?;
        Ok(timer)
    }

    fn arm(&self) -> io::Result<()> {
        let left = self.at.saturating_duration_since(Instant::now());
        // A zero duration would disarm the timer.
        let left = left.max(Duration::from_nanos(1));
        let never = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let time = Itimerspec {
            it_interval: never,
            it_value: Timespec::try_from(left).map_err(io::Error::other)?,
        };
        timerfd_settime(&self.descriptor, TimerfdTimerFlags::empty(), &time)?;
        Ok(())
    }
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.at = at;
        if let Err(e) = self.arm() {
            log::error!("failed to arm a timer with the kernel's timerfd: {e}");
        }
    }

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        while Instant::now() < self.at {
            if ready!(self.descriptor.poll_readable(context)).is_err() {
                break;
            }
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_fires_at_its_latest_deadline_and_not_before() {
        let soon = |ms| Instant::now() + Duration::from_millis(ms);
        let mut timer = TimerRuntime.new_timer(soon(60_000));
        let mut wait = |at: Instant| {
            timer.as_mut().reset(at);
            smol::future::block_on(std::future::poll_fn(|context| timer.as_mut().poll(context)));
            assert!(Instant::now() >= at);
        };
        wait(soon(30));
        wait(soon(60));
        wait(soon(0));
        let start = Instant::now();
        wait(soon(20));
        assert!(start.elapsed() < Duration::from_secs(10));
    }

    #[test]
    fn resetting_a_timer_to_an_earlier_time_wakes_its_task() {
        let mut timer = TimerRuntime.new_timer(Instant::now() + Duration::from_secs(60));
        let start = Instant::now();
        let mut is_set = false;
        let waited = std::future::poll_fn(|context| {
            let poll = timer.as_mut().poll(context);
            if poll.is_pending() && !is_set {
                is_set = true;
                timer.as_mut().reset(start + Duration::from_millis(30));
            }
            poll
        });
        smol::future::block_on(waited);
        assert!(start.elapsed() < Duration::from_secs(10));
    }
}
