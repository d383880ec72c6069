//! What a node runs: its assignments, their containers, and the states that it reports.

mod assignment;
mod container;
mod observed;
mod signal;
pub mod stats;
mod status_text;
mod task;

pub use assignment::*;
pub use container::*;
pub use observed::*;
pub use signal::*;
pub use status_text::*;
pub use task::*;
