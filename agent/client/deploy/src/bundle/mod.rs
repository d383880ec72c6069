//! Writes a bundle's file, and deploys one.

mod create;
mod deploy;

pub use create::{CreateOptions, create};
pub use deploy::{Options, deploy};
