//! Writes a bundle's file, and deploys one.

mod create;
mod deploy;
mod in_steps;

pub use create::{CreateOptions, create};
pub use deploy::{Options, deploy};
