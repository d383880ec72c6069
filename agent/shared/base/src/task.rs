//! The handle of a spawned future.
//!
//! smol generates about fifty functions for each type of future that it runs. So every future gets
//! one type before smol sees it, and [`Task`] restores the type of its output.

use smol::Executor;
use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type AnyOutput = Box<dyn Any + Send>;

/// Awaiting a task returns its future's output. Dropping it cancels the future.
#[derive(Debug)]
#[must_use = "dropping a task cancels it: call `detach` to let it run"]
pub struct Task<T> {
    untyped: smol::Task<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: Send + 'static> Task<T> {
    pub(crate) fn spawn(executor: &Executor<'static>, future: BoxedFuture<T>) -> Self {
        let untyped = Box::pin(async move { Box::new(future.await) as AnyOutput });
        Self {
            untyped: spawn_untyped(executor, untyped),
            output: PhantomData,
        }
    }
}

fn spawn_untyped(
    executor: &Executor<'static>,
    future: BoxedFuture<AnyOutput>,
) -> smol::Task<AnyOutput> {
    executor.spawn(future)
}

impl<T> Task<T> {
    /// Lets the future run to its end, and discards its output.
    pub fn detach(self) {
        self.untyped.detach();
    }

    /// Cancels the future, and waits until the executor has dropped it.
    pub async fn cancel(self) {
        self.untyped.cancel().await;
    }

    pub fn is_finished(&self) -> bool {
        self.untyped.is_finished()
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let output = ready!(Pin::new(&mut self.untyped).poll(context));
        Poll::Ready(*output.downcast().expect("`spawn` has boxed this type"))
    }
}
