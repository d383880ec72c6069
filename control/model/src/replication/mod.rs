//! Replicated volumes. The *primary* is the plain directory that tasks mount. A *replica* is another
//! node's copy of one instant of it, and a *round* brings a replica to a later instant.
//!
//! The leader writes a volume's [`ReplicatedVolume`]. Each node derives its [`Step`]s from that, and
//! sends the leader a [`CopyReport`].

mod failovers;
mod instants;
mod notes;
mod options;
mod points;
mod project;
mod promotion;
mod record;
mod releases;
mod report;
mod request;
mod step;
mod ways_back;

pub use failovers::*;
pub use instants::*;
pub use notes::*;
pub use options::*;
pub use points::*;
pub use project::*;
pub use promotion::*;
pub use record::*;
pub use releases::*;
pub use report::*;
pub use request::*;
pub use step::*;
pub use ways_back::*;

#[cfg(test)]
mod compat {
    #[test]
    fn reads_the_records_beside_a_volumes_own() {
        // The record of a restore has its progress and its outcome now.
        skep_compat::json_without::<super::PointPolicy>("volume-points", &["last_restore"]);
        skep_compat::json::<super::PointOrder>("point-order");
        skep_compat::json::<super::LocalPoint>("local-point");
        skep_compat::json::<super::Promotion>("volume-promotion");
        skep_compat::json::<super::Adoption>("volume-adoption");
        skep_compat::json_without::<super::StorageNotes>("storage-notes", &["has_exchanged"]);
    }
}
