//! The control plane of a skep node: it decides what runs where, what is restarted, and how API
//! requests change the cluster. It is deterministic and synchronous: it takes events and the time,
//! and returns actions.
//!
//! Invariant: nothing in this crate reads a clock, a file, a socket, the environment, or any random
//! source other than a generator seeded at construction, and nothing iterates over a hash map. The
//! crate's `clippy.toml` bans those APIs, and `tests/tidy` checks the imports.
//!
//! Start with [`engine`], which dispatches every input: API requests to [`request`], Raft messages
//! to [`consensus`], and node liveness and records to [`gossip`]. The leader schedules tasks in
//! [`plan`], and each node runs its own in [`worker`].

mod access;
mod allocate;
mod assign;
mod bytes;
mod calendar;
pub mod compose;
pub mod consensus;
mod constraint;
mod disk;
pub mod engine;
mod events;
pub mod frames;
pub mod golang;
pub mod gossip;
pub mod journal;
pub mod json;
pub mod limits;
pub mod model;
mod outages;
pub mod plan;
pub mod pulls;
pub mod random;
mod reach;
pub mod refusal;
mod report;
pub mod request;
pub mod routes;
mod seal;
pub mod share;
mod skew;
mod stalls;
pub mod state;
mod subnet;
mod tell;
pub mod template;
mod touched;
pub mod units;
pub mod view;
pub mod wire;
pub mod worker;
