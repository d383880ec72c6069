//! Every decision of a skep node: what runs where, what is restarted, what an
//! operator's request becomes. Deterministic and synchronous: it takes events
//! and time and returns actions.
//!
//! **Invariant:** nothing in this crate reads a clock, a file, a socket, the
//! environment or a random source other than a generator seeded at
//! construction, and nothing iterates a hash map. `clippy.toml` beside this
//! crate bans the names; `tests/tidy` checks the imports.
//!
//! Begin with [`engine`], which leads every input to one of the others: what a
//! user asks for to [`request`], what managers agree upon to [`consensus`], what
//! nodes say of themselves to [`gossip`]. A leader decides in [`plan`], each node
//! in [`worker`].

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
