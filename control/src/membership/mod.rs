//! Decisions that keep a node in its swarm: when it renews its certificate, when a CA rotation is
//! complete, and when it accepts that it was removed.
//!
//! The agent runs these beside the engine. It parses certificates, signs them and contacts the
//! managers, and passes the results and the time in.

pub mod removal;
pub mod renewal;
pub mod rotation;
