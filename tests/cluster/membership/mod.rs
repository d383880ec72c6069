//! Tests of nodes that join, leave, change address or change version.

pub(crate) mod address_change;
mod join_leave;
mod limits;
mod removal;
mod self_upgrade;
mod upgrade;
mod version_skew;
