//! The control plane of a skep node: it decides what runs where, what is restarted, and how API
//! requests change the cluster. It is deterministic and synchronous: it takes events and the time,
//! and returns actions.
//!
//! Invariant: nothing in this crate reads a clock, a file, a socket, the environment, or any random
//! source other than a generator seeded at construction, and nothing iterates over a hash map. The
//! crate's `clippy.toml` bans those APIs, and `tests/tidy` checks the imports.
//!
//! The types are in `skep-model`, and their bytes in [`codec`].
//!
//! Start with [`engine`], which dispatches every input: API requests to [`request`], Raft messages
//! to [`consensus`], and node liveness and records to [`gossip`]. The leader schedules tasks in
//! [`plan`], and each node runs its own in [`worker`].

mod access;
pub mod catalog;
mod clock_skew;
pub mod codec;
pub mod consensus;
pub mod discovery;
mod dispatcher;
pub mod distribution;
pub mod engine;
pub mod floating;
pub mod gossip;
pub mod health;
mod ipam;
pub mod limits;
mod liveness;
pub mod membership;
pub mod nightly;
mod outages;
pub mod plan;
pub mod request;
pub mod stack;
mod stalls;
pub mod state;
pub mod template;
pub mod updates;
pub mod upgrade;
pub mod view;
mod volumes;
pub mod wal;
pub mod wire;
pub mod worker;
