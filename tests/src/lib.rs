//! The test harness: nodes, networks between them, sample images, clients, and commands
//! with timeouts.
//!
//! A typical test:
//!
//! ```no_run
//! use skep_tests::{Board, Client, until};
//!
//! let board = Board::start("one");
//! board.load("web1");
//! board.docker(&["swarm", "init"]).ok();
//! board.docker(&["service", "create", "--name", "x", "-p", "8000:8000", "web:1"]).ok();
//! until("the page answers", || (board.visit(8000).code == 0).then_some(()));
//! ```
//!
//! Invariant: dropping a [`Board`] removes everything that the test created on it, also
//! after a panic. The leftovers of a killed test run are removed when the next run starts.
//!
//! The harness runs the skep binary and does not use the product's crates. The exception
//! is [`Crowd`], which drives an engine directly.

/// Arguments for `run` that start a container that the kernel OOM-kills.
pub const HOG: [&str; 7] = [
    "--memory",
    "16m",
    "--memory-swap",
    "16m",
    "busybox",
    "tail",
    "/dev/zero",
];

mod beside;
mod board;
mod cluster;
mod crowd;
pub mod generated;
mod guest;
mod lan;
mod leftovers;
mod paths;
mod peer;
mod peers;
mod program;
mod records;
mod runtime;
mod task;
mod wait;

pub use beside::Beside;
pub use board::{Board, Client, Reply};
pub use cluster::{Cluster, Node};
pub use crowd::Crowd;
pub use guest::{GUEST_TIMEOUT, Guest};
pub use lan::Lan;
pub use paths::{
    dist, docker, quick, root, sample, sample_for, skep, skep_next, skep_released, target,
    written_since,
};
pub use peer::Peer;
pub use peers::Peers;
pub use program::{Ran, run, run_for, run_with_input, tells};
pub use runtime::check_runtime;
pub use task::{Task, Told, resolve, try_resolve};
pub use wait::{until, within};
