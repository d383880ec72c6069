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
mod calendar;
pub mod catalog;
mod clock_skew;
pub mod codec;
pub mod compose;
pub mod consensus;
pub mod discovery;
mod dispatcher;
pub mod distribution;
pub mod engine;
pub mod error;
pub mod floating;
pub mod format;
pub mod gossip;
pub mod health;
mod ipam;
pub mod keyfile;
pub mod labels;
pub mod limits;
mod liveness;
pub mod membership;
pub mod model;
pub mod nightly;
mod outages;
pub mod plan;
pub mod random;
pub mod request;
pub mod sites;
pub mod stack;
mod stalls;
pub mod state;
pub mod template;
pub mod updates;
pub mod upgrade;
pub mod uplink;
pub mod view;
mod volumes;
pub mod wal;
pub mod wire;
pub mod worker;
