//! Finds a swarm's managers, and opens streams to their API with an access key. It runs on every
//! system that the client does. The agent uses only [`protocol`] and [`mdns`].
//!
//! Invariant: no request is sent, and no reply is trusted, before the other side has proved to be a
//! manager of the key's CA. No check reads a clock.

mod dial;
#[cfg(all(target_os = "linux", any(test, feature = "fuzz")))]
pub mod fuzz;
mod key_file;
mod lan;
pub mod mdns;
pub mod protocol;
mod search;
mod session;
mod socket;
mod stream;
mod trust;

pub use key_file::{KeyFile, with_port};
pub use search::Memory;
pub use session::Session;
pub use stream::Stream;

/// Runs `future` on the executor that also drives the connections.
fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    quinn::Runtime::spawn(&quinn::SmolRuntime, Box::pin(future));
}
