//! Changes a single service, and waits until it has converged. It uses only Docker's routes.

mod convergence;
mod document;
mod outcome;
mod progress;
mod update;

pub use convergence::{Request, WaitOptions, wait, wait_for};
pub use document::SpecDocument;
pub use update::{Update, accept_data, replicas_mut, restart, roll_back, scale, start, stop};
