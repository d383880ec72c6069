//! The async runtime for quinn: the agent's executor and its timers.
//!
//! Every packet that is sent or acknowledged resets its connection's timer. Setting a smol timer
//! wakes smol's reactor thread, whereas the executor's own timers cost no system call.

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, SmolRuntime};
use skep_base::reactor;
use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

#[derive(Debug)]
pub(super) struct TimerRuntime;

impl Runtime for TimerRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer {
            inner: reactor::Timer::at(at),
        })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        skep_base::threads::spawn(future).detach();
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        SmolRuntime.wrap_udp_socket(socket)
    }
}

#[derive(Debug)]
struct Timer {
    inner: reactor::Timer,
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.inner.reset(at);
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.inner).poll(context)
    }
}
