//! Replicated volumes. The *primary* is the plain directory that tasks mount. A *replica* is another
//! node's copy of one instant of it, and a *round* brings a replica to a later instant.
//!
//! The leader writes a volume's [`ReplicatedVolume`]. Each node derives its [`Step`]s from that, and
//! sends the leader a [`CopyReport`].

mod notes;
mod options;
mod points;
mod project;
mod promotion;
mod record;
mod report;
mod request;
mod step;

pub use notes::*;
pub use options::*;
pub use points::*;
pub use project::*;
pub use promotion::*;
pub use record::*;
pub use report::*;
pub use request::*;
pub use step::*;
